//! Storage limits shared by several streams of an account or server. Each stream counts its size with messages in
//! flight, and all see the sum.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use natterjack_jsapi::ApiError;

/// A limit and its usage.
#[derive(Debug)]
pub struct Usage {
    used: AtomicU64,
    /// [`u64::MAX`] is no limit.
    max: AtomicU64,
    error: ApiError,
    /// Whether the first message over the limit is still accepted.
    allows_overrun: bool,
}

impl Usage {
    /// A limit of `max` bytes, or none; `error` is for publishers above it.
    #[must_use]
    pub fn new(max: Option<u64>, error: ApiError) -> Self {
        Self {
            used: AtomicU64::new(0),
            max: AtomicU64::new(bound(max)),
            error,
            allows_overrun: false,
        }
    }

    /// Accepts the first message over the limit, as nats-server does for the sum of all accounts.
    #[must_use]
    pub const fn allow_one_overrun(mut self) -> Self {
        self.allows_overrun = true;
        self
    }

    /// Changes the limit. Existing data stays, even above it.
    pub fn limit(&self, max: Option<u64>) {
        self.max.store(bound(max), Ordering::Relaxed);
    }

    /// The limit; [`u64::MAX`] for none.
    #[must_use]
    pub fn max(&self) -> u64 {
        self.max.load(Ordering::Relaxed)
    }

    /// Bytes in use.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }
}

fn bound(max: Option<u64>) -> u64 {
    max.unwrap_or(u64::MAX)
}

/// Usage of one stream under its limits, which is freed when this is dropped.
#[derive(Debug, Default)]
pub struct Charge {
    limits: Vec<Arc<Usage>>,
    /// Replicas beyond the first, each of which counts against the last limit too.
    extra_replicas: u64,
    charged: u64,
}

impl Charge {
    /// Starts without usage under `limits`, which are checked in order.
    #[must_use]
    pub const fn new(limits: Vec<Arc<Usage>>) -> Self {
        Self {
            limits,
            extra_replicas: 0,
            charged: 0,
        }
    }

    /// Counts each byte `replicas` times against the last limit, which is the account's for all servers together.
    #[must_use]
    pub fn replicated(mut self, replicas: u64) -> Self {
        self.set(0);
        self.extra_replicas = replicas.saturating_sub(1);
        self
    }

    /// Iterates over the limits, each with `bytes` scaled by the replicas that count against it.
    fn weighted(&self, bytes: u64) -> impl Iterator<Item = (&Usage, u64)> {
        let weight = |at: usize| {
            if at.saturating_add(1) == self.limits.len() {
                self.extra_replicas.saturating_add(1)
            } else {
                1
            }
        };
        let limits = self.limits.iter().enumerate();
        limits.map(move |(at, limit)| (&**limit, bytes.saturating_mul(weight(at))))
    }

    /// Checks whether `more` bytes are allowed.
    ///
    /// # Errors
    /// The error of the first limit that would be exceeded.
    pub fn check(&self, more: u64) -> Result<(), ApiError> {
        self.check_with_reserve(more, 0)
    }

    /// The same with each limit raised by `reserve` bytes.
    pub(crate) fn check_with_reserve(&self, more: u64, reserve: u64) -> Result<(), ApiError> {
        for (limit, more) in self.weighted(more) {
            let more = if limit.allows_overrun { 0 } else { more };
            if limit.used().saturating_add(more) > limit.max().saturating_add(reserve) {
                return Err(limit.error.clone());
            }
        }
        Ok(())
    }

    /// Bytes that can be added without exceeding any limit.
    #[must_use]
    pub fn room(&self) -> u64 {
        self.smallest(|limit| limit.max().saturating_sub(limit.used()))
    }

    /// The same if nothing were in use.
    #[must_use]
    pub fn capacity(&self) -> u64 {
        self.smallest(Usage::max)
    }

    /// The smallest of `bytes` over the limits, for one replica.
    fn smallest(&self, bytes: impl Fn(&Usage) -> u64) -> u64 {
        let each = self
            .weighted(1)
            .filter_map(|(limit, replicas)| bytes(limit).checked_div(replicas));
        each.min().unwrap_or(u64::MAX)
    }

    /// Adds `more` bytes.
    pub fn add(&mut self, more: u64) {
        for (limit, more) in self.weighted(more) {
            limit.used.fetch_add(more, Ordering::Relaxed);
        }
        self.charged = self.charged.saturating_add(more);
    }

    /// Sets the usage to `bytes`.
    pub fn set(&mut self, bytes: u64) {
        for (limit, change) in self.weighted(bytes.abs_diff(self.charged)) {
            if bytes >= self.charged {
                limit.used.fetch_add(change, Ordering::Relaxed);
            } else {
                limit.used.fetch_sub(change, Ordering::Relaxed);
            }
        }
        self.charged = bytes;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use natterjack_jsapi::errors;

    use super::*;

    #[test]
    fn streams_share_the_limit() {
        let account = Arc::new(Usage::new(Some(100), errors::ACCOUNT_RESOURCES_EXCEEDED));
        let server = Arc::new(Usage::new(Some(150), errors::INSUFFICIENT_RESOURCES));
        let mut one = Charge::new(vec![Arc::clone(&account), Arc::clone(&server)]);
        let mut other = Charge::new(vec![Arc::clone(&server)]);
        one.set(60);
        assert_eq!(one.check(40), Ok(()));
        assert_eq!(one.check(41), Err(errors::ACCOUNT_RESOURCES_EXCEEDED));
        other.set(80);
        assert_eq!(one.check(11), Err(errors::INSUFFICIENT_RESOURCES));
        drop(other);
        one.set(10);
        assert_eq!((account.used(), server.used()), (10, 10));
    }

    #[test]
    fn replicas_count_for_the_account_and_not_for_the_server() {
        let server = Arc::new(Usage::new(Some(150), errors::INSUFFICIENT_RESOURCES));
        let account = Arc::new(Usage::new(Some(100), errors::ACCOUNT_RESOURCES_EXCEEDED));
        let mut stream = Charge::new(vec![Arc::clone(&server), Arc::clone(&account)]).replicated(3);
        stream.add(25);
        stream.set(20);
        assert_eq!((server.used(), account.used()), (20, 60));
        assert_eq!((stream.room(), stream.capacity()), (13, 33));
        assert_eq!(stream.check(13), Ok(()));
        assert_eq!(stream.check(14), Err(errors::ACCOUNT_RESOURCES_EXCEEDED));
        drop(stream);
        assert_eq!((server.used(), account.used()), (0, 0));
    }

    #[test]
    fn a_changed_limit_counts_for_present_use() {
        let account = Arc::new(Usage::new(Some(100), errors::ACCOUNT_RESOURCES_EXCEEDED));
        let mut one = Charge::new(vec![Arc::clone(&account)]);
        one.set(60);
        account.limit(Some(50));
        assert_eq!(one.check(0), Err(errors::ACCOUNT_RESOURCES_EXCEEDED));
        one.set(40);
        assert_eq!(one.check(10), Ok(()));
        account.limit(None);
        assert_eq!(one.check(1 << 40), Ok(()));
    }
}
