//! Keeps a replaced leader from answering STREAM.MSG.GET with old data. A leader that was suspended or cut off learns late of
//! its successor, so it answers only while its member has a lease.

use std::sync::Arc;
use std::time::Duration;

use super::{Log, StreamTask};
use crate::clock;
use crate::jetstream::inbox::Call;

/// Most reads that wait for a lease. Clients repeat further ones.
const READS_MAX: usize = 10_000;
/// Longest wait for a lease, nanoseconds: clients have given up by then.
const WAIT_NS: u64 = 5_000_000_000;
/// Delay between two attempts to renew a lease.
const AGAIN: Duration = Duration::from_millis(10);

/// Reads that wait for a lease, oldest first. An attempt to renew it is under way while there are any.
#[derive(Default)]
pub(super) struct Unleased {
    reads: Vec<Call>,
    until_ns: u64,
}

impl StreamTask {
    /// Runs `read` once this server is sure to lead the stream, or never: the client then asks the next leader.
    pub(in crate::jetstream) fn read_as_leader(&mut self, read: impl FnOnce(&mut Self) + Send + 'static) {
        if self.unleased.reads.is_empty() {
            if self.has_lease() {
                return self.read(read);
            }
            self.unleased.until_ns = clock::mono() + WAIT_NS;
            self.renew_lease(Duration::ZERO);
        }
        if self.unleased.reads.len() < READS_MAX {
            self.unleased.reads.push(Box::new(read));
        }
    }

    fn has_lease(&self) -> bool {
        match &self.log {
            Log::Solo(_) => true,
            Log::Member(part) => part
                .replica
                .leads()
                .is_some_and(|term| part.member.has_lease(term)),
        }
    }

    fn renew_lease(&self, delay: Duration) {
        let Log::Member(part) = &self.log else { return };
        let (member, stream) = (Arc::clone(&part.member), Arc::clone(&self.stream));
        tokio::spawn(async move {
            if !delay.is_zero() {
                clock::pause(delay).await;
            }
            member.renew_lease().await;
            stream.call(Self::after_renewal);
        });
    }

    fn after_renewal(&mut self) {
        if self.has_lease() {
            for read in std::mem::take(&mut self.unleased.reads) {
                self.read(read);
            }
        } else if self.follows || clock::mono() > self.unleased.until_ns {
            self.unleased = Unleased::default();
        } else {
            self.renew_lease(AGAIN);
        }
    }
}
