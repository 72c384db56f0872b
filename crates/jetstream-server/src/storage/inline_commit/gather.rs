//! Decides when an inline group commit (a round) starts. Synchronous publishers send their next messages one after
//! another, so committing the first at once would cost the rest further syncs. The worker therefore keeps polling its
//! sockets while entries arrive, but only if a recent round had more than one message. Otherwise it polls only now and
//! then, to detect further publishers.

use super::expected::Expected;

/// Number of polls without a new entry after which a round starts. A message takes two to get from its socket to the
/// journal, since a busy stream yields too.
const QUIET_POLLS: u32 = 4;
/// Longest time from the journal's offer to the start of the round, including the wait for a busy worker.
const GATHER_NS_MAX: u64 = 1_000_000;
/// Number of messages and commands at which a round starts at once. More would save little, and stall async publishers.
const WAITERS_MAX: u64 = 48;
/// With this many workers or fewer, both limits double. The journal's thread would compete with them for a CPU.
const FEW_WORKERS: usize = 2;
/// One in this many rounds of a lone publisher polls once. A message reaches the journal before the next socket is read,
/// so publishers to different streams would otherwise look like one.
const PROBE_INTERVAL: u64 = 16;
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
#[derive(Debug)]
pub(super) struct OpenRound {
    offered_ns: u64,
    waiters: u64,
    /// When the last new entry was seen, and the number of polls since.
    grown_ns: u64,
    quiet_polls: u32,
}

impl OpenRound {
    pub(super) const fn new(offered_ns: u64) -> Self {
        Self {
            offered_ns,
            waiters: 0,
            grown_ns: offered_ns,
            quiet_polls: 0,
        }
    }
}

#[derive(Debug)]
pub(super) struct Gatherer {
    /// Multiplies [`GATHER_NS_MAX`] and [`WAITERS_MAX`].
    limit_factor: u64,
    rounds: u64,
    /// Number of rounds in which several publishers are still expected.
    shared_rounds: u32,
    expected: Expected,
    overload: u32,
}

impl Gatherer {
    pub(super) fn new(workers: usize) -> Self {
        Self {
            limit_factor: if workers <= FEW_WORKERS { 2 } else { 1 },
            rounds: 0,
            shared_rounds: 0,
            expected: Expected::default(),
            overload: 0,
        }
    }

    /// Returns `None` to keep waiting for entries, or the current [`Load`] to commit now. `waiters` is the number of
    /// queued messages and commands that need a sync.
    pub(super) fn poll(&mut self, round: &mut OpenRound, now_ns: u64, waiters: u64) -> Option<Load> {
        if waiters > round.waiters {
            (round.grown_ns, round.quiet_polls) = (now_ns, 0);
        } else {
            round.quiet_polls += 1;
        }
        round.waiters = waiters;
        let is_late = now_ns >= round.offered_ns + GATHER_NS_MAX * self.limit_factor;
        if is_late || waiters >= WAITERS_MAX * self.limit_factor {
            self.overload = (self.overload + 1).min(OVERLOAD_MAX);
        } else if waiters == 0 {
            // A round without a sync says nothing about the publishers.
            return Some(self.load());
        } else if self.should_wait(round, now_ns) {
            return None;
        } else {
            self.overload = self.overload.saturating_sub(1);
        }
        self.rounds += 1;
        self.expected.on_round(waiters);
        self.shared_rounds = if waiters > 1 {
            SHARED_ROUNDS
        } else {
            self.shared_rounds.saturating_sub(1)
        };
        Some(self.load())
    }

    fn should_wait(&self, round: &OpenRound, now_ns: u64) -> bool {
        if self.shared_rounds == 0 {
            return self.rounds.is_multiple_of(PROBE_INTERVAL) && round.quiet_polls == 0;
        }
        round.quiet_polls < QUIET_POLLS
            || self
                .expected
                .should_wait(round.waiters, now_ns.saturating_sub(round.grown_ns))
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
        let mut round = OpenRound::new(0);
        let poll = |polls: u64| {
            let waiters = (first + polls).min(last);
            Some((
                waiters,
                polls,
                gatherer.poll(&mut round, polls * poll_ns, waiters)?,
            ))
        };
        (0..1000).find_map(poll).unwrap()
    }

    fn after_shared_round() -> Gatherer {
        let mut gatherer = Gatherer::new(4);
        assert_eq!(round(&mut gatherer, 2, 2, QUICK_POLL_NS).2, Load::Light);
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
        assert_eq!(round(&mut gatherer, 1, 1, QUICK_POLL_NS), (1, 0, Load::Single));
    }

    #[test]
    fn publishers_whose_rounds_start_with_one_message_are_found() {
        let mut gatherer = Gatherer::new(4);
        round(&mut gatherer, 1, 1, QUICK_POLL_NS);
        for _ in 0..PROBE_INTERVAL {
            round(&mut gatherer, 1, 24, QUICK_POLL_NS);
        }
        assert_eq!(round(&mut gatherer, 1, 24, QUICK_POLL_NS), (24, 27, Load::Light));
    }

    #[test]
    fn a_round_waits_longer_for_a_missing_publisher() {
        let mut gatherer = after_shared_round();
        round(&mut gatherer, 1, 8, QUICK_POLL_NS);
        let (_, polls, _) = round(&mut gatherer, 7, 7, QUICK_POLL_NS);
        assert!(polls > 2 * u64::from(QUIET_POLLS));
    }

    #[test]
    fn few_workers_gather_larger_rounds() {
        let limit = |workers| round(&mut Gatherer::new(workers), 1, 256, QUICK_POLL_NS).0;
        assert_eq!([2, 3].map(limit), [2 * WAITERS_MAX, WAITERS_MAX]);
    }

    #[test]
    fn offers_that_the_journal_thread_takes_back_end_a_light_load() {
        let mut gatherer = after_shared_round();
        let mut late = || gatherer.poll(&mut OpenRound::new(0), GATHER_NS_MAX, 0);
        assert!((0..OVERLOAD_MIN).any(|_| late() != Some(Load::Light)));
    }

    #[test]
    fn rounds_without_waiters_or_with_a_full_window_start_at_once() {
        for waiters in [0, 256] {
            assert_eq!(
                round(&mut after_shared_round(), waiters, waiters, QUICK_POLL_NS).1,
                0
            );
        }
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
