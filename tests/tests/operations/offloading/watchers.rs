//! Key-value watchers, some of whose clients take a pause for the end of the values.

use futures_util::StreamExt as _;
use natterjack_tests::{Outcome, Server, api, eventually, patient, within};
use serde_json::{Value, json};

use super::{Bucket, LIMIT, until_freed};

/// Creates the consumer of a watcher for `keys`.
async fn watch(client: &async_nats::Client, keys: &str, policy: &str) -> Outcome<Value> {
    let config = json!({"deliver_subject": client.new_inbox(), "deliver_policy": policy, "ack_policy": "none",
        "filter_subject": format!("$KV.B.{keys}"), "mem_storage": true, "inactive_threshold": 60_000_000_000_u64});
    let request = json!({"stream_name": "KV_B", "config": config});
    api(client, "CONSUMER.CREATE.KV_B", &request.to_string()).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_watcher_is_refused_while_its_values_cannot_be_read() -> Outcome {
    let bucket = Bucket::new()?;
    let server = Server::with_config(&bucket.config("")).await?;
    let client = server.client().await?;
    let config = json!({"name": "KV_B", "subjects": ["$KV.B.>"], "max_msgs_per_subject": 5,
        "metadata": {"natterjack.tier": "cold", "natterjack.local_age": "1ms"}});
    api(&client, "STREAM.CREATE.KV_B", &config.to_string()).await?;
    // Each value fills a block, which is the unit of the cache.
    for key in ["cached", "b", "c", "d"] {
        patient::publish(&client, &format!("$KV.B.{key}"), &[], vec![7; 200_000].into()).await?;
    }
    eventually("offloading", LIMIT, || async {
        Ok((api(&client, "STREAM.TIER.KV_B", "").await?["first_local_seq"] == 5).then_some(()))
    })
    .await?;
    until_freed(&server).await?;
    assert_eq!(
        watch(&client, "cached", "last_per_subject").await?["num_pending"],
        1
    );

    bucket.set_reachable(false)?;
    patient::publish(&client, "$KV.B.local", &[], "value".into()).await?;
    let (keys, history) = tokio::try_join!(
        watch(&client, ">", "last_per_subject"),
        watch(&client, "d", "all")
    )?;
    for refused in [keys, history] {
        assert_eq!(refused["error"]["err_code"], 10008, "{refused}");
    }
    for (keys, policy, pending) in [
        ("cached", "all", 1),
        ("local", "all", 1),
        ("none", "all", 0),
        (">", "new", 0),
    ] {
        assert_eq!(
            watch(&client, keys, policy).await?["num_pending"],
            pending,
            "{keys}"
        );
    }
    let status = api(&client, "STREAM.TIER.KV_B", "").await?.to_string();
    assert!(!status.contains(&*bucket.root().to_string_lossy()), "{status}");

    bucket.set_reachable(true)?;
    assert_eq!(watch(&client, ">", "last_per_subject").await?["num_pending"], 5);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_watcher_gets_an_offloaded_value_that_is_overwritten_before_its_turn() -> Outcome {
    let bucket = Bucket::new()?;
    let server = Server::with_config(&bucket.config("")).await?;
    let client = server.client().await?;
    let config = json!({"name": "KV_B", "subjects": ["$KV.B.>"], "max_msgs_per_subject": 1,
        "metadata": {"natterjack.tier": "cold", "natterjack.local_age": "1ms"}});
    api(&client, "STREAM.CREATE.KV_B", &config.to_string()).await?;
    for key in 1..=8 {
        patient::publish(&client, &format!("$KV.B.{key}"), &[], vec![key; 200_000].into()).await?;
    }
    eventually("offloading", LIMIT, || async {
        Ok((api(&client, "STREAM.TIER.KV_B", "").await?["first_local_seq"] == 9).then_some(()))
    })
    .await?;
    until_freed(&server).await?;

    // Nothing is delivered before somebody subscribes.
    let mut watcher = watch(&client, ">", "last_per_subject").await?;
    for key in [3, 6] {
        patient::publish(&client, &format!("$KV.B.{key}"), &[], "new".into()).await?;
    }
    let inbox = watcher["config"]["deliver_subject"].take();
    let mut values = client
        .subscribe(inbox.as_str().ok_or("no inbox")?.to_owned())
        .await?;
    for key in 1..=8 {
        let next = async { Ok(values.next().await.ok_or("no subscription")?) };
        let value = within("an initial value", LIMIT, next).await?;
        assert!(
            value.payload == vec![key; 200_000],
            "{} instead of key {key}",
            value.subject
        );
    }
    Ok(())
}
