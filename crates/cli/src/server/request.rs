//! `server request`: prints raw monitoring responses, one line of JSON per server.

use anyhow::bail;
use serde_json::{Value, json};

use super::system::{self, gather, with_server_filters};
use crate::files;
use crate::session::Session;
use crate::tree::{self, Kind};
use crate::view::outln;
use crate::view::output::log;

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
    let endpoint = match path.trim_start_matches("server request ") {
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
    let responses = gather(
        session,
        &format!("$SYS.REQ.SERVER.PING.{endpoint}"),
        &request_body(session, path)?,
    )
    .await?;
    let is_empty = |response: &&Value| {
        let connections = response["data"]["connections"].as_array();
        connections.is_none_or(Vec::is_empty)
    };
    let without_empty = session.args.is_on("filter-empty");
    for response in responses
        .iter()
        .filter(|response| !without_empty || !is_empty(response))
    {
        session.out.json_line(response)?;
    }
    if let Some(expected) = session
        .args
        .count("wait")?
        .filter(|expected| *expected > responses.len() as u64)
    {
        bail!("only {} of {expected} servers responded", responses.len());
    }
    Ok(())
}

fn request_body(session: &Session, path: &str) -> anyhow::Result<Value> {
    let args = &session.args;
    let mut request = with_server_filters(session, json!({}));
    let flags = tree::flags_of(path);
    for (flag, key) in OPTIONS {
        if !args.given(flag) && args.text(flag).is_none() {
            continue;
        }
        let kind = flags
            .iter()
            .find(|known| known.name == flag)
            .map(|known| known.kind);
        request[key] = match kind {
            Some(Kind::Switch) => args.is_on(flag).into(),
            Some(Kind::Number) => args.number(flag)?.into(),
            _ => args.string(flag).into(),
        };
    }
    if path == "server request connections" {
        request["auth"] = true.into();
        request["subscriptions"] = args.is_on("subscriptions").into();
        request["state"] = match args.text("filter-state") {
            Some("closed") => 1,
            Some("all") => 2,
            _ => 0,
        }
        .into();
    }
    if path == "server request jetstream" && args.is_on("all") {
        for key in ["accounts", "streams", "consumer", "config"] {
            request[key] = true.into();
        }
    }
    Ok(request)
}

async fn kick(session: &Session) -> anyhow::Result<()> {
    let client = session.args.count("client")?.unwrap_or(0);
    let response = system::request_one(
        session,
        session.args.require("id")?,
        "KICK",
        json!({"cid": client}),
    )
    .await?;
    session
        .out
        .done(&response, format_args!("Client {client} was disconnected"))
}

async fn profile(session: &Session) -> anyhow::Result<()> {
    use base64::Engine;
    let args = &session.args;
    let name = args.require("profile")?;
    let request = with_server_filters(
        session,
        json!({"name": name, "debug": args.count("level")?.unwrap_or(0)}),
    );
    for response in gather(session, "$SYS.REQ.SERVER.PING.PROFILEZ", &request).await? {
        let server = response["server"]["name"].as_str().unwrap_or_default();
        if let Some(error) = response["data"]["error"].as_str() {
            log(format_args!("{server}: {error}"));
            continue;
        }
        let profile = response["data"]["profile"].as_str().unwrap_or_default();
        let file =
            std::path::Path::new(args.non_empty("dir").unwrap_or(".")).join(format!("{name}-{server}"));
        files::write(&file, base64::engine::general_purpose::STANDARD.decode(profile)?)?;
        outln!(session, "Server {server} profile written to {}", file.display())?;
    }
    Ok(())
}
