//! Logs of consumers' own raft groups in this server's store. The local list names them beside the replicas of streams.

use std::io;
use std::sync::Arc;

use natterjack_cluster::driver::{consumer_group_number, stream_of};
use natterjack_jetstream::meta::LocalEntry;
use natterjack_raft::member::JournalLog;

use super::JetStream;
use crate::spawn::aside;

/// A log that was opened.
#[derive(Clone)]
pub(super) struct Opened {
    pub(super) log: Arc<JournalLog>,
    /// Whether this server had it before.
    pub(super) is_known: bool,
}

impl JetStream {
    /// Opens the log of group `number`, and creates it if missing.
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

    /// Groups of the consumers of `stream` that have a log here.
    pub(super) fn group_logs(&self, stream: u64) -> Vec<u64> {
        let all = consumer_group_number(stream, 0)..=consumer_group_number(stream, u32::MAX);
        self.meta.read(|meta| meta.replicas_in(all).collect())
    }

    /// Removes the log of a group whose member has stopped.
    pub(super) async fn remove_group_log(&self, number: u64) {
        let Some(local) = self.meta.read(|meta| meta.replica(number)) else {
            return;
        };
        self.store.remove_group(local);
        if let Err(error) = self.change(LocalEntry::Unhost(number)).await {
            tracing::warn!("The log of a consumer's former group stays listed: {error}");
        }
    }

    /// Removes logs whose streams have no replica here; a stop may have cut their removal short.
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
