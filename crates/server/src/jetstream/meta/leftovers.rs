//! Removes what is left on this server's disk of streams that were deleted, or moved away, while it was off. Only what the cluster's
//! list knows to be gone is removed, and only once this server has the list as its leader has it.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use super::super::JetStream;
use super::group::MetaGroup;
use super::questions::Question;
use crate::clock;

/// Between looks.
const AGAIN: Duration = Duration::from_secs(1);
/// Tries after which a leftover stays: another job may be opening or removing it.
const TRIES: u32 = 5;

/// Runs until nothing is left but replicas that this server has.
pub(super) async fn clear(group: Weak<MetaGroup>, jetstream: Weak<JetStream>) {
    let mut tries: BTreeMap<u64, u32> = BTreeMap::new();
    loop {
        let (Some(group), Some(jetstream)) = (group.upgrade(), jetstream.upgrade()) else {
            return;
        };
        let stored = jetstream.stored_replicas().into_iter();
        let left: Vec<u64> = stored
            .filter(|number| group.held.get(*number).is_none())
            .filter(|number| tries.get(number).is_none_or(|tries| *tries < TRIES))
            .collect();
        if left.is_empty() {
            return;
        }
        if is_current(&group).await {
            for number in left {
                if is_still_here(&group, number).await {
                    continue;
                }
                let tries = tries.entry(number).or_default();
                *tries += 1;
                let done = remove(&group, &jetstream, number).await;
                if let Err(why) = done
                    && *tries == TRIES
                {
                    tracing::warn!("The replica of group {number} stays on disk: {why}");
                }
            }
        }
        drop((group, jetstream));
        clock::pause(AGAIN).await;
    }
}

async fn remove(group: &MetaGroup, jetstream: &JetStream, number: u64) -> Result<(), String> {
    let is_gone = |created| {
        group.read(|registry| {
            let listed = registry.group(number);
            registry.is_gone(number, created) || listed.is_some_and(|a| a.created == created)
        })
    };
    let is_moved = group.read(|registry| registry.group(number).is_some());
    let cause = if is_moved {
        "the stream is on other servers now"
    } else {
        "its stream is gone"
    };
    jetstream.remove_stored(number, cause, is_gone).await
}

/// Whether this server has the list as its leader has it now.
pub(super) async fn is_current(group: &MetaGroup) -> bool {
    let status = group.status();
    let Some(leader) = status.leader.filter(|_| !status.doubts) else {
        return false;
    };
    let index = group
        .ask::<Option<u64>>(leader, &Question::Current)
        .await
        .flatten();
    let Some(index) = index else { return false };
    timeout(AGAIN, group.has_applied(index)).await.is_ok()
}

/// Whether this server is to have a replica of the group, or the others have not gone on without it yet.
async fn is_still_here(group: &MetaGroup, number: u64) -> bool {
    let Some(assigned) = group.read(|registry| registry.group(number).cloned()) else {
        return false;
    };
    if assigned.members.contains(&group.peers.me()) {
        return true;
    }
    let question = Question::Left { group: number };
    let members = assigned.members.iter();
    let answers = members.map(|id| group.ask::<bool>(*id, &question));
    !join_all(answers).await.contains(&Some(true))
}
