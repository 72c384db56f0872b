//! Messages and streams that leave the bucket.

use natterjack_tests::{Outcome, Server, cluster, eventually, patient};
use serde_json::json;

use super::{Bucket, LIMIT, Stream};

#[tokio::test]
#[ignore = "slow"]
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
async fn a_purge_brings_an_account_back_below_its_quota() -> Outcome {
    let bucket = Bucket::new()?;
    let server = Server::with_config(&bucket.config("max_account_bytes: 100KB")).await?;
    let stream = Stream::of(&server).await?;
    stream
        .configure("CREATE", json!({ "natterjack.tier": "cold" }))
        .await?;
    stream.publish(1..=90).await?;
    stream.until("saving", |status| status["saved_seq"] == 90).await?;
    let mut last = 90;
    while stream
        .until("a result", |status| {
            status["saved_seq"] == last || status["state"] == "failing"
        })
        .await?["state"]
        == "ok"
    {
        stream.publish(last + 1..=last + 10).await?;
        last += 10;
    }
    let status = stream.api("STREAM.TIER.S", json!(null)).await?;
    assert!(status["remote_bytes"].as_u64() <= Some(100 * 1024), "{status}");
    stream.api("STREAM.PURGE.S", json!({ "keep": 10 })).await?;
    stream
        .until("saving", |status| {
            status["state"] == "ok" && status["saved_seq"] == last
        })
        .await?;
    eventually("the deletion", LIMIT, || async {
        Ok((!bucket.shows(1)?).then_some(()))
    })
    .await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_stream_at_its_quota_deletes_the_pieces_that_it_never_saved() -> Outcome {
    let bucket = Bucket::new()?;
    let server = Server::with_config(&bucket.config("max_account_bytes: 30MB")).await?;
    let stream = Stream::of(&server).await?;
    let publish = async |count: usize| {
        for _ in 0..count {
            patient::publish(&stream.client, "s.1", &[], vec![b'x'; 1_000_000].into()).await?;
        }
        Outcome::Ok(())
    };
    // The quota has room for the first piece, but never for all messages.
    stream.configure("CREATE", json!({})).await?;
    publish(75).await?;
    stream
        .configure("UPDATE", json!({ "natterjack.tier": "cold" }))
        .await?;
    stream
        .until("the quota", |status| status["state"] == "failing")
        .await?;
    let first = bucket.pieces()?;
    assert_eq!(first.len(), 1);
    stream.api("STREAM.PURGE.S", json!({ "keep": 45 })).await?;
    eventually("the next piece instead of the first", LIMIT, || async {
        let pieces = bucket.pieces()?;
        Ok((pieces.len() == 1 && pieces != first).then_some(()))
    })
    .await?;
    stream.api("STREAM.PURGE.S", json!({ "keep": 1 })).await?;
    stream
        .until("saving", |status| {
            status["state"] == "ok" && status["saved_seq"] == 75
        })
        .await
        .map(drop)
}

#[tokio::test]
async fn a_policy_does_not_take_a_stream_from_its_tier() -> Outcome {
    let (bucket, other) = (Bucket::new()?, Bucket::new()?);
    let tiers = bucket.config("").replacen(
        "tiers {",
        &format!("tiers {{ other {{ url: \"file://{}\" }},", other.root().display()),
        1,
    );
    let config = |policy| format!("{tiers}stream_policies: [{{ {policy} }}]");
    let mut server = Server::with_config(&config("tier: cold")).await?;
    let stream = Stream::of(&server).await?;
    stream.configure("CREATE", json!({})).await?;
    stream.publish(1..=5).await?;
    stream.until("saving", |status| status["saved_seq"] == 5).await?;
    server.reload(&config("tier: other, local_bytes: 1")).await?;
    let status = stream
        .until("the new limit", |status| status["local_bytes_limit"] == 1)
        .await?;
    assert_eq!(status["tier"], "cold");
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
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
