//! Step-down of a stream's or consumer's leader, and the wait for its successor.

use std::time::Duration;

use anyhow::Context as _;
use natterjack_jsapi::cluster::GroupInfo;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::session::{Session, sleep};
use crate::typed::lenient;

/// Maximum wait for the new leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Wait for the first answer, doubled for each further request. A request sent during an election may never be answered.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Asks the leader to step down, and returns the info of its successor. `kind` is `STREAM` or `CONSUMER`, and `name` is the
/// rest of their API subjects.
pub(crate) async fn run(session: &Session, kind: &str, name: &str) -> anyhow::Result<Value> {
    let info = async || session.api(&format!("{kind}.INFO.{name}"), &Value::Null).await;
    let before = info().await?;
    let preferred = session.args.non_empty("preferred");
    let body = preferred.map_or(Value::Null, |name| json!({"placement": {"preferred": name}}));
    session
        .api(&format!("{kind}.LEADER.STEPDOWN.{name}"), &body)
        .await?;
    timeout(ELECTION_TIMEOUT, await_successor(&before, info))
        .await
        .context("the step-down was accepted, but no new leader has responded")
}

/// Repeats `info` until it names a leader that took over after `before`. That may be the same server, elected again.
async fn await_successor(before: &Value, info: impl AsyncFn() -> anyhow::Result<Value>) -> Value {
    let leadership = |info: &Value| {
        let group: GroupInfo = lenient(&info["cluster"]);
        Some((group.leader, group.leader_since)).filter(|(leader, _)| !leader.is_empty())
    };
    let mut limit = FIRST_RESPONSE_TIMEOUT;
    loop {
        match timeout(limit, info()).await {
            Ok(Ok(info)) if leadership(&info).is_some_and(|new| Some(new) != leadership(before)) => {
                return info;
            }
            Ok(_) => sleep(RETRY_DELAY).await,
            Err(_) => limit *= 2,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn waits_through_the_old_leader_silence_and_errors() {
        let led_by = |name: &str| json!({"cluster": {"leader": name}});
        let requests = Cell::new(0);
        let info = async || match requests.replace(requests.get() + 1) {
            0 => Ok(led_by("old")),
            1 => std::future::pending().await,
            2 => Err(anyhow::anyhow!("no responders")),
            3 => Ok(led_by("")),
            _ => Ok(led_by("new")),
        };
        assert_eq!(await_successor(&led_by("old"), info).await, led_by("new"));
    }
}
