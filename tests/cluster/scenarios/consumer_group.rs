//! Faults of the leader of a consumer's own raft group, under load.

use natterjack_tests::patient::until_accepted;
use natterjack_tests::{Outcome, eventually};
use serde_json::{Value, json};

use crate::check::{RECOVERY_TIMEOUT, api};
use crate::environment::network::can_cut;
use crate::faults::{Fault, RESUME_TIMEOUT};
use crate::load::{CONSUMER, Load, STREAM};
use crate::scenarios::finish;
use crate::servers::{Cluster, timed};

/// Replicas of the stream, and of its consumer while that has a group.
const STREAM_REPLICAS: usize = 4;
const GROUP_REPLICAS: usize = 3;

async fn info(cluster: &Cluster) -> Outcome<Value> {
    let js = cluster.jetstream().await?;
    let call = format!("CONSUMER.INFO.{STREAM}.{CONSUMER}");
    eventually("the consumer has a leader", RECOVERY_TIMEOUT, || async {
        let info = api(&js, &call, &json!({})).await.unwrap_or_default();
        Ok(info["cluster"]["leader"].is_string().then_some(info))
    })
    .await
}

async fn set_replicas(cluster: &Cluster, replicas: usize) -> Outcome {
    let mut config = info(cluster).await?["config"].take();
    config["num_replicas"] = replicas.into();
    let (js, request) = (
        cluster.jetstream().await?,
        json!({"stream_name": STREAM, "config": config}),
    );
    until_accepted("the update of the consumer", || async {
        let answer = api(&js, &format!("CONSUMER.CREATE.{STREAM}.{CONSUMER}"), &request).await?;
        match answer.get("error") {
            Some(error) => Outcome::Err(error.to_string().into()),
            None => Ok(()),
        }
    })
    .await
}

/// The server other than `lost` whose member leads the consumer's group.
async fn leader(cluster: &Cluster, lost: Option<usize>) -> Outcome<usize> {
    eventually("the consumer's group has a leader", RECOVERY_TIMEOUT, || async {
        for n in (0..cluster.nodes.len()).filter(|n| Some(*n) != lost) {
            let page = cluster.nodes[n].page("/raftz?acc=$G").await.unwrap_or_default();
            let mut groups = page["$G"].as_object().into_iter().flatten();
            if groups.any(|(name, group)| name.starts_with("C-") && group["state"] == "LEADER") {
                return Ok(Some(n));
            }
        }
        Ok(None)
    })
    .await
}

pub(crate) async fn run(cluster: &mut Cluster) -> Outcome<String> {
    while cluster.nodes.len() < STREAM_REPLICAS {
        cluster.add()?;
    }
    let mut faults = vec![Fault::Kill, Fault::Stop, Fault::Pause];
    if can_cut() {
        cluster.power_disks()?;
        faults.extend([Fault::Cut, Fault::Power]);
    }
    cluster.start_all().await?;
    let load = Load::begin(cluster, STREAM_REPLICAS).await?;
    set_replicas(cluster, GROUP_REPLICAS).await?;
    let mut gaps = Vec::new();
    for fault in faults {
        load.consumes(RESUME_TIMEOUT).await?;
        let n = leader(cluster, None).await?;
        fault.begin(cluster, n).await?;
        let (_, gap) = timed(leader(cluster, Some(n))).await?;
        gaps.push(format!("{fault:?} {gap:.1} s"));
        fault.confirm(cluster, n).await?;
        // The client of the consumer may be cut off with its server.
        if fault != Fault::Cut {
            load.consumes(RESUME_TIMEOUT).await?;
        }
        fault.end(cluster, n).await?;
    }
    set_replicas(cluster, STREAM_REPLICAS).await?;
    let told = finish(cluster, load, STREAM_REPLICAS).await?;
    Ok(format!("another leader after {}; {told}", gaps.join(", ")))
}
