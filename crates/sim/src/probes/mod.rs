//! Probes: very short runs, each about one rule whose absence the checks of a cluster under random faults would not notice.

mod cluster;
mod damaged_key;
mod deletion;
mod expiry;
mod full_disk;
mod handover;
mod lost_end;
mod lost_id;
mod mirror;
mod reads;
mod recorder;
mod release;
mod rig;
mod servers;
mod stranger;
mod watcher;

use std::error::Error;
use std::sync::Arc;

use self::servers::{late_replica, missed_promotion, newcomer, removal, rollback};
use crate::checks::Checks;

/// The error is a violation, or a failure that a probe does not expect.
type Fallible<T = ()> = Result<T, Box<dyn Error>>;

#[derive(Debug, Clone, Copy)]
enum Probe {
    Handover,
    Reads,
    Deletion,
    DamagedKey,
    LostEnd,
    Stranger,
    Mirror,
    Expiry,
    Release,
    FullDisk,
    Watcher,
    Rollback,
    LateReplica,
    Removal,
    MissedPromotion,
    LostId,
    Newcomer,
}

/// Seeds take turns.
const TURNS: [Probe; 17] = [
    Probe::Handover,
    Probe::Reads,
    Probe::Deletion,
    Probe::DamagedKey,
    Probe::LostEnd,
    Probe::Stranger,
    Probe::Mirror,
    Probe::Expiry,
    Probe::Release,
    Probe::FullDisk,
    Probe::Watcher,
    Probe::Rollback,
    Probe::LateReplica,
    Probe::Removal,
    Probe::MissedPromotion,
    Probe::LostId,
    Probe::Newcomer,
];

pub(crate) async fn run(checks: &Arc<Checks>, seed: u64) {
    let probe = TURNS[usize::try_from(seed % TURNS.len() as u64).unwrap_or(0)];
    checks.trace(format_args!("probe: {probe:?}"));
    let result = match probe {
        Probe::Handover => return handover::run(checks).await,
        Probe::Reads => return reads::run(checks).await,
        Probe::Deletion => return deletion::run(checks).await,
        Probe::Rollback => return rollback::run(checks).await,
        Probe::LateReplica => return late_replica::run(checks).await,
        Probe::Removal => return removal::run(checks).await,
        Probe::MissedPromotion => return missed_promotion::run(checks).await,
        Probe::LostId => return lost_id::run(checks).await,
        Probe::Newcomer => return newcomer::run(checks).await,
        Probe::DamagedKey => damaged_key::run(),
        Probe::LostEnd => lost_end::run(),
        Probe::Stranger => stranger::run(),
        Probe::Mirror => mirror::run(),
        Probe::Expiry => expiry::run(),
        Probe::Release => release::run(),
        Probe::FullDisk => full_disk::run(),
        Probe::Watcher => watcher::run(),
    };
    checks.record(result.map_err(|why| format!("probe {probe:?}: {why}")));
}
