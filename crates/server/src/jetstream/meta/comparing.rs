//! Compares replicas that should be alike: each has a digest of its applied state. One that differs from most others is copied
//! anew, and that is logged.

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::group::MetaGroup;
use super::held::Replica;
use super::requests;

/// Content of a replica after an entry of its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Content {
    /// The last entry that is applied.
    pub(crate) applied: u64,
    /// The number.
    pub(crate) digest: u64,
}

/// Whether most of `replicas` have the same content, and another one than `mine`, after the same entry.
fn is_odd(mine: Content, others: &[Content], replicas: usize) -> bool {
    let mut different = others
        .iter()
        .filter(|other| other.applied == mine.applied && other.digest != mine.digest);
    different.any(|one| others.iter().filter(|other| *other == one).count() * 2 > replicas)
}

/// Compares this server's replica with the others.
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
            "The replica of stream {name:?} differs from the others: it is copied anew from one of them"
        );
    } else {
        tracing::error!("The replica of stream {name:?} differs from the others again: please report this");
    }
}

#[cfg(test)]
pub(super) mod tests;
