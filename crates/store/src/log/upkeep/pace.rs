//! Limits the rate at which all streams of a store together [verify](super::verify) their segments.

use std::num::NonZeroU64;

use crate::log::is_far_ahead;

const SECOND_NS: i64 = 1_000_000_000;
/// While clients write, the rate is divided by this.
const BUSY_DIVISOR: i64 = 4;

/// Hands out turns in the order of the requests.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    /// Bytes per second; `None` is unlimited.
    pub(super) rate: Option<NonZeroU64>,
    /// Whether streams must be woken, because they were scheduled at the previous rate.
    pub(crate) has_void_turns: bool,
    /// When the last turn ends, wall clock nanoseconds.
    free_ns: i64,
    /// The time and the journal's position at the last request.
    last: Option<(i64, u64)>,
}

impl Pace {
    /// Sets the rate. A change cancels all reservations.
    pub(crate) fn set_rate(&mut self, rate: Option<NonZeroU64>) {
        if rate != self.rate {
            *self = Self {
                rate,
                has_void_turns: self.has_void_turns || self.last.is_some(),
                ..Self::default()
            };
        }
    }

    /// Returns the time from which `bytes` may be read. `lsn` is the journal's position, which shows whether clients write.
    pub(super) fn reserve(&mut self, bytes: u64, now_ns: i64, lsn: u64) -> i64 {
        let Some(rate) = self.rate else { return now_ns };
        let (last_ns, last_lsn) = self.last.replace((now_ns, lsn)).unwrap_or((now_ns, lsn));
        if is_far_ahead(last_ns, now_ns) {
            self.free_ns = now_ns;
        }
        // Streams start their turns a little late, so up to a second may be made up for.
        let start_ns = self.free_ns.max(now_ns.saturating_sub(SECOND_NS));
        let turn_ns =
            i64::try_from(bytes.saturating_mul(SECOND_NS.unsigned_abs()) / rate).unwrap_or(i64::MAX);
        self.free_ns =
            start_ns.saturating_add(turn_ns.saturating_mul(if lsn == last_lsn { 1 } else { BUSY_DIVISOR }));
        start_ns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds at which turns of 100 bytes start, at 10 bytes a second, for requests of a second and an LSN.
    fn starts<const N: usize>(requests: [(i64, u64); N]) -> [i64; N] {
        let mut pace = Pace {
            rate: NonZeroU64::new(10),
            ..Pace::default()
        };
        requests.map(|(second, lsn)| pace.reserve(100, second * SECOND_NS, lsn) / SECOND_NS)
    }

    #[test]
    fn turns_keep_the_rate_and_yield_to_writes() {
        assert_eq!(starts([(101, 1); 3]), [100, 110, 120]);
        assert_eq!(
            starts([(101, 1), (102, 2), (110, 3), (150, 3), (190, 3)]),
            [100, 110, 150, 190, 200]
        );
    }

    #[test]
    fn neither_a_pause_nor_a_clock_that_is_set_back_changes_the_rate() {
        assert_eq!(
            starts([(101, 1), (901, 1), (901, 1), (300, 1), (300, 1)]),
            [100, 900, 910, 300, 310]
        );
    }
}
