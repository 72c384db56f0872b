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

use crate::session::{Session, typed};
use crate::values::now;
use crate::view::output::paint;
use crate::view::say;

/// The data that the checks inspect.
#[derive(Debug, Default)]
struct Facts {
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
    mend: String,
}

fn finding(subject: impl Into<String>, cause: impl Into<String>, mend: impl Into<String>) -> Finding {
    Finding {
        subject: subject.into(),
        cause: cause.into(),
        mend: mend.into(),
    }
}

/// A check's name and function.
type Check = (&'static str, fn(&Facts) -> Vec<Finding>);

fn checks() -> impl Iterator<Item = &'static Check> {
    server::CHECKS
        .iter()
        .chain(streams::CHECKS)
        .chain(consumers::CHECKS)
}

/// Runs all checks.
pub(crate) async fn run(session: &Session) -> anyhow::Result<ExitCode> {
    let facts = facts(session).await?;
    let found: Vec<(&str, Vec<Finding>)> = checks().map(|(name, check)| (*name, check(&facts))).collect();
    let count: usize = found.iter().map(|(_, findings)| findings.len()).sum();
    if session.out.json {
        let all = found
            .iter()
            .flat_map(|(name, findings)| findings.iter().map(move |one| (name, one)));
        let object = |name: &str, one: &Finding| json!({"check": name, "subject": one.subject, "cause": one.cause, "mend": one.mend});
        session
            .out
            .json(&all.map(|(name, one)| object(name, one)).collect())?;
    } else {
        for (name, findings) in &found {
            if findings.is_empty() && session.args.on("all") {
                say!(session, "{} {name}", paint("ok  ", "green"))?;
            }
            for Finding { subject, cause, mend } in findings {
                say!(
                    session,
                    "{} {name}: {subject}\n       {cause}\n       $ {mend}",
                    paint("warn", "yellow")
                )?;
            }
        }
        say!(session, "{} checks, {count} findings", found.len())?;
        if facts.varz.is_none() {
            say!(
                session,
                "Server checks require a system account user"
            )?;
        }
    }
    Ok(if count == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

async fn facts(session: &Session) -> anyhow::Result<Facts> {
    let client = session.client().await?;
    let begun = Instant::now();
    client.flush().await?;
    let mut facts = Facts {
        rtt: begun.elapsed(),
        url: session.context.url.clone(),
        has_password: !session.context.password.is_empty() || !session.context.token.is_empty(),
        info: client.server_info().as_ref().clone(),
        now: now(),
        ..Facts::default()
    };
    // Without JetStream there are no streams to check; a separate check reports that.
    if let Ok(account) = session.api("INFO", &Value::Null).await {
        facts.account = Some(typed(&account)?);
        for stream in session.pages("STREAM.LIST", json!({}), "streams").await? {
            let stream: StreamInfo = typed(&stream)?;
            if stream.state.consumer_count > 0 {
                let call = format!("CONSUMER.LIST.{}", stream.config.name);
                for consumer in session.pages(&call, json!({}), "consumers").await? {
                    facts.consumers.push(typed(&consumer)?);
                }
            }
            facts.streams.push(stream);
        }
    }
    let id = facts.info.server_id.clone();
    let ask = async |what: &str| {
        let reply = session
            .request(&format!("$SYS.REQ.SERVER.{id}.{what}"), b"{}")
            .await
            .ok()?;
        let answer: Value = serde_json::from_slice(reply.payload()).ok()?;
        Some(answer["data"].clone()).filter(Value::is_object)
    };
    if facts.info.acc_is_sys {
        facts.varz = ask("VARZ").await;
        facts.health = ask("HEALTHZ").await;
    }
    Ok(facts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_have_names_of_their_own_and_find_nothing_in_nothing() {
        let mut names: Vec<&str> = checks().map(|(name, _)| *name).collect();
        assert_eq!(names.len(), 40);
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), 40);
        let mut facts = Facts {
            account: Some(AccountInfo::default()),
            ..Facts::default()
        };
        facts.info.headers = true;
        for (name, check) in checks() {
            assert_eq!(check(&facts), [], "{name}");
        }
    }
}
