//! `server`: server administration, reports and checks. Most commands need the system account.

mod accounts;
pub(crate) mod check;
pub(crate) mod connections;
mod downgrade;
mod generate;
pub(crate) mod jsz;
mod list;
mod losses;
pub(crate) mod meta;
mod replicas;
pub(crate) mod report;
mod request;
mod rescue;
pub(crate) mod system;
mod watch;

use anyhow::{Context as _, bail};
use natterjack_jsapi::GoTime;
use natterjack_subject::transform::Transform;
use serde_json::{Value, json};

use crate::ids;
use crate::input::prompt;
use crate::preview;
use crate::session::Session;
use crate::view::{Cell, Sheet, outln};

/// Runs the command `path`.
pub(crate) async fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    match path {
        "server list" => list::run(session).await,
        "server info" => list::info(session).await,
        "server ping" => list::ping(session).await,
        "server generate" => generate::run(session),
        "server graph" => crate::monitoring::graph::server(session).await,
        "server report downgrade" => downgrade::run(session).await,
        "server passwd" => password(session),
        "server mappings" => mapping(session),
        "server account info" => account(session).await,
        "server account purge" => {
            let account = session.args.require("account")?;
            let what = format!("remove all streams of account {account}");
            preview::confirm_lookup(session, &what, losses::of_account(session, account)).await?;
            let response = session
                .api(&format!("ACCOUNT.PURGE.{account}"), &Value::Null)
                .await?;
            session.out.done(
                &response,
                format_args!("The streams of account {account} are being deleted"),
            )
        }
        "server cluster step-down" => meta::step_down(session).await,
        "server cluster balance" => crate::jetstream::balance::clients(session).await,
        "server cluster rescue" => rescue::run(session).await,
        "server cluster evacuate" => {
            let peer = session.require_or_prompt("peer", "Server to evacuate")?;
            session.confirm(&format!("move all streams off server {peer}"))?;
            let response = session.api("SERVER.EVACUATE", &json!({"peer": peer})).await?;
            session.out.done(
                &response,
                format_args!("All streams are being moved off server {peer}"),
            )
        }
        "server cluster peer-remove" => meta::remove_peer(session).await,
        "server config reload" => {
            let id = session.args.require("id")?;
            session.confirm(&format!("reload the configuration of server {id}"))?;
            let response = system::request_one(session, id, "RELOAD", system::empty_body()).await?;
            let name = response["server"]["name"].as_str().unwrap_or(id);
            session.out.done(
                &response,
                format_args!("Server {name} reloaded its configuration"),
            )
        }
        "server stream-check" | "server consumer-check" => replicas::run(session, path).await,
        path if path.starts_with("server report ") => report::run(session, path).await,
        path if path.starts_with("server watch ") => watch::run(session, path).await,
        path if path.starts_with("server request ") => request::run(session, path).await,
        _ => bail!("{path} is not implemented"),
    }
}

/// Prints the bcrypt hash of a password, for use in a server configuration.
fn password(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let password = match args.non_empty("pass") {
        _ if args.is_on("generate") => {
            let password = ids::unique();
            session
                .out
                .status(format_args!("Generated password: {password}"))?;
            password
        }
        Some(password) => password.to_owned(),
        None if prompt::is_interactive() => prompt::secret("Password")?,
        None => bail!("--pass is missing, and there is no terminal to prompt on"),
    };
    let cost = u32::try_from(args.count("cost")?.unwrap_or(11)).unwrap_or(u32::MAX);
    let hash = bcrypt::hash_with_result(password, cost).with_context(|| format!("--cost {cost}"))?;
    let hash = hash.format_for_version(bcrypt::Version::TwoA);
    if session.out.json {
        return session.out.json(&json!({"hash": hash}));
    }
    Ok(outln!(session, "{hash}")?)
}

/// Applies a subject mapping to a subject and prints the result.
fn mapping(session: &Session) -> anyhow::Result<()> {
    let source = session.require_or_prompt("source", "Source")?;
    let target = session.require_or_prompt("dest", "Destination")?;
    let transform = Transform::new(&source, &target)?;
    let subject = session.require_or_prompt("subject", "Subject")?;
    match transform.apply(subject.as_bytes(), &mut rand::random) {
        Some(mapped) => {
            let mapped = String::from_utf8_lossy(&mapped);
            if session.out.json {
                return session.out.json(&json!({"subject": subject, "mapped": mapped}));
            }
            Ok(outln!(session, "{mapped}")?)
        }
        None => bail!("{subject:?} does not match {source:?}"),
    }
}

async fn account(session: &Session) -> anyhow::Result<()> {
    let account = session.args.require("account")?;
    let request = system::with_server_filters(session, json!({"account": account}));
    let responses = system::gather(session, "$SYS.REQ.SERVER.PING.ACCOUNTZ", &request).await?;
    let detail = responses
        .iter()
        .map(|response| &response["data"]["account_detail"])
        .find(|detail| detail.is_object());
    let detail = detail.with_context(|| format!("no server knows account {account:?}"))?;
    if session.out.json {
        return session.out.json(detail);
    }
    let mut sheet = Sheet::new(format!("Account information for account {account}"));
    sheet.section("Details");
    let updated = GoTime::parse(detail["update_time"].as_str().unwrap_or_default()).unwrap_or_default();
    for (label, key) in [
        ("Complete", "complete"),
        ("Expired", "expired"),
        ("System Account", "is_system"),
    ] {
        sheet.row(label, detail[key] == true);
    }
    sheet.row("Updated", Cell::time(updated));
    sheet.row("JetStream", detail["jetstream_enabled"] == true);
    for (label, key) in [
        ("Client Connections", "client_connections"),
        ("Leafnodes", "leafnode_connections"),
        ("Subscriptions", "subscriptions"),
    ] {
        sheet.row(label, detail[key].as_u64().unwrap_or(0));
    }
    for (title, key) in [("Imports", "imports"), ("Exports", "exports")] {
        let entries = detail[key].as_array().into_iter().flatten();
        for (index, entry) in entries.enumerate() {
            if index == 0 {
                sheet.section(title);
            }
            let text = |key: &str| entry[key].as_str().unwrap_or_default();
            let from = text("account");
            let from = if from.is_empty() {
                String::new()
            } else {
                format!(" from account {from}")
            };
            sheet.row("Subject", format!("{}{from}", text("subject")));
            sheet.text("Type", text("type"));
            sheet.blank();
        }
    }
    session.out.sheet(&sheet)
}
