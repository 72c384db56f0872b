//! Consumers of a stream whose servers are all away.

use natterjack_tests::{Outcome, Server, cluster, eventually, patient, run_within};
use serde_json::{Value, json};

use super::outages::{LIMIT, SOON, ask_until, code, durable, is_done, stream};

/// Waits until all `servers` but `leader` have last fetched `count` names from it.
async fn fetched(servers: &[Server], leader: usize, count: usize) -> Outcome {
    let end = format!(" names {count} consumers");
    for (_, server) in servers.iter().enumerate().filter(|(at, _)| *at != leader) {
        eventually(&end, SOON, || async {
            let log = server.log()?;
            let last = log.lines().rfind(|line| line.contains("The leader of group"));
            Ok(last.is_some_and(|line| line.ends_with(&end)).then_some(()))
        })
        .await?;
    }
    Ok(())
}

#[test]
fn consumers_of_an_offline_stream_are_named_and_listed() -> Outcome {
    run_within(LIMIT, async {
        let mut servers = cluster(3, "debug: true").await?;
        let held = stream(&servers[0], 1).await?[0];
        let client = servers[(held + 1) % 3].client().await?;
        for name in ["d", "e", "f"] {
            let call = format!("CONSUMER.CREATE.S.{name}");
            ask_until(&client, &call, &durable(name, 0), is_done).await?;
        }
        fetched(&servers, held, 4).await?;
        patient::api(&client, "CONSUMER.DELETE.S.d", "").await?;
        fetched(&servers, held, 3).await?;
        servers[held].kill().await?;
        let names = ask_until(&client, "CONSUMER.NAMES.S", &Value::Null, is_done).await?;
        assert_eq!(names["consumers"], json!(["c", "e", "f"]));
        let list = ask_until(&client, "CONSUMER.LIST.S", &json!({"offset": 1}), is_done).await?;
        assert_eq!(
            (&list["missing"], &list["total"]),
            (&json!(["e", "f"]), &json!(3))
        );
        let account = ask_until(&client, "INFO", &Value::Null, is_done).await?;
        assert_eq!(account["consumers"], 3);
        assert_eq!(code(&client, "CONSUMER.DELETE.S.e", &Value::Null).await?, 10119);
        Ok(())
    })
}
