//! A rolling upgrade from an earlier build while clients publish.

use std::path::PathBuf;

use natterjack_tests::Outcome;
use rustix::process::Signal;

use crate::check::{RECOVERY_TIMEOUT, check, settled};
use crate::faults::RESUME_TIMEOUT;
use crate::load::Load;
use crate::scenarios::want_replicas;
use crate::servers::Cluster;

/// Starts with the build of `--from`.
pub(crate) async fn upgrade(cluster: &mut Cluster) -> Outcome<String> {
    let Some(from) = cluster.given.from.clone() else {
        return Ok("left out: `--from` names an earlier build".into());
    };
    let load = if cluster.accepts_config(0, &from)? {
        rolling(cluster, from).await?
    } else {
        alone(cluster, from).await?
    };
    let told = load.end(RECOVERY_TIMEOUT).await?;
    check(cluster, &told, 3).await
}

/// Upgrades one server at a time, then downgrades, then upgrades again.
async fn rolling(cluster: &mut Cluster, from: PathBuf) -> Outcome<Load> {
    for node in &mut cluster.nodes {
        node.build = Some(from.clone());
    }
    cluster.start_all().await?;
    let load = Load::begin(cluster, 3).await?;
    for build in [None, Some(from), None] {
        for n in 0..cluster.nodes.len() {
            settled(cluster, 3).await?;
            cluster.signal(n, Signal::TERM)?;
            cluster.nodes[n].build.clone_from(&build);
            cluster.start(n)?;
            cluster.await_health(n).await?;
            load.makes_progress(RESUME_TIMEOUT).await?;
        }
    }
    Ok(load)
}

/// For a build without clustering: a standalone server becomes one of three.
async fn alone(cluster: &mut Cluster, from: PathBuf) -> Outcome<Load> {
    cluster.nodes[0].is_alone = true;
    cluster.nodes[0].build = Some(from);
    cluster.start(0)?;
    cluster.await_health(0).await?;
    let load = Load::begin(cluster, 1).await?;
    cluster.signal(0, Signal::TERM)?;
    cluster.nodes[0].is_alone = false;
    cluster.nodes[0].build = None;
    cluster.start_all().await?;
    load.makes_progress(RESUME_TIMEOUT).await?;
    want_replicas(cluster, 3).await?;
    load.makes_progress(RESUME_TIMEOUT).await?;
    Ok(load)
}
