//! Deletes consumers of streams without a leader. The list of streams notes such a consumer as doomed; the stream's next
//! leader deletes it, and then has the note removed.

use std::collections::BTreeMap;
use std::time::Duration;

use natterjack_cluster::LEVEL_CONSUMERS;
use natterjack_cluster::rpc::ask_meta_leader;
use natterjack_jetstream::meta::{Applied, Entry};
use natterjack_jetstream::{Command, Outcome};
use natterjack_jsapi::{ApiError, errors};
use tokio::sync::oneshot;

use super::group::MetaGroup;
use super::held::Replica;
use super::requests;
use crate::clock;

/// Pause while this server's list has not followed its leader's.
const AGAIN: Duration = Duration::from_millis(100);

impl MetaGroup {
    /// Whether the consumer `name` of stream `group` is deleted, though the stream may still have it.
    pub(in crate::jetstream) fn is_doomed(&self, group: u64, name: &str) -> bool {
        self.read(|registry| {
            registry
                .doomed(group)
                .is_some_and(|doomed| doomed.contains_key(name))
        })
    }

    /// Deletes the consumer `name` of stream `group`, which has no leader.
    ///
    /// # Errors
    /// 10014 if it is deleted already, and 10008 when nobody decides.
    pub(in crate::jetstream) async fn doom(&self, group: u64, name: String) -> Result<(), ApiError> {
        let question = requests::AddTombstone {
            group,
            consumer: name,
        };
        match ask_meta_leader(self, &question).await {
            Some(true) => Ok(()),
            Some(false) => Err(errors::CONSUMER_NOT_FOUND),
            None => Err(errors::CLUSTER_NOT_AVAIL),
        }
    }

    /// Commits an entry about doomed consumers, as the list's leader. Gives whether it counted.
    pub(super) async fn commit_doom(&self, entry: &Entry) -> Option<bool> {
        // An earlier version would stop following the list at that entry.
        if self
            .peers
            .all()
            .iter()
            .any(|peer| peer.is_before(LEVEL_CONSUMERS))
        {
            return None;
        }
        let (_, applied) = self.propose(entry).await?;
        Some(applied == Applied::Done)
    }

    /// The answer to [`requests::Tombstones`].
    pub(super) fn doomed(&self, group: u64) -> Option<BTreeMap<String, u64>> {
        let doomed = self.read(|registry| registry.doomed(group).cloned());
        self.leads().then(|| doomed.unwrap_or_default())
    }

    /// Has the leader `replica` of stream `group` delete its doomed consumers.
    pub(super) async fn bury(&self, group: u64, replica: &Replica) -> Result<(), String> {
        // After a restart this server's list may doom a name that a new consumer has.
        let doomed: Option<BTreeMap<String, u64>> =
            ask_meta_leader(self, &requests::Tombstones { group }).await;
        let doomed = doomed.unwrap_or_default();
        let upto = doomed.values().max().copied();
        for name in doomed.into_keys() {
            let (sender, outcome) = oneshot::channel();
            replica
                .stream
                .call(move |task| match task.group.consumers().lookup(&name) {
                    _ if task.follows => {}
                    Some(id) => {
                        task.propose(Command::ConsumerDelete { id }, |_, done| drop(sender.send(done)))
                    }
                    None => drop(sender.send(Outcome::Done)),
                });
            if let Outcome::Failed(why) = outcome.await.map_err(|_| "its leader has changed")? {
                return Err(why);
            }
        }
        if let Some(upto) = upto {
            let _asked_again: Option<bool> =
                ask_meta_leader(self, &requests::DropTombstones { group, upto }).await;
        }
        clock::pause(AGAIN).await;
        Ok(())
    }
}
