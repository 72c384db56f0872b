//! Write coalescing: when many tasks each queue a small message for one socket, one deferred write serves them all.

/// Flush requests that follow each other within this time form a burst.
const BURST_GAP_NS: u64 = 50_000;
/// A write is deferred after this many requests in a burst, or with this much credit.
const REQUESTS_MIN: u8 = 3;
/// Maximum credit. It bounds the number of writes that are still deferred after the load has dropped.
const CREDIT_MAX: u8 = 16;
/// Backlog that is written at once, since the system call is then a small part of the cost.
const BYTES_MAX: usize = 16 * 1024;
/// Timeout of a deferred write, whose thread may be busy or blocked. The next request then flushes by itself.
const DELAY_NS_MAX: u64 = 300_000;

/// When a requested flush happens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlushTiming {
    /// The caller must flush now.
    Now,
    /// The caller must flush after other ready tasks have run.
    Deferred,
    /// An earlier caller's deferred flush covers this one.
    Joined,
}

/// The recent flush requests of one socket.
#[derive(Debug, Default)]
pub(super) struct Coalescer {
    last_ns: u64,
    deferred_ns: Option<u64>,
    /// Number of requests in the current burst, after its first.
    burst: u8,
    /// A request that joins a deferred write adds one, and each such write subtracts one. Keeps writes deferred
    /// when a burst ends with a lone request.
    credit: u8,
}

impl Coalescer {
    pub(super) fn on_request(&mut self, now_ns: u64, pending_bytes: usize) -> FlushTiming {
        let is_burst = now_ns < self.last_ns + BURST_GAP_NS;
        self.burst = if is_burst { self.burst.saturating_add(1) } else { 0 };
        self.last_ns = now_ns;
        match self.deferred_ns {
            _ if pending_bytes >= BYTES_MAX => FlushTiming::Now,
            Some(since) if now_ns < since + DELAY_NS_MAX => {
                self.credit = (self.credit + 1).min(CREDIT_MAX);
                FlushTiming::Joined
            }
            None if self.burst >= REQUESTS_MIN || self.credit >= REQUESTS_MIN => {
                (self.deferred_ns, self.credit) = (Some(now_ns), self.credit.saturating_sub(1));
                FlushTiming::Deferred
            }
            _ => FlushTiming::Now,
        }
    }

    pub(super) const fn on_flush(&mut self) {
        self.deferred_ns = None;
    }
}

#[cfg(test)]
mod tests {
    use super::FlushTiming::{Deferred, Joined, Now};
    use super::*;

    /// Requests flushes of `bytes` at these times, in microseconds, and then runs any deferred one.
    fn run<const N: usize>(coalescer: &mut Coalescer, bytes: usize, times: [u64; N]) -> [FlushTiming; N] {
        let timings = times.map(|at| {
            let timing = coalescer.on_request(at * 1000, bytes);
            if timing == Now {
                coalescer.on_flush();
            }
            timing
        });
        coalescer.on_flush();
        timings
    }

    #[test]
    fn sparse_and_large_writes_are_not_deferred() {
        let coalescer = &mut Coalescer::default();
        assert_eq!(run(coalescer, 100, [100, 110, 120, 200, 300, 400]), [Now; 6]);
        assert_eq!(run(coalescer, BYTES_MAX, [500, 510, 520, 530, 540]), [Now; 5]);
    }

    #[test]
    fn writes_are_deferred_for_as_long_as_others_join_them() {
        let coalescer = &mut Coalescer::default();
        let timings = run(coalescer, 100, [100, 110, 120, 130, 140, 150, 160]);
        assert_eq!(timings, [Now, Now, Now, Deferred, Joined, Joined, Joined]);
        assert_eq!(run(coalescer, 100, [1000, 1010]), [Deferred, Joined]);
        assert_eq!(run(coalescer, 100, [2000]), [Deferred]);
        assert_eq!(run(coalescer, 100, [3000, 3010]), [Now, Now]);
    }

    #[test]
    fn a_large_burst_outweighs_a_limited_number_of_lone_requests() {
        let coalescer = &mut Coalescer::default();
        run(coalescer, 100, [100; 1000]);
        let is_deferred = |n: &u64| run(coalescer, 100, [n * 1000]) == [Deferred];
        assert_eq!((1..1000).take_while(is_deferred).count(), 14);
    }

    #[test]
    fn an_overdue_write_is_taken_over() {
        let timings = run(&mut Coalescer::default(), 100, [100, 110, 120, 130, 420, 430]);
        assert_eq!(timings[3..], [Deferred, Joined, Now]);
    }
}
