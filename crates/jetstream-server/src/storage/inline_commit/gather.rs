//! Decides when an inline group commit (a round) starts. Synchronous publishers send their next messages one after
//! another, so committing the first at once would cost the rest further syncs. The worker therefore keeps polling its
//! sockets while entries arrive, but only if a recent round had more than one message. Otherwise it polls only now and
//! then, to detect further publishers.

/// Number of polls without a new entry after which a round starts. A message takes two to get from its socket to the
/// journal, since a busy stream yields too.
const QUIET_POLLS: u32 = 4;
/// Longest time from the journal's offer to the start of the round, including the wait for a busy worker.
const GATHER_NS_MAX: u64 = 1_000_000;
/// Number of messages and commands at which a round starts at once. More would save little, and stall async publishers.
const WAITERS_MAX: u64 = 64;
/// Number of rounds after a shared one that wait for more entries, and the interval at which later rounds poll once. A
/// message reaches the journal before the next socket is read, so publishers to different streams would otherwise look
/// like one.
const SHARED_ROUNDS: u64 = 16;

/// The round that is being gathered.
#[derive(Debug)]
pub(super) struct OpenRound {
    offered_ns: u64,
    waiters: u64,
    /// Number of polls since the last new entry.
    quiet_polls: u32,
}

impl OpenRound {
    pub(super) const fn new(offered_ns: u64) -> Self {
        Self {
            offered_ns,
            waiters: 0,
            quiet_polls: 0,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Gatherer {
    /// Number of synced rounds since the last one with several messages.
    lone_rounds: u64,
    /// Whether the last round started because of a limit.
    was_cut_short: bool,
}

impl Gatherer {
    /// Whether to keep waiting for entries. `waiters` is the number of queued messages and commands that need a sync.
    pub(super) fn should_wait(&mut self, round: &mut OpenRound, now_ns: u64, waiters: u64) -> bool {
        round.quiet_polls = if waiters > round.waiters {
            0
        } else {
            round.quiet_polls + 1
        };
        round.waiters = waiters;
        self.was_cut_short = now_ns >= round.offered_ns + GATHER_NS_MAX || waiters >= WAITERS_MAX;
        let polls = if self.lone_rounds < SHARED_ROUNDS {
            QUIET_POLLS
        } else {
            self.lone_rounds.is_multiple_of(SHARED_ROUNDS).into()
        };
        if waiters > 0 && !self.was_cut_short && round.quiet_polls < polls {
            return true;
        }
        self.lone_rounds = if waiters > 1 {
            0
        } else {
            self.lone_rounds + waiters
        };
        false
    }

    /// Whether there are several publishers, and the worker ran out of work before the last round.
    pub(super) const fn keeps_up(&self) -> bool {
        self.lone_rounds < SHARED_ROUNDS && !self.was_cut_short
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUICK_POLL_NS: u64 = 5_000;

    /// Gathers a round whose waiters grow by one with each poll, from `first` to `last`. Returns the waiters at its start,
    /// and the number of polls.
    fn round(gatherer: &mut Gatherer, first: u64, last: u64, poll_ns: u64) -> (u64, u64) {
        let mut round = OpenRound::new(0);
        let mut polls = (0..1000).map(|polls| ((first + polls).min(last), polls));
        polls
            .find(|(waiters, polls)| !gatherer.should_wait(&mut round, polls * poll_ns, *waiters))
            .unwrap()
    }

    fn after_lone_rounds() -> Gatherer {
        let mut gatherer = Gatherer::default();
        for _ in 0..=SHARED_ROUNDS {
            round(&mut gatherer, 1, 1, QUICK_POLL_NS);
        }
        gatherer
    }

    #[test]
    fn returning_publishers_share_a_round() {
        let mut gatherer = Gatherer::default();
        assert_eq!(round(&mut gatherer, 1, 8, QUICK_POLL_NS), (8, 11));
        assert!(gatherer.keeps_up());
    }

    #[test]
    fn a_lone_publisher_soon_stops_waiting() {
        assert_eq!(round(&mut after_lone_rounds(), 1, 1, QUICK_POLL_NS), (1, 0));
    }

    #[test]
    fn publishers_whose_rounds_start_with_one_message_are_found() {
        let mut gatherer = after_lone_rounds();
        for _ in 0..SHARED_ROUNDS {
            round(&mut gatherer, 1, 24, QUICK_POLL_NS);
        }
        assert_eq!(round(&mut gatherer, 1, 24, QUICK_POLL_NS), (24, 27));
    }

    #[test]
    fn rounds_without_waiters_or_with_a_full_window_start_at_once() {
        for waiters in [0, 256] {
            assert_eq!(
                round(&mut Gatherer::default(), waiters, waiters, QUICK_POLL_NS).1,
                0
            );
        }
    }

    #[test]
    fn a_busy_worker_cuts_its_round_short_and_does_not_keep_up() {
        let mut gatherer = Gatherer::default();
        assert_eq!(round(&mut gatherer, 2, 2, GATHER_NS_MAX), (2, 1));
        assert!(!gatherer.keeps_up());
    }
}
