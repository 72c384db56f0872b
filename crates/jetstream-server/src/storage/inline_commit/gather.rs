//! Decides when an inline group commit (a round) starts. Synchronous publishers send their next messages one after
//! another, so committing the first at once would cost the rest further syncs. The worker therefore keeps polling its
//! sockets while entries arrive, but only if a recent round had more than one message.

/// Number of polls without a new entry after which a round starts. A message takes two to get from its socket to the
/// journal, since a busy stream yields too.
const QUIET_POLLS: u32 = 4;
/// Longest time that a round waits for more entries.
const GATHER_NS_MAX: u64 = 1_000_000;
/// Number of messages and commands at which a round starts at once. More would save little, and stall async publishers.
const WAITERS_MAX: u64 = 48;
/// Number of rounds that wait for more entries after a round with several messages.
const SHARED_ROUNDS: u32 = 8;
/// Overload score from which the load is heavy. A round that hits its time or size limit adds one, and other synced rounds
/// subtract one: a worker that runs out of work before most rounds is not the bottleneck.
const OVERLOAD_MIN: u32 = 12;
/// Maximum score, and so about the number of rounds that it takes to recover.
const OVERLOAD_MAX: u32 = 64;

/// The load that the recent rounds have shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Load {
    /// One publisher at a time.
    Single,
    /// Several publishers, and the worker runs out of work before most rounds.
    Light,
    /// More than one worker should handle.
    Heavy,
}

/// The round that is being gathered.
#[derive(Debug, Clone, Copy)]
struct OpenRound {
    deadline_ns: u64,
    waiters: u64,
    /// Number of polls since the last new entry.
    quiet_polls: u32,
}

#[derive(Debug, Default)]
pub(super) struct Gatherer {
    open: Option<OpenRound>,
    /// Number of rounds in which several publishers are still expected.
    shared_rounds: u32,
    overload: u32,
}

impl Gatherer {
    /// Returns `None` to keep waiting for entries, or the current [`Load`] to commit now. `waiters` is the number of
    /// queued messages and commands that need a sync.
    pub(super) fn poll(&mut self, now_ns: u64, waiters: u64) -> Option<Load> {
        let mut round = self.open.take().unwrap_or(OpenRound {
            deadline_ns: now_ns + GATHER_NS_MAX,
            waiters: 0,
            quiet_polls: 0,
        });
        round.quiet_polls = if waiters > round.waiters {
            0
        } else {
            round.quiet_polls + 1
        };
        round.waiters = waiters;
        if now_ns >= round.deadline_ns || waiters >= WAITERS_MAX {
            self.overload = (self.overload + 1).min(OVERLOAD_MAX);
        } else if waiters == 0 {
            // A round without a sync says nothing about the publishers.
            return Some(self.load());
        } else if self.shared_rounds == 0 || round.quiet_polls >= QUIET_POLLS {
            self.overload = self.overload.saturating_sub(1);
        } else {
            self.open = Some(round);
            return None;
        }
        self.shared_rounds = if waiters > 1 {
            SHARED_ROUNDS
        } else {
            self.shared_rounds.saturating_sub(1)
        };
        Some(self.load())
    }

    const fn load(&self) -> Load {
        match (self.overload, self.shared_rounds) {
            (OVERLOAD_MIN.., _) => Load::Heavy,
            (_, 0) => Load::Single,
            _ => Load::Light,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUICK_POLL_NS: u64 = 5_000;

    /// Gathers a round whose waiters grow by one with each poll, from `first` to `last`. Returns the waiters at its start,
    /// the number of polls, and the load.
    fn round(gatherer: &mut Gatherer, first: u64, last: u64, poll_ns: u64) -> (u64, u64, Load) {
        let poll = |polls: u64| {
            let waiters = (first + polls).min(last);
            Some((waiters, polls, gatherer.poll(polls * poll_ns, waiters)?))
        };
        (0..1000).find_map(poll).unwrap()
    }

    fn after_shared_round() -> Gatherer {
        let mut gatherer = Gatherer::default();
        assert_eq!(gatherer.poll(0, 2), Some(Load::Light));
        gatherer
    }

    #[test]
    fn returning_publishers_share_a_round() {
        assert_eq!(
            round(&mut after_shared_round(), 1, 8, QUICK_POLL_NS),
            (8, 11, Load::Light)
        );
    }

    #[test]
    fn a_lone_publisher_soon_stops_waiting() {
        let mut gatherer = after_shared_round();
        for _ in 0..SHARED_ROUNDS {
            round(&mut gatherer, 1, 1, QUICK_POLL_NS);
        }
        assert_eq!(gatherer.poll(0, 1), Some(Load::Single));
    }

    #[test]
    fn rounds_without_waiters_or_with_a_full_window_start_at_once() {
        assert!(after_shared_round().poll(0, 0).is_some());
        assert!(after_shared_round().poll(0, 256).is_some());
    }

    #[test]
    fn bursts_between_short_rounds_are_a_light_load() {
        let mut gatherer = after_shared_round();
        for waiters in [56, 8].repeat(100) {
            assert_eq!(round(&mut gatherer, 1, waiters, QUICK_POLL_NS).2, Load::Light);
        }
    }

    #[test]
    fn a_busy_worker_cuts_rounds_short_and_reports_a_heavy_load_until_it_recovers() {
        let mut gatherer = after_shared_round();
        for _ in 1..OVERLOAD_MIN {
            assert_eq!(round(&mut gatherer, 2, 2, GATHER_NS_MAX), (2, 1, Load::Light));
        }
        assert_eq!(round(&mut gatherer, 2, 2, GATHER_NS_MAX), (2, 1, Load::Heavy));
        for _ in 0..1000 {
            round(&mut gatherer, 64, 64, QUICK_POLL_NS);
        }
        let is_heavy = |_: &u32| round(&mut gatherer, 1, 8, QUICK_POLL_NS).2 == Load::Heavy;
        assert!((50..60).contains(&(0..1000).take_while(is_heavy).count()));
    }
}
