//! Opens and removes the logs of consumer raft groups in the local store. The catalog lists them next to the stream
//! replicas.

use std::io;
use std::sync::Arc;

use natterjack_cluster::driver::{consumer_group_number, stream_of};
use natterjack_jetstream::meta::LocalEntry;
use natterjack_raft::member::JournalLog;

use super::JetStream;
use crate::spawn::aside;

#[derive(Clone)]
pub(super) struct Opened {
    pub(super) log: Arc<JournalLog>,
    /// Whether the catalog listed the log before it was opened.
    pub(super) is_known: bool,
}

impl JetStream {
    /// Opens the log of consumer group `group_id`, and creates it if it is missing.
    pub(super) async fn open_group_log(&self, number: u64) -> io::Result<Opened> {
        let known = self.meta.read(|meta| meta.replica(number));
        let local = known.unwrap_or_else(|| self.next_group());
        if known.is_none() {
            let listed = self.change(LocalEntry::Host(number, local)).await;
            listed.map_err(io::Error::other)?;
        }
        let log = aside(true, || self.store.member_group(local))?;
        Ok(Opened {
            log: JournalLog::open(log)?,
            is_known: known.is_some(),
        })
    }

    /// Ids of the consumer groups of `stream` that have a local log.
    pub(super) fn group_logs(&self, stream: u64) -> Vec<u64> {
        let all = consumer_group_number(stream, 0)..=consumer_group_number(stream, u32::MAX);
        self.meta.read(|meta| meta.replicas_in(all).collect())
    }

    /// Removes the log of a consumer group. Its local member must have stopped.
    pub(super) async fn remove_group_log(&self, number: u64) {
        let Some(local) = self.meta.read(|meta| meta.replica(number)) else {
            return;
        };
        self.store.remove_group(local);
        if let Err(error) = self.change(LocalEntry::Unhost(number)).await {
            tracing::warn!("The log of a closed consumer group could not be removed from the catalog: {error}");
        }
    }

    /// Removes the logs whose stream has no local replica. They remain if a stop interrupted the replica's removal.
    pub(super) async fn remove_orphaned_logs(&self) {
        let orphans: Vec<u64> = self.meta.read(|meta| {
            let is_orphan =
                |number: &u64| stream_of(*number).is_some_and(|stream| meta.replica(stream).is_none());
            meta.replicas()
                .map(|(number, _)| number)
                .filter(is_orphan)
                .collect()
        });
        for number in orphans {
            self.remove_group_log(number).await;
        }
    }
}
