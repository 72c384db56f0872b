//! Leader leases, which keep a deposed leader from answering STREAM.MSG.GET with stale data. A paused or partitioned
//! leader learns of its successor late, so it answers a read only if it held a lease at some time since the read
//! arrived.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use natterjack_net::clock;

use crate::stream::inbox::Call;
use crate::stream::task::{Log, StreamTask};

/// Maximum number of reads that wait for a lease. Further ones are dropped, and clients retry them.
const READS_MAX: usize = 10_000;
/// How long a read waits for a lease. Its client has timed out by then.
const LEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between two attempts to renew a lease.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// Reads that wait for a lease, with their arrival times, oldest first. A renewal is in progress whenever this is not
/// empty.
#[derive(Default)]
pub(crate) struct LeaseWaiters {
    reads: VecDeque<(Instant, Call)>,
}

impl StreamTask {
    /// Runs `read` once a lease confirms that this server leads the stream. Otherwise drops it, and the client retries
    /// with the next leader.
    pub(crate) fn read_as_leader(&mut self, read: impl FnOnce(&mut Self) + Send + 'static) {
        if self.lease_waiters.reads.is_empty() {
            if self.had_lease(Duration::ZERO) {
                return self.read(read);
            }
            self.renew_lease(Duration::ZERO);
        }
        if self.lease_waiters.reads.len() < READS_MAX {
            self.lease_waiters
                .reads
                .push_back((Instant::now(), Box::new(read)));
        }
    }

    fn had_lease(&self, ago: Duration) -> bool {
        match &self.log {
            Log::Solo(_) => true,
            Log::Member(replication) => replication
                .driver
                .replica
                .leads()
                .is_some_and(|term| replication.driver.member().had_lease(term, ago)),
        }
    }

    fn renew_lease(&self, delay: Duration) {
        let Log::Member(replication) = &self.log else {
            return;
        };
        let (member, stream) = (Arc::clone(replication.driver.member()), Arc::clone(&self.stream));
        tokio::spawn(async move {
            if !delay.is_zero() {
                clock::pause(delay).await;
            }
            member.renew_lease().await;
            stream.submit(Self::after_renewal);
        });
    }

    fn after_renewal(&mut self) {
        let mut reads = std::mem::take(&mut self.lease_waiters.reads);
        while let Some((_, read)) = reads.pop_front_if(|(at, _)| self.had_lease(at.elapsed())) {
            self.read(read);
        }
        reads.retain(|(at, _)| at.elapsed() < LEASE_TIMEOUT);
        if !self.is_follower && !reads.is_empty() {
            self.lease_waiters.reads = reads;
            self.renew_lease(RETRY_DELAY);
        }
    }
}
