//! Leader leases, which keep a deposed leader from serving stale data to STREAM.MSG.GET or to a new ordered consumer. A
//! paused or partitioned leader learns of its successor late, so it answers a read only if it held a lease at some time
//! since the read arrived.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Read;
use crate::stream::requests::ReplicaRequest;
use crate::stream::task::Log;
use crate::stream::task::context::StreamContext;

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
    reads: VecDeque<(Instant, Read)>,
}

impl LeaseWaiters {
    /// Returns `read` if this server holds a lease. Otherwise queues it for the next renewal.
    pub(super) fn defer(&mut self, cx: &StreamContext, read: Read) -> Option<Read> {
        if self.reads.is_empty() {
            if had_lease(cx, Duration::ZERO) {
                return Some(read);
            }
            renew_lease(cx, Duration::ZERO);
        }
        if self.reads.len() < READS_MAX {
            self.reads.push_back((Instant::now(), read));
        }
        None
    }

    /// Removes the oldest read if this server has held a lease since it arrived.
    pub(super) fn pop_confirmed(&mut self, cx: &StreamContext) -> Option<Read> {
        let (_, read) = self.reads.pop_front_if(|(at, _)| had_lease(cx, at.elapsed()))?;
        Some(read)
    }

    /// Drops the reads that cannot be answered any more, and renews the lease for the others.
    pub(super) fn retry(&mut self, cx: &StreamContext) {
        self.reads
            .retain(|(at, _)| !cx.is_follower && at.elapsed() < LEASE_TIMEOUT);
        if self.reads.is_empty() {
            self.reads.shrink_to_fit();
        } else {
            renew_lease(cx, RETRY_DELAY);
        }
    }
}

fn had_lease(cx: &StreamContext, ago: Duration) -> bool {
    match &cx.log {
        Log::Solo(_) => true,
        Log::Member(replication) => replication
            .driver
            .replica
            .leads()
            .is_some_and(|term| replication.driver.member().had_lease(term, ago)),
    }
}

fn renew_lease(cx: &StreamContext, delay: Duration) {
    let Log::Member(replication) = &cx.log else {
        return;
    };
    let (member, stream) = (Arc::clone(replication.driver.member()), Arc::clone(&cx.stream));
    tokio::spawn(async move {
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        member.renew_lease().await;
        stream.send(ReplicaRequest::LeaseRenewed);
    });
}
