//! Logs of consumers' own raft groups in this server's store. The local list names them beside the replicas of streams.

use std::io;
use std::sync::Arc;

use natterjack_jetstream::meta::LocalEntry;
use natterjack_raft::member::JournalLog;

use super::JetStream;
use crate::spawn::aside;

/// Set in the numbers of consumers' groups, and in none of a stream.
const OF_CONSUMER: u64 = 1 << 63;

/// Number of a consumer's group among all groups of the cluster; `stream` is that of its stream's group.
pub(super) const fn number(stream: u64, token: u32) -> u64 {
    OF_CONSUMER | stream << u32::BITS | token as u64
}

/// Group of the stream that group `number` belongs to, if that is a consumer's.
pub(super) const fn stream_of(number: u64) -> Option<u64> {
    if number & OF_CONSUMER == 0 {
        return None;
    }
    Some((number & !OF_CONSUMER) >> u32::BITS)
}

/// A log that was opened.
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
        let all = number(stream, 0)..=number(stream, u32::MAX);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_name_their_stream() {
        assert_eq!(stream_of(number(77, u32::MAX)), Some(77));
        assert_eq!(stream_of(77), None);
        assert!(number(77, u32::MAX) < number(78, 0));
    }
}
