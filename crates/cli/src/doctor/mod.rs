//! `doctor`: finds current and impending problems, and prints the cause and a suggested command for each. Read-only.

mod command;
mod consumers;
mod server;
mod streams;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use natterjack_client::Info;
use natterjack_jsapi::GoTime;
use natterjack_jsapi::account::AccountInfo;
use natterjack_jsapi::consumer::ConsumerInfo;
use natterjack_jsapi::stream::StreamInfo;
use serde_json::{Value, json};

use crate::input::values::now;
use crate::session::{Session, from_value};
use crate::view::outln;
use crate::view::output::colorize;

/// The data that the checks inspect.
#[derive(Debug, Default)]
struct Snapshot {
    url: String,
    has_password: bool,
    info: Info,
    rtt: Duration,
    now: GoTime,
    account: Option<AccountInfo>,
    streams: Vec<StreamInfo>,
    consumers: Vec<ConsumerInfo>,
    /// This and `health` are available only to the system account.
    varz: Option<Value>,
    health: Option<Value>,
}

/// A problem found by a check.
#[derive(Debug, PartialEq, Eq)]
struct Finding {
    /// The affected server, stream or consumer.
    subject: String,
    cause: String,
    /// The suggested command.
    fix: String,
}

fn finding(subject: impl Into<String>, cause: impl Into<String>, fix: impl Into<String>) -> Finding {
    Finding {
        subject: subject.into(),
        cause: cause.into(),
        fix: fix.into(),
    }
}

/// A check's name and function.
type Check = (&'static str, fn(&Snapshot) -> Vec<Finding>);

fn checks() -> impl Iterator<Item = &'static Check> {
    server::CHECKS
        .iter()
        .chain(streams::CHECKS)
        .chain(consumers::CHECKS)
}

/// Runs all checks.
pub(crate) async fn run(session: &Session) -> anyhow::Result<ExitCode> {
    let snapshot = collect_snapshot(session).await?;
    let found: Vec<(&str, Vec<Finding>)> = checks().map(|(name, check)| (*name, check(&snapshot))).collect();
    let count: usize = found.iter().map(|(_, findings)| findings.len()).sum();
    if session.out.json {
        let all = found
            .iter()
            .flat_map(|(name, findings)| findings.iter().map(move |item| (name, item)));
        let object = |name: &str, item: &Finding| json!({"check": name, "subject": item.subject, "cause": item.cause, "mend": item.fix});
        session
            .out
            .json(&all.map(|(name, item)| object(name, item)).collect())?;
    } else {
        for (name, findings) in &found {
            if findings.is_empty() && session.args.is_on("all") {
                outln!(session, "{} {name}", colorize("ok  ", "green"))?;
            }
            for Finding { subject, cause, fix } in findings {
                outln!(
                    session,
                    "{} {name}: {subject}\n       {cause}\n       $ {fix}",
                    colorize("warn", "yellow")
                )?;
            }
        }
        outln!(session, "{} checks, {count} findings", found.len())?;
        if snapshot.varz.is_none() {
            outln!(session, "Server checks require a system account user")?;
        }
    }
    Ok(if count == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

async fn collect_snapshot(session: &Session) -> anyhow::Result<Snapshot> {
    let client = session.client().await?;
    let started = Instant::now();
    client.flush().await?;
    let mut snapshot = Snapshot {
        rtt: started.elapsed(),
        url: session.context.url.clone(),
        has_password: !session.context.password.is_empty() || !session.context.token.is_empty(),
        info: client.server_info().as_ref().clone(),
        now: now(),
        ..Snapshot::default()
    };
    // Without JetStream there are no streams to check; a separate check reports that.
    if let Ok(account) = session.api("INFO", &Value::Null).await {
        snapshot.account = Some(from_value(&account)?);
        for stream in session.api_paged("STREAM.LIST", json!({}), "streams").await? {
            let stream: StreamInfo = from_value(&stream)?;
            if stream.state.consumer_count > 0 {
                let call = format!("CONSUMER.LIST.{}", stream.config.name);
                for consumer in session.api_paged(&call, json!({}), "consumers").await? {
                    snapshot.consumers.push(from_value(&consumer)?);
                }
            }
            snapshot.streams.push(stream);
        }
    }
    let id = snapshot.info.server_id.clone();
    let request_endpoint = async |endpoint: &str| {
        let reply = session
            .request(&format!("$SYS.REQ.SERVER.{id}.{endpoint}"), b"{}")
            .await
            .ok()?;
        let response: Value = serde_json::from_slice(reply.payload()).ok()?;
        Some(response["data"].clone()).filter(Value::is_object)
    };
    if snapshot.info.acc_is_sys {
        snapshot.varz = request_endpoint("VARZ").await;
        snapshot.health = request_endpoint("HEALTHZ").await;
    }
    Ok(snapshot)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_names_are_unique_and_an_empty_snapshot_passes() {
        let mut names: Vec<&str> = checks().map(|(name, _)| *name).collect();
        assert_eq!(names.len(), 40);
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), 40);
        let mut snapshot = Snapshot {
            account: Some(AccountInfo::default()),
            ..Snapshot::default()
        };
        snapshot.info.headers = true;
        for (name, check) in checks() {
            assert_eq!(check(&snapshot), [], "{name}");
        }
    }
}
