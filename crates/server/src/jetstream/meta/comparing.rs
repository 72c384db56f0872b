//! Detects diverged replicas by comparing digests of their applied state. A replica whose digest differs from the
//! majority's at the same log index is logged, and replaced with a snapshot from a peer.

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::group::MetaGroup;
use super::held::Replica;
use super::requests;

/// The digest of a replica's state at one log index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Content {
    /// Index of the last applied entry.
    pub(crate) applied: u64,
    pub(crate) digest: u64,
}

/// Whether a majority of the `replicas` agrees on a digest that differs from `local` at the same index.
fn is_odd(mine: Content, others: &[Content], replicas: usize) -> bool {
    let mut different = others
        .iter()
        .filter(|other| other.applied == mine.applied && other.digest != mine.digest);
    different.any(|one| others.iter().filter(|other| *other == one).count() * 2 > replicas)
}

/// Compares the local replica with its peers, and marks it for repair if it has diverged.
pub(super) async fn compare(group: &MetaGroup, number: u64, replica: &Replica) {
    let members = replica.stream.replicas().members.all();
    let others = members.iter().filter(|id| **id != group.peers.me());
    let question = requests::ReplicaContent { group: number };
    let answers = others.map(|id| group.ask(*id, &question));
    let others: Vec<Content> = join_all(answers).await.into_iter().flatten().flatten().collect();
    let Some(mine) = replica.content().await else {
        return;
    };
    if !is_odd(mine, &others, members.len()) {
        return;
    }
    let name = &replica.stream.name;
    if group.held.note_odd(number) {
        tracing::error!(
            "The replica of stream {name:?} has diverged from its peers, and is replaced with a peer's snapshot"
        );
    } else {
        tracing::error!("The replica of stream {name:?} has diverged from its peers again: please report this");
    }
}

#[cfg(test)]
pub(super) mod tests;
