//! Consumers of a stream without a leader.

use async_nats::Client;
use natterjack_tests::{Outcome, Server, cluster, eventually, healthy, patient, run_within};
use serde_json::{Value, json};

use crate::faults::outages::{LIMIT, SOON, ask_until, code, durable, is_done, stream};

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
        Ok(())
    })
}

/// Deletes consumer `e` of a stream without a leader, which has `c` as well.
async fn delete_without_leader(client: &Client) -> Outcome {
    let deleted = ask_until(client, "CONSUMER.DELETE.S.e", &Value::Null, is_done).await?;
    assert_eq!(deleted["success"], true);
    let only_c = |answer: &Value| answer["consumers"] == json!(["c"]);
    ask_until(client, "CONSUMER.NAMES.S", &Value::Null, only_c).await?;
    for call in ["CONSUMER.INFO.S.e", "CONSUMER.DELETE.S.e"] {
        assert_eq!(code(client, call, &Value::Null).await?, 10014, "{call}");
    }
    Ok(())
}

/// Waits until the stream's leader has deleted `e`, and makes a new consumer of that name.
async fn create_again(client: &Client) -> Outcome {
    let has_one =
        |info: &Value| info["cluster"]["leader"].is_string() && info["state"]["consumer_count"] == 1;
    ask_until(client, "STREAM.INFO.S", &Value::Null, has_one).await?;
    ask_until(client, "CONSUMER.CREATE.S.e", &durable("e", 0), is_done).await?;
    Ok(())
}

#[test]
fn a_consumer_of_an_offline_stream_is_deleted_once() -> Outcome {
    run_within(LIMIT, async {
        let mut servers = cluster(3, "debug: true").await?;
        let held = stream(&servers[0], 1).await?[0];
        let client = servers[(held + 1) % 3].client().await?;
        ask_until(&client, "CONSUMER.CREATE.S.e", &durable("e", 0), is_done).await?;
        fetched(&servers, held, 2).await?;
        servers[held].kill().await?;
        delete_without_leader(&client).await?;
        assert_eq!(
            ask_until(&client, "INFO", &Value::Null, is_done).await?["consumers"],
            1
        );
        servers[held].restart().await?;
        create_again(&client).await?;
        // The server applies the deletion in the list of streams again.
        servers[held].kill().await?;
        servers[held].restart().await?;
        healthy(&servers[held]).await?;
        ask_until(&client, "CONSUMER.CREATE.S.f", &durable("f", 0), is_done).await?;
        fetched(&servers, held, 3).await
    })
}

#[test]
fn a_consumer_of_a_stream_without_a_quorum_is_deleted() -> Outcome {
    run_within(LIMIT, async {
        let mut servers = cluster(3, "").await?;
        let held = stream(&servers[0], 2).await?;
        let client = servers[held[0]].client().await?;
        ask_until(&client, "CONSUMER.CREATE.S.e", &durable("e", 0), is_done).await?;
        servers[held[1]].kill().await?;
        let has_no_quorum = |answer: &Value| answer["error"]["err_code"] == 10008;
        ask_until(&client, "CONSUMER.INFO.S.e", &Value::Null, has_no_quorum).await?;
        delete_without_leader(&client).await?;
        assert_eq!(
            code(&client, "CONSUMER.DELETE.S.none", &Value::Null).await?,
            10014
        );
        servers[held[1]].restart().await?;
        create_again(&client).await
    })
}
