//! Round spacing: a minimum interval between group commits (rounds) while many streams write under CPU contention.
//!
//! A fast disk would sync every few entries, and each sync costs several context switches. Under contention, fewer and
//! larger commits raise throughput. Contention is measured as the journal thread's run queue delay. Spacing is
//! suspended if throughput drops.

use std::time::{Duration, Instant};

use super::rate_floor::RateFloor;
use crate::ids::GroupId;

/// Time over which the load is measured.
const WINDOW: Duration = Duration::from_millis(50);
/// Run queue delay per round that indicates CPU contention.
const CPU_WAIT_MIN: Duration = Duration::from_micros(100);
/// The interval between rounds, as a multiple of the run queue delay per round.
const CPU_WAIT_FACTOR: u32 = 12;
/// Minimum number of rounds for each entry of the busiest group, whose publisher may wait for every one.
const ROUNDS_PER_ENTRY_MIN: u32 = 2;
/// Minimum number of entries in an average round. Fewer may be all that waiting publishers can send.
const ENTRIES_PER_ROUND_MIN: u32 = 4;
/// A shorter interval saves less than its timer costs.
const INTERVAL_MIN: Duration = Duration::from_millis(1);
const INTERVAL_MAX: Duration = Duration::from_millis(3);
/// Share of the unspaced rate that spacing must keep. The rate of one window is only a rough estimate.
const RATE_SHARE_MIN: f64 = 0.85;
/// How far the entries may fall behind that share, as they do in a stall.
const LAG_MAX: Duration = Duration::from_millis(15);
/// Time until the unspaced rate is measured again, and the length of a suspension.
const PERIOD: Duration = Duration::from_secs(2);
/// Number of entry counters. Groups that share one seem busier, which only shortens the interval.
const COUNTERS: usize = 256;

/// The synced rounds of one [`WINDOW`].
#[derive(Debug)]
struct Window {
    since: Instant,
    rounds: u32,
    entries_by_group: [u32; COUNTERS],
}

impl Window {
    const fn new(since: Instant) -> Self {
        Self {
            since,
            rounds: 0,
            entries_by_group: [0; COUNTERS],
        }
    }

    fn entries(&self) -> u32 {
        self.entries_by_group.iter().sum()
    }

    /// The longest interval that this load tolerates; `None` if spacing cannot help it.
    fn interval_max(&self, now: Instant) -> Option<Duration> {
        let busiest = *self.entries_by_group.iter().max()?;
        let limit = (now - self.since).checked_div(busiest * ROUNDS_PER_ENTRY_MIN)?;
        let is_concurrent = self.entries() >= self.rounds * ENTRIES_PER_ROUND_MIN;
        (is_concurrent && limit >= INTERVAL_MIN).then(|| limit.min(INTERVAL_MAX))
    }
}

/// Consecutive windows with spacing.
#[derive(Debug)]
struct Active {
    since: Instant,
    interval: Duration,
    /// Counts entries.
    floor: RateFloor,
}

/// Decides how far apart rounds start.
#[derive(Debug, Default)]
pub(crate) struct Spacing {
    window: Option<Window>,
    /// Cumulative run queue delay at the start of the window. Sampled only while the load qualifies for spacing.
    cpu_wait: Option<Duration>,
    active: Option<Active>,
    suspended_until: Option<Instant>,
    next_round: Option<Instant>,
}

impl Spacing {
    /// Records a synced round that `began` with one entry for each of `groups`.
    pub(crate) fn on_sync(&mut self, began: Instant, groups: impl Iterator<Item = GroupId>) {
        // After a pause, or inline commits only, the measurements no longer apply.
        if self
            .window
            .take_if(|window| began > window.since + 2 * WINDOW)
            .is_some()
        {
            (self.cpu_wait, self.active) = (None, None);
        }
        let window = self.window.get_or_insert_with(|| Window::new(began));
        window.rounds += 1;
        for group in groups {
            window.entries_by_group[group.0 as usize % COUNTERS] += 1;
        }
        self.next_round = self.active.as_ref().map(|active| began + active.interval);
    }

    /// Sets the interval if a window has ended. `cpu_wait` returns the journal thread's total wait for a CPU.
    pub(crate) fn adjust(&mut self, now: Instant, cpu_wait: impl FnOnce() -> Option<Duration>) {
        let Some(window) = self.window.take_if(|window| now >= window.since + WINDOW) else {
            return;
        };
        self.window = Some(Window::new(now));
        let wanted = self.wanted_interval(&window, now, cpu_wait);
        let Some(mut active) = self.active.take() else {
            let rate = f64::from(window.entries()) / (now - window.since).as_secs_f64();
            self.active = wanted.map(|interval| Active {
                since: now,
                interval,
                floor: RateFloor::new(now, RATE_SHARE_MIN * rate, LAG_MAX),
            });
            return;
        };
        active.floor.add(window.entries());
        if active.floor.is_missed(now) {
            self.suspended_until = Some(now + PERIOD);
        } else if now < active.since + PERIOD {
            self.active = wanted.map(|interval| Active { interval, ..active });
        }
    }

    fn wanted_interval(
        &mut self,
        window: &Window,
        now: Instant,
        cpu_wait: impl FnOnce() -> Option<Duration>,
    ) -> Option<Duration> {
        let before = self.cpu_wait.take();
        if self.suspended_until.is_some_and(|until| now < until) {
            return None;
        }
        let limit = window.interval_max(now)?;
        self.cpu_wait = cpu_wait();
        let per_round = self.cpu_wait?.saturating_sub(before?) / window.rounds;
        (per_round >= CPU_WAIT_MIN).then(|| limit.min(per_round * CPU_WAIT_FACTOR))
    }

    /// The earliest start of the next round, if the last one was spaced.
    pub(crate) const fn next_round(&self) -> Option<Instant> {
        self.next_round
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::commit::pacing::wait_until;

    const ROUND: Duration = Duration::from_millis(1);
    const RUN: Duration = Duration::from_secs(20);
    const UNSPACED_ROUNDS: u32 = 20_000;
    const SCARCE: Option<Duration> = Some(Duration::from_micros(400));

    /// Commits for [`RUN`], and returns the number of rounds. Each waits `cpu_wait` for a CPU. `groups` gets the time
    /// and the number of committed entries, and returns the groups of a round's entries.
    fn rounds(cpu_wait: Option<Duration>, groups: impl Fn(Duration, u32) -> Vec<u32>) -> u32 {
        let (start, mut spacing) = (Instant::now(), Spacing::default());
        let (mut now, mut rounds, mut entries) = (start, 0, 0);
        while now < start + RUN {
            now = wait_until(spacing.next_round(), now, 1).unwrap_or(now);
            let round = groups(now - start, entries);
            (rounds, entries) = (rounds + 1, entries + u32::try_from(round.len()).unwrap());
            spacing.on_sync(now, round.into_iter().map(GroupId));
            now += ROUND;
            spacing.adjust(now, || cpu_wait.map(|wait| wait * rounds));
        }
        rounds
    }

    /// 5,000 entries a second to 64 groups, whenever they commit.
    fn steady(time: Duration, committed: u32) -> Vec<u32> {
        let due = u32::try_from(time.as_micros() / 200).unwrap();
        (committed..due).map(|n| n % 64).collect()
    }

    #[test]
    fn many_groups_share_rounds_while_cpus_are_scarce() {
        let rounds = rounds(SCARCE, steady);
        assert!(
            (UNSPACED_ROUNDS / 3..UNSPACED_ROUNDS * 2 / 5).contains(&rounds),
            "{rounds}"
        );
    }

    #[test]
    fn no_round_waits_unless_cpus_are_known_to_be_scarce() {
        for cpu_wait in [None, Some(Duration::from_micros(60))] {
            assert_eq!(rounds(cpu_wait, steady), UNSPACED_ROUNDS);
        }
    }

    #[test]
    fn a_group_that_writes_in_every_round_ends_the_spacing() {
        let joins_later = |time, committed| {
            let mut groups = steady(time, committed);
            groups.extend((time > 4 * WINDOW).then_some(64));
            groups
        };
        assert!(rounds(SCARCE, joins_later) > UNSPACED_ROUNDS / 100 * 99);
    }

    #[test]
    fn publishers_that_move_between_groups_keep_their_rate() {
        for publishers in [1, 3, 4, 16] {
            let groups = |_, committed: u32| (committed..committed + publishers).map(|n| n % 200).collect();
            let rounds = rounds(SCARCE, groups);
            assert!(rounds > UNSPACED_ROUNDS / 100 * 97, "{publishers}: {rounds}");
            assert_eq!(rounds == UNSPACED_ROUNDS, publishers < 4, "{publishers}");
        }
    }
}
