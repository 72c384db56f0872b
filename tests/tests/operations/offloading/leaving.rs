//! Messages and streams that leave the bucket.

use natterjack_tests::{Outcome, Server, cluster, eventually};
use serde_json::json;

use super::{Bucket, LIMIT, Stream};

#[tokio::test]
async fn erasing_and_purging_reach_the_bucket() -> Outcome {
    let bucket = Bucket::new()?;
    let server = Server::with_config(&bucket.config("")).await?;
    let stream = Stream::of(&server).await?;
    stream.create_cold().await?;
    stream.publish(1..=100).await?;
    stream.until_offloaded(100).await?;
    assert!(bucket.shows(42)?);
    assert_eq!(
        stream.api("STREAM.MSG.DELETE.S", json!({ "seq": 42 })).await?["success"],
        true
    );
    eventually("the erasure", LIMIT, || async {
        Ok((!bucket.shows(42)?).then_some(()))
    })
    .await?;
    stream.expect((1..=100).filter(|seq| *seq != 42)).await?;
    assert_eq!(stream.api("STREAM.PURGE.S", json!({})).await?["purged"], 99);
    eventually("no pieces", LIMIT, || async {
        Ok(bucket.pieces()?.is_empty().then_some(()))
    })
    .await
}

#[tokio::test]
async fn every_replica_downloads_the_stream_before_its_objects_go() -> Outcome {
    let bucket = Bucket::new()?;
    let mut servers = cluster(3, &bucket.config("")).await?;
    let mut stream = Stream::of(&servers[0]).await?;
    stream.replicas = 3;
    stream.create_cold().await?;
    stream.publish(1..=200).await?;
    stream.until_offloaded(200).await?;
    servers[2].kill().await?;
    stream
        .configure("UPDATE", json!({ "natterjack.tier": "none" }))
        .await?;
    stream
        .until("the download", |status| {
            status["activity"] == "removing" && status["first_local_seq"] == 1
        })
        .await?;
    assert!(bucket.shows(200)?);

    servers[2].restart().await?;
    eventually("no pieces", LIMIT, || async {
        Ok(bucket.pieces()?.is_empty().then_some(()))
    })
    .await?;
    for server in &servers {
        let client = server.client().await?;
        eventually("a direct get", LIMIT, || async {
            let answer = client
                .request("$JS.API.DIRECT.GET.S", r#"{"seq":7}"#.into())
                .await;
            Ok(answer
                .is_ok_and(|answer| answer.payload == super::payload(7))
                .then_some(()))
        })
        .await?;
    }
    stream.expect(1..=200).await
}
