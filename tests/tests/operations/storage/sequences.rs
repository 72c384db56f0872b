//! A sequence names one message: after a loss, among the files of other streams, and in a mirror.

use std::time::Duration;

use async_nats::Client;
use natterjack_tests::{Outcome, Server, api, eventually, is_original, patient, restore, snapshot};
use serde_json::{Value, json};

use crate::storage::damage::{body, files, find};

const LIMIT: Duration = Duration::from_secs(60);

async fn call(client: &Client, subject: &str, request: Value) -> Outcome<Value> {
    let answer = api(client, subject, &request.to_string()).await?;
    assert!(answer.get("error").is_none(), "{subject}: {answer}");
    Ok(answer)
}

async fn create(client: &Client, name: &str, mut config: Value) -> Outcome {
    config["name"] = name.into();
    call(client, &format!("STREAM.CREATE.{name}"), config)
        .await
        .map(drop)
}

/// Publishes message `n`, and returns its sequence.
async fn publish(client: &Client, subject: &'static str, n: u64) -> Outcome<u64> {
    let ack: Value = serde_json::from_slice(&client.request(subject, body(n).into()).await?.payload)?;
    Ok(ack["seq"].as_u64().ok_or_else(|| ack.to_string())?)
}

/// Waits until the info of `stream` `is_wanted`.
async fn until(client: &Client, stream: &str, is_wanted: impl Fn(&Value) -> bool) -> Outcome<Value> {
    eventually(stream, LIMIT, || async {
        let info = call(client, &format!("STREAM.INFO.{stream}"), json!({})).await?;
        Ok(is_wanted(&info).then_some(info))
    })
    .await
}

#[tokio::test]
async fn a_lost_journal_end_leaves_a_gap_that_consumers_mirrors_and_backups_cross() -> Outcome {
    if is_original().await? {
        return Ok(());
    }
    let mut server = Server::start().await?;
    let client = server.client().await?;
    create(&client, "S", json!({"duplicate_window": 3_600_000_000_000_i64})).await?;
    create(&client, "M", json!({"mirror": {"name": "S"}})).await?;
    create(&client, "W", json!({"retention": "interest"})).await?;
    let consumer = json!({"stream_name": "W", "config": {"durable_name": "C", "ack_policy": "all"}});
    call(&client, "CONSUMER.CREATE.W.C", consumer).await?;
    for stream in ["S", "W"] {
        publish(&client, stream, 1).await?;
    }
    // A kill alone leaves no gap. The next start begins another journal file.
    server.kill().await?;
    server.restart().await?;
    assert_eq!(publish(&server.client().await?, "S", 2).await?, 2);
    server.kill().await?;
    for path in files(&server.dir().join("store"))? {
        if memchr::memmem::find(&std::fs::read(&path)?, body(2).as_bytes()).is_some() {
            std::fs::remove_file(path)?;
        }
    }

    server.restart().await?;
    let client = server.client().await?;
    let next = publish(&client, "S", 3).await?;
    assert!(next > 2 && next < 1 << 53, "{next}");
    let line = format!(
        "'$G > S' may have lost its last messages, and skips the sequences 2 to {}",
        next - 1
    );
    eventually(&line, LIMIT, || async {
        Ok(server.log()?.contains(&line).then_some(()))
    })
    .await?;
    let info = call(&client, "STREAM.INFO.S", json!({})).await?;
    let gap = &info["state"]["lost"]["gaps"][0];
    assert!(gap["first_seq"] == 2 && gap["last_seq"] == next - 1, "{info}");
    let mirror = until(&client, "M", |info| info["state"]["last_seq"] == next).await?;
    assert_eq!(mirror["state"]["messages"], 2, "{mirror}");
    publish(&client, "W", 3).await?;
    let stream = server.jetstream().await?.get_stream("W").await?;
    let consumer = stream
        .get_consumer("C")
        .await
        .map_err(|error| error.to_string())?;
    let taken = patient::take(&consumer, 2).await?;
    patient::acknowledge(&client, &taken[1], "+ACK").await?;
    until(&client, "W", |info| info["state"]["messages"] == 0).await?;

    assert!(server.terminate().await?.success());
    // nats-server would never finish reading a block that spans the gap.
    let exported = server.dir().join("exported");
    let done = super::moving::carry("export", &server.dir().join("store"), &exported).await;
    let said = done.err().ok_or("the export reports success")?.to_string();
    assert_eq!(said.matches("has a gap after message 1,").count(), 2, "{said}");
    assert_eq!(files(&exported.join("jetstream/$G/streams/S/msgs"))?.len(), 2);
    server.restart().await?;
    let client = server.client().await?;
    assert_eq!(publish(&client, "S", 4).await?, next + 1);
    let (request, archive) = snapshot(&client).await?;
    call(&client, "STREAM.DELETE.S", json!({})).await?;
    restore(&client, &request, &archive).await?;
    assert_eq!(publish(&client, "S", 5).await?, next + 2);
    Ok(())
}

#[tokio::test]
async fn the_segment_of_another_stream_is_damage() -> Outcome {
    if is_original().await? {
        return Ok(());
    }
    let mut server = Server::with_config("http_port: -1\n").await?;
    let client = server.client().await?;
    for (n, stream) in [(1, "A"), (2, "B")] {
        create(&client, stream, json!({})).await?;
        publish(&client, stream, n).await?;
        // This much makes a stream save a checkpoint when it stops.
        client.request(stream, vec![0; 300 * 1024].into()).await?;
    }
    assert!(server.terminate().await?.success());
    let [own, other] = [1, 2].map(|n| find(server.dir(), n));
    std::fs::copy(other?.ok_or("no segment")?.0, own?.ok_or("no segment")?.0)?;
    server.restart().await?;
    let answer = api(&server.client().await?, "STREAM.MSG.GET.A", r#"{"seq":1}"#).await?;
    assert_eq!(answer["error"]["err_code"], 10051, "{answer}");
    let page = server.page("/healthz").await?;
    assert!(page.contains("belongs to another stream"), "{page}");
    Ok(())
}

/// A mirror reads an origin with limits retention directly, and any other through a consumer.
#[tokio::test]
#[ignore = "slow"]
async fn a_mirror_refuses_a_recreated_origin_and_continues_with_the_restored_one() -> Outcome {
    if is_original().await? {
        return Ok(());
    }
    for retention in ["limits", "workqueue"] {
        let mut server = Server::start().await?;
        let client = server.client().await?;
        create(&client, "S", json!({"retention": retention})).await?;
        create(&client, "M", json!({"mirror": {"name": "S"}})).await?;
        publish(&client, "S", 1).await?;
        until(&client, "M", |info| info["state"]["messages"] == 1).await?;
        let (request, archive) = snapshot(&client).await?;
        call(&client, "STREAM.DELETE.S", json!({})).await?;
        create(&client, "S", json!({"retention": retention})).await?;
        for n in 2..=4 {
            publish(&client, "S", n).await?;
        }

        server.kill().await?;
        server.restart().await?;
        let client = server.client().await?;
        let is_refused = |info: &Value| info["mirror"]["error"].to_string().contains("created again");
        let info = until(&client, "M", is_refused).await?;
        assert!(
            info["mirror"]["lag"] != 0 && info["state"]["messages"] == 1,
            "{info}"
        );
        let line = "Mirror '$G > M' has stopped copying";
        eventually(line, LIMIT, || async {
            Ok(server.log()?.contains(line).then_some(()))
        })
        .await?;
        let origin = call(&client, "STREAM.INFO.S", json!({})).await?;
        assert!(
            origin["state"]["messages"] == 3 && origin["state"]["consumer_count"] == 0,
            "{origin}"
        );

        call(&client, "STREAM.DELETE.S", json!({})).await?;
        restore(&client, &request, &archive).await?;
        assert_eq!(publish(&client, "S", 5).await?, 2);
        let info = until(&client, "M", |info| info["state"]["messages"] == 2).await?;
        assert!(info["mirror"]["error"].is_null(), "{info}");
    }
    Ok(())
}
