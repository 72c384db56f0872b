//! Scenarios in which a server's disk fills up.

use std::time::Instant;

use async_nats::jetstream::Context;
use bytes::Bytes;
use futures_util::future::try_join_all;
use natterjack_tests::patient::retry;
use natterjack_tests::{Outcome, eventually};
use rustix::process::Signal;
use serde_json::json;

use super::{ROOT, finish};
use crate::check::{RECOVERY_TIMEOUT, api, leader, settled};
use crate::environment::network::can_cut;
use crate::faults::RESUME_TIMEOUT;
use crate::load::Load;
use crate::servers::{Cluster, context};

/// Size limit of a stream that needs only a small part of a disk.
const SMALL_BYTES: i64 = 8 << 20;

async fn create_bulk(js: &Context, max_bytes: i64) -> Outcome {
    let config = async_nats::jetstream::stream::Config {
        name: "BULK".into(),
        num_replicas: 3,
        max_bytes,
        ..Default::default()
    };
    retry("the stream", || js.create_stream(config.clone())).await?;
    Ok(())
}

fn bulk_payload() -> Bytes {
    vec![7; 512 << 10].into()
}

async fn store_bulk(js: &Context) -> Outcome {
    eventually("a message is stored", RECOVERY_TIMEOUT, || async {
        Ok(js.publish("BULK", bulk_payload()).await?.await.ok())
    })
    .await?;
    Ok(())
}

async fn publish_until_refused(js: &Context) -> Outcome {
    eventually("messages are refused", RECOVERY_TIMEOUT, || async {
        loop {
            if let Err(error) = js.publish("BULK", bulk_payload()).await?.await {
                return Ok(error.to_string().contains("no space left").then_some(()));
            }
        }
    })
    .await
}

/// Repeats a purge or deletion until it succeeds.
async fn free_space(js: &Context, operation: &str) -> Outcome {
    eventually(operation, RECOVERY_TIMEOUT, || async {
        let reply = api(js, operation, &json!({})).await.unwrap_or_default();
        // A full meta leader hands over, which can lose the reply to a deletion that was committed.
        let was_deleted = operation.contains("DELETE") && reply["error"]["code"] == 404;
        Ok((reply["success"] == true || was_deleted).then_some(()))
    })
    .await
}

/// Returns the leader of the stream and one of its followers.
async fn bulk_servers(cluster: &Cluster, js: &Context) -> Outcome<(usize, usize)> {
    let info = api(js, "STREAM.INFO.BULK", &json!({})).await?;
    let leader = info["cluster"]["leader"].as_str().ok_or("no leader")?;
    let follower = info["cluster"]["replicas"][0]["name"]
        .as_str()
        .ok_or("no follower")?;
    Ok((cluster.find(leader)?, cluster.find(follower)?))
}

pub(super) async fn filled_by_another_file(cluster: &mut Cluster) -> Outcome<String> {
    if !can_cut() {
        return Ok(ROOT.into());
    }
    cluster.limit_disks("160m")?;
    cluster.start_all().await?;
    let load = Load::begin(cluster, 3).await?;
    settled(cluster, 3).await?;
    let n = leader(cluster).await?;
    let js = cluster.jetstream().await?;
    create_bulk(&js, SMALL_BYTES).await?;
    let begin = Instant::now();
    cluster.fill_disk(n, true)?;
    // The journal's preallocated space has to be used up first.
    eventually("the disk is full", RECOVERY_TIMEOUT, || async {
        let _full = js.publish("BULK", bulk_payload()).await?.await;
        // nats-server reports the operating system's error text.
        let is_full =
            cluster.log_contains(n, "storage is full")? || cluster.log_contains(n, "no space left")?;
        Ok(is_full.then_some(()))
    })
    .await?;
    load.makes_progress(RESUME_TIMEOUT).await?;
    let gap = load.longest_gap(begin);
    cluster.fill_disk(n, false)?;
    cluster.await_health(n).await?;
    load.makes_progress(RESUME_TIMEOUT).await?;
    let told = finish(cluster, load, 3).await?;
    Ok(format!("longest pause {gap:.1} s; {told}"))
}

/// A leader retains its log until its requests to a frozen follower have timed out, which is long enough to fill its disk.
pub(super) async fn filled_by_retained_log(cluster: &mut Cluster) -> Outcome<String> {
    /// Twice the size of a disk, in messages of 512 KiB.
    const MESSAGES: u64 = 640;
    if !can_cut() {
        return Ok(ROOT.into());
    }
    cluster.limit_disks("160m")?;
    cluster.start_all().await?;
    let js = cluster.jetstream().await?;
    create_bulk(&js, SMALL_BYTES).await?;
    let (leader, frozen) = bulk_servers(cluster, &js).await?;
    let js = context(cluster.client_of(leader).await?);
    cluster.signal(frozen, Signal::STOP)?;
    let begin = Instant::now();
    for _ in 0..MESSAGES {
        store_bulk(&js).await?;
    }
    let took = begin.elapsed().as_secs_f64();
    cluster.signal(frozen, Signal::CONT)?;
    cluster.await_all_healthy().await?;
    Ok(format!("twice the size of a disk passed through in {took:.1} s"))
}

/// A stream takes most of each disk, and all its messages are replaced while a server is down.
pub(super) async fn filled_by_a_snapshot(cluster: &mut Cluster) -> Outcome<String> {
    /// The stream's limit, in messages of 512 KiB.
    const MESSAGES: i64 = 200;
    if !can_cut() {
        return Ok(ROOT.into());
    }
    cluster.limit_disks("180m")?;
    cluster.start_all().await?;
    let js = context(cluster.client_of(0).await?);
    create_bulk(&js, MESSAGES << 19).await?;
    for n in 0..3 * MESSAGES {
        if n == MESSAGES {
            cluster.await_all_healthy().await?;
            cluster.signal(2, Signal::KILL)?;
        }
        store_bulk(&js).await?;
    }
    cluster.start(2)?;
    cluster.await_all_healthy().await?;
    // The next message needs the server that was down.
    cluster.signal(1, Signal::KILL)?;
    store_bulk(&js).await?;
    Ok("the server caught up without space for two copies".into())
}

/// The storage limit is above the size of the disks, so a stream without limits fills them all.
pub(super) async fn all_filled_by_a_stream(cluster: &mut Cluster) -> Outcome<String> {
    if !can_cut() {
        return Ok(ROOT.into());
    }
    cluster.limit_disks("160m")?;
    cluster.start_all().await?;
    let js = cluster.jetstream().await?;
    create_bulk(&js, -1).await?;
    for operation in ["STREAM.PURGE.BULK", "STREAM.DELETE.BULK"] {
        store_bulk(&js).await?;
        publish_until_refused(&js).await?;
        free_space(&js, operation).await?;
        cluster.await_all_healthy().await?;
    }
    Ok("a purge and a deletion freed the disks".into())
}

/// The purge needs a server whose disk is full, so the messages in flight before it must fit in that server's reserve.
pub(super) async fn filled_with_a_server_down(cluster: &mut Cluster) -> Outcome<String> {
    const PUBLISHERS: usize = 32;
    if !can_cut() {
        return Ok(ROOT.into());
    }
    cluster.limit_disks("160m")?;
    cluster.start_all().await?;
    let js = context(cluster.client_of(0).await?);
    create_bulk(&js, -1).await?;
    cluster.await_all_healthy().await?;
    cluster.signal(2, Signal::KILL)?;
    store_bulk(&js).await?;
    try_join_all((0..PUBLISHERS).map(|_| publish_until_refused(&js))).await?;
    free_space(&js, "STREAM.PURGE.BULK").await?;
    store_bulk(&js).await?;
    cluster.start(2)?;
    cluster.await_all_healthy().await?;
    Ok("a purge freed both disks".into())
}

/// A follower has no space for the entries before a purge, nor for its vote in an election.
pub(super) async fn follower_behind_a_purge(cluster: &mut Cluster) -> Outcome<String> {
    /// Messages of 512 KiB before and after the follower's disk is filled.
    const MESSAGES: [usize; 2] = [100, 200];
    if !can_cut() {
        return Ok(ROOT.into());
    }
    cluster.limit_disks("500m")?;
    cluster.start_all().await?;
    let js = cluster.jetstream().await?;
    create_bulk(&js, -1).await?;
    let (leader, follower) = bulk_servers(cluster, &js).await?;
    let js = context(cluster.client_of(leader).await?);
    for n in 0..MESSAGES[0] + MESSAGES[1] {
        if n == MESSAGES[0] {
            cluster.fill_disk(follower, true)?;
        }
        store_bulk(&js).await?;
    }
    api(&js, "STREAM.LEADER.STEPDOWN.BULK", &json!({})).await?;
    free_space(&js, "STREAM.PURGE.BULK").await?;
    let begin = Instant::now();
    cluster.await_all_healthy().await?;
    Ok(format!(
        "healthy {:.1} s after the purge",
        begin.elapsed().as_secs_f64()
    ))
}
