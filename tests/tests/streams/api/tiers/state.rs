//! What a restore brings back besides the messages, and where the stream continues.

use async_nats::jetstream::consumer::PullConsumer;
use natterjack_tests::{Outcome, Server, eventually, is_original, run, run_within, sequences, take};
use serde_json::{Value, json};

use super::{
    Bucket, LIMIT, TEST_LIMIT, call, cold, create, login, publish, refused, saved, saved_count, start,
};

async fn check_state(servers: u64) -> Outcome {
    let (bucket, none) = (Bucket::new()?, json!({}));
    let old = Server::with_config(&bucket.config("")).await?;
    let a = login(&old, "A").await?;
    let offloaded = json!({"natterjack.tier": "cold", "natterjack.local_age": "1ms"});
    create(&a, "S", &json!({"subjects": ["s.*"], "metadata": offloaded})).await?;
    for (n, key) in "abbbc".chars().enumerate() {
        publish(&a, &format!("s.{key}"), &[("Nats-Msg-Id", &n.to_string())]).await?;
    }
    let config = json!({"durable_name": "c", "ack_policy": "explicit", "deliver_policy": "last_per_subject", "filter_subject": "s.*"});
    call(
        &a,
        "CONSUMER.CREATE.S.c",
        &json!({"stream_name": "S", "config": config}),
    )
    .await?;
    create(
        &a,
        "T",
        &json!({"subjects": ["t.*"], "allow_msg_schedules": true}),
    )
    .await?;
    let schedule = |target| [("Nats-Schedule", "@every 3s"), ("Nats-Schedule-Target", target)];
    publish(&a, "t.ended", &schedule("t.wrong")).await?;
    let end = publish(&a, "t.ended", &[]).await?;
    call(&a, "STREAM.MSG.DELETE.T", &json!({"seq": end["seq"]})).await?;
    publish(&a, "t.active", &schedule("t.right")).await?;
    call(&a, "TIER.SAVE", &cold()).await?;
    let last = |subject| json!({"last_by_subj": subject});
    call(&a, "STREAM.MSG.GET.T", &last("t.ended")).await?;
    drop(old);

    let new = start(servers, &bucket.config("")).await?;
    let a = login(&new[0], "A").await?;
    let request = json!({"tier": "cold", "config": {"num_replicas": servers}});
    call(&a, "TIER.RESTORE", &request).await?;
    let again = publish(&a, "s.a", &[("Nats-Msg-Id", "1")]).await?;
    assert_eq!((&again["duplicate"], &again["seq"]), (&true.into(), &2.into()));
    let expected = [
        ("Nats-Expected-Last-Sequence", "5"),
        ("Nats-Expected-Last-Msg-Id", "4"),
    ];
    let next = publish(&a, "s.d", &expected).await?["seq"]
        .as_u64()
        .ok_or("refused")?;
    assert!(next > 1 << 40, "{next}");
    let js = async_nats::jetstream::new(a.clone());
    let consumer: PullConsumer = js.get_consumer_from_stream("c", "S").await?;
    assert_eq!(sequences(&take(&consumer, 4).await?)?, [1, 4, 5, next]);
    let info = call(&a, "STREAM.INFO.S", &none).await?;
    assert_eq!(info["config"]["num_replicas"], servers);
    assert_eq!(info["state"]["lost"]["gaps"][0]["first_seq"], 6);
    assert_eq!(saved_count(&a, "S", 6).await?, next);
    eventually("the active schedule", LIMIT, || async {
        Ok(call(&a, "STREAM.MSG.GET.T", &last("t.right")).await.ok())
    })
    .await?;
    refused(&a, "STREAM.MSG.GET.T", &last("t.wrong"), 10037, "").await
}

#[test]
#[ignore = "slow"]
fn ids_schedules_and_consumers_are_restored_and_a_gap_follows() -> Outcome {
    run_within(TEST_LIMIT, async {
        if is_original().await? {
            return Ok(());
        }
        tokio::try_join!(check_state(1), check_state(3)).map(drop)
    })
}

#[test]
fn a_restore_changes_placement_and_limits() -> Outcome {
    run(async {
        if is_original().await? {
            return Ok(());
        }
        let bucket = Bucket::new()?;
        let old = Server::with_config(&bucket.config("").replace("100MB", "1GB")).await?;
        let a = login(&old, "A").await?;
        let placement = json!({"cluster": "lost", "tags": ["ssd"]});
        create(&a, "S", &json!({"max_bytes": 500 << 20, "placement": placement})).await?;
        publish(&a, "S", &[]).await?;
        saved(&a, "S", 1).await?;
        drop(old);
        let new = start(3, &bucket.config("")).await?;
        let a = login(&new[0], "A").await?;
        let with = |config: Value| json!({"tier": "cold", "stream": "S", "config": config});
        for (config, code, text) in [
            (json!({}), 10005, "--cluster"),
            (
                json!({"retention": "workqueue"}),
                10052,
                "cannot change \"retention\"",
            ),
            (json!({"max_bytes": "much"}), 10052, "max_bytes"),
            (json!({"max_age": 1}), 10052, "max age"),
        ] {
            refused(&a, "TIER.RESTORE", &with(config), code, text).await?;
        }
        let fitting = json!({"placement": null, "max_bytes": 0, "num_replicas": 2});
        call(&a, "TIER.RESTORE", &with(fitting)).await?;
        let info = call(&a, "STREAM.INFO.S", &json!({})).await?;
        let config = &info["config"];
        assert_eq!(
            json!([
                config["placement"],
                config["max_bytes"],
                config["num_replicas"],
                info["state"]["messages"]
            ]),
            json!([null, -1, 2, 1])
        );
        Ok(())
    })
}
