//! Scenarios in which a server's disk fills up.

use std::time::Instant;

use async_nats::jetstream::Context;
use bytes::Bytes;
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
    let info = api(&js, "STREAM.INFO.BULK", &json!({})).await?;
    let leader = cluster.find(info["cluster"]["leader"].as_str().ok_or("no leader")?)?;
    let frozen = cluster.find(
        info["cluster"]["replicas"][0]["name"]
            .as_str()
            .ok_or("no follower")?,
    )?;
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
        eventually("messages are refused", RECOVERY_TIMEOUT, || async {
            loop {
                if let Err(error) = js.publish("BULK", bulk_payload()).await?.await {
                    return Ok(error.to_string().contains("no space left").then_some(()));
                }
            }
        })
        .await?;
        eventually(operation, RECOVERY_TIMEOUT, || async {
            let reply = api(&js, operation, &json!({})).await.unwrap_or_default();
            // A full meta leader hands over, which can lose the reply to a deletion that was committed.
            let was_deleted = operation.contains("DELETE") && reply["error"]["code"] == 404;
            Ok((reply["success"] == true || was_deleted).then_some(()))
        })
        .await?;
        cluster.await_all_healthy().await?;
    }
    Ok("a purge and a deletion freed the disks".into())
}
