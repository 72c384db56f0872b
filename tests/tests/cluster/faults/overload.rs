//! A cluster whose servers get no CPU time, or more API requests than they can serve.

use std::time::Duration;

use futures_util::StreamExt as _;
use natterjack_tests::{Outcome, Server, cluster_with, eventually, is_original, run_within, within};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::outages::{LIMIT, SOON, ask_until, is_done, page, position, stream, whole_cluster};

/// Longer than the election timeouts.
const PAUSE: Duration = Duration::from_secs(5);
const REQUESTS: usize = 2_000;

fn count(servers: &[Server], line: &str) -> Outcome<usize> {
    servers
        .iter()
        .map(|server| Ok(server.log()?.matches(line).count()))
        .sum()
}

#[test]
#[ignore = "slow"]
fn stalled_servers_keep_their_leaders_and_report_the_overload() -> Outcome {
    run_within(LIMIT, async {
        if is_original().await? {
            return Ok(());
        }
        let servers = whole_cluster(3).await?;
        let held = stream(&servers[0], 3).await?;
        let elections = count(&servers, "new stream leader")?;
        servers
            .iter()
            .try_for_each(|server| server.signal(Signal::STOP))?;
        // The pause is the fault under test. The followers resume first, and have not heard of their leader for long.
        tokio::time::sleep(PAUSE).await;
        for position in held.iter().rev() {
            servers[*position].signal(Signal::CONT)?;
            eventually("the warning", SOON, || async {
                Ok(servers[*position]
                    .log()?
                    .contains("JetStream is overloaded")
                    .then_some(()))
            })
            .await?;
        }
        eventually("the end of the overload", SOON, || async {
            Ok((count(&servers, "no longer overloaded")? >= 3).then_some(()))
        })
        .await?;
        ask_until(
            &servers[0].client().await?,
            "STREAM.PURGE.S",
            &Value::Null,
            is_done,
        )
        .await?;
        assert_eq!(count(&servers, "new stream leader")?, elections);
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn requests_behind_a_backlog_are_refused_once_they_are_late() -> Outcome {
    run_within(LIMIT, async {
        if is_original().await? {
            return Ok(());
        }
        // The stopped server has to count as online, so that requests wait for it.
        let servers = cluster_with(3, "", r#"election_timeout: "30s""#).await?;
        stream(&servers[0], 3).await?;
        let meta_leader = &page(&servers[0], "/jsz").await?["meta_cluster"]["leader"];
        let leader = position(meta_leader.as_str().ok_or("no meta leader")?)?;
        let client = servers[leader].client().await?;
        let inbox = client.new_inbox();
        let mut responses = client.subscribe(inbox.clone()).await?;
        // Each request for account info waits for the other servers.
        let stopped = &servers[(leader + 1) % 3];
        stopped.signal(Signal::STOP)?;
        for _ in 0..REQUESTS {
            client
                .publish_with_reply("$JS.API.INFO", inbox.clone(), "".into())
                .await?;
        }
        // The pause is the fault under test.
        tokio::time::sleep(PAUSE).await;
        stopped.signal(Signal::CONT)?;
        let mut refused = 0;
        for _ in 0..REQUESTS {
            let response = within("a response", SOON, async { Ok(responses.next().await) }).await?;
            let response: Value = serde_json::from_slice(&response.ok_or("the subscription ended")?.payload)?;
            refused += usize::from(response["error"]["err_code"] == json!(10008));
        }
        assert!((1..REQUESTS).contains(&refused), "{refused} were refused");
        assert!(count(&servers, "JetStream API of account '$G' is overloaded")? > 0);
        ask_until(&client, "INFO", &Value::Null, is_done).await.map(drop)
    })
}
