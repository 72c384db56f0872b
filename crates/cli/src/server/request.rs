//! `server request`: prints raw monitoring responses, one line of JSON per server.

use anyhow::bail;
use serde_json::{Value, json};

use super::system::{self, gather, only};
use crate::session::Session;
use crate::view::output::note;
use crate::view::say;

/// Flags and the request options they set, for every kind of request.
const OPTIONS: [(&str, &str); 24] = [
    ("account", "account"),
    ("accounts", "accounts"),
    ("all", "all"),
    ("config", "config"),
    ("consumer", "consumer"),
    ("detail", "subscriptions"),
    ("details", "details"),
    ("filter", "filter"),
    ("filter-account", "acc"),
    ("filter-cid", "cid"),
    ("filter-name", "name"),
    ("filter-subject", "filter_subject"),
    ("filter-user", "user"),
    ("group", "group"),
    ("js-enabled", "js-enabled-only"),
    ("leader", "leader_only"),
    ("limit", "limit"),
    ("offset", "offset"),
    ("raft", "raft"),
    ("server-only", "js-server-only"),
    ("sort", "sort"),
    ("stream", "stream"),
    ("stream-leader", "stream_leader_only"),
    ("streams", "streams"),
];

/// Runs the command `path`.
pub(super) async fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    let what = match path.trim_start_matches("server request ") {
        "accounts" => "ACCOUNTZ",
        "connections" => "CONNZ",
        "gateways" => "GATEWAYZ",
        "ipqueue" => "IPQUEUESZ",
        "jetstream-health" => "HEALTHZ",
        "jetstream" => "JSZ",
        "leafnodes" => "LEAFZ",
        "raft" => "RAFTZ",
        "routes" => "ROUTEZ",
        "subscriptions" => "SUBSZ",
        "variables" => "VARZ",
        "kick" => return kick(session).await,
        "profile" => return profile(session).await,
        _ => bail!("{path} is not implemented"),
    };
    let answers = gather(
        session,
        &format!("$SYS.REQ.SERVER.PING.{what}"),
        &question(session, path)?,
    )
    .await?;
    let is_empty = |answer: &&Value| {
        let connections = answer["data"]["connections"].as_array();
        connections.is_none_or(Vec::is_empty)
    };
    let without_empty = session.args.on("filter-empty");
    for answer in answers
        .iter()
        .filter(|answer| !without_empty || !is_empty(answer))
    {
        say!(session, "{answer}")?;
    }
    if let Some(expected) = session
        .args
        .count("wait")?
        .filter(|expected| *expected > answers.len() as u64)
    {
        bail!("{} servers responded, {expected} were expected", answers.len());
    }
    Ok(())
}

fn question(session: &Session, path: &str) -> anyhow::Result<Value> {
    let args = &session.args;
    let mut question = only(session, json!({}));
    for (flag, key) in OPTIONS {
        if !args.given(flag) && args.text(flag).is_none() {
            continue;
        }
        let text = args.text(flag).unwrap_or_default();
        question[key] = match text.parse::<i64>() {
            _ if matches!(text, "true" | "false") => args.on(flag).into(),
            Ok(number) => number.into(),
            Err(_) => text.into(),
        };
    }
    if path == "server request connections" {
        question["auth"] = true.into();
        question["subscriptions"] = args.on("subscriptions").into();
        question["state"] = match args.text("filter-state") {
            Some("closed") => 1,
            Some("all") => 2,
            _ => 0,
        }
        .into();
    }
    if path == "server request jetstream" && args.on("all") {
        for key in ["accounts", "streams", "consumer", "config"] {
            question[key] = true.into();
        }
    }
    Ok(question)
}

async fn kick(session: &Session) -> anyhow::Result<()> {
    let client = session.args.count("client")?.unwrap_or(0);
    let answer = system::one(session, session.args.need("id")?, "KICK", json!({"cid": client})).await?;
    session.out.json(&answer)
}

async fn profile(session: &Session) -> anyhow::Result<()> {
    use base64::Engine;
    let args = &session.args;
    let name = args.need("profile")?;
    let question = only(
        session,
        json!({"name": name, "debug": args.count("level")?.unwrap_or(0)}),
    );
    for answer in gather(session, "$SYS.REQ.SERVER.PING.PROFILEZ", &question).await? {
        let server = answer["server"]["name"].as_str().unwrap_or_default();
        if let Some(error) = answer["data"]["error"].as_str() {
            note(format_args!("{server}: {error}"));
            continue;
        }
        let profile = answer["data"]["profile"].as_str().unwrap_or_default();
        let file = std::path::Path::new(args.filled("dir").unwrap_or(".")).join(format!("{name}-{server}"));
        std::fs::write(&file, base64::engine::general_purpose::STANDARD.decode(profile)?)?;
        say!(session, "Server {server} profile written to {}", file.display())?;
    }
    Ok(())
}
