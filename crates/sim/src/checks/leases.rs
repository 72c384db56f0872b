//! No worker gets a message of a key while a worker may still rely on its own delivery of that key. Source:
//! `crates/server/docs/ordering.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use super::CheckResult;

/// A delivery that a worker holds.
#[derive(Debug)]
pub(crate) struct Lease {
    /// Stream, consumer and subject.
    pub(crate) key: (u64, String, String),
    pub(crate) seq: u64,
    pub(crate) end: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct Leases {
    /// By worker and consumer sequence.
    held: BTreeMap<(u64, u64), Lease>,
    /// Ack subjects for late answers, by stream, consumer and sequence.
    pub(crate) unanswered: BTreeMap<(u64, String, u64), String>,
}

impl Leases {
    pub(crate) fn begin(&mut self, worker: u64, delivery: u64, lease: Lease, now: Duration) -> CheckResult {
        let is_rival = |other: &&Lease| other.key == lease.key && now < other.end.min(lease.end);
        let result = self.held.values().find(is_rival).map_or(Ok(()), |other| {
            let ((stream, name, _), left) = (&lease.key, other.end.saturating_sub(now));
            Err(format!(
                "stream {stream}: consumer {name} gives a worker {}, while one has {left:?} left for {} of that key",
                lease.seq, other.seq
            ))
        });
        self.held.insert((worker, delivery), lease);
        result
    }

    pub(crate) fn end(&mut self, worker: u64, delivery: u64) -> Option<Lease> {
        self.held.remove(&(worker, delivery))
    }

    pub(crate) fn end_all(&mut self, worker: u64) {
        self.held.retain(|(holder, _), _| *holder != worker);
    }

    /// Extends the running leases of `worker` behind `delivery`.
    pub(crate) fn renew(&mut self, worker: u64, delivery: u64, now: Duration, end: Duration) {
        let later = self.held.range_mut((worker, delivery)..=(worker, u64::MAX));
        for (_, lease) in later.filter(|(_, lease)| now < lease.end) {
            lease.end = end;
        }
    }
}
