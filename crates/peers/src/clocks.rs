//! Compares this server's wall clock with those in the heartbeats of the others. Each is kept as an offset to the local
//! monotonic clock, so a jump of the local wall clock is overruled at once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use natterjack_net::clock::{self, SKEW_MAX_NS};
use natterjack_raft::member::ServerId;

use super::{Peers, round_trips};
use crate::frames::Heartbeat;

/// A heartbeat that took longer says little about its sender's clock.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);
/// How long the clock of an offline server still counts, nanoseconds. Clocks drift apart meanwhile.
const AGE_MAX_NS: u64 = 3_600_000_000_000;

/// The clocks of the other servers.
#[derive(Debug, Default)]
pub(super) struct Clocks {
    /// Each wall clock minus the local monotonic clock, and the latter at the time.
    offsets: BTreeMap<ServerId, (i64, u64)>,
    /// The servers whose clocks differ from the local one.
    skewed: BTreeSet<ServerId>,
}

/// The range outside of which most of all clocks, the local one and `others`, are on the same side of the local one.
fn agreed(mut others: Vec<i64>) -> Option<(i64, i64)> {
    others.sort_unstable();
    let majority = others.len().div_ceil(2) + 1;
    Some((others[others.len().checked_sub(majority)?], others[majority - 1]))
}

impl Peers {
    /// Records the clock in a `heartbeat`, and logs when it begins or ceases to differ from the local one.
    pub(super) fn check_clock(&self, from: ServerId, heartbeat: &Heartbeat) {
        let is_fresh =
            round_trips::measure(heartbeat, self.uptime()).is_some_and(|time| time < ROUND_TRIP_MAX);
        if !is_fresh {
            return;
        }
        let (mono_ns, ahead_ns) = (clock::mono(), heartbeat.wall_ns.saturating_sub(clock::wall().0));
        let mut clocks = self.clocks.lock();
        clocks.offsets.insert(
            from,
            (heartbeat.wall_ns.saturating_sub_unsigned(mono_ns), mono_ns),
        );
        clocks
            .offsets
            .retain(|_, (_, at)| mono_ns.saturating_sub(*at) < AGE_MAX_NS);
        clock::set_agreed_offsets(agreed(
            clocks.offsets.values().map(|(offset, _)| *offset).collect(),
        ));
        let distance = ahead_ns.saturating_abs();
        if distance > SKEW_MAX_NS && clocks.skewed.insert(from) {
            let (name, side) = (
                self.name_of(from),
                if ahead_ns > 0 { "ahead of" } else { "behind" },
            );
            let seconds = distance / 1_000_000_000;
            tracing::warn!(
                "The clock of server {name} is {seconds} s {side} this server's: JetStream follows the clocks of the majority"
            );
        } else if distance < SKEW_MAX_NS / 2 && clocks.skewed.remove(&from) {
            tracing::info!(
                "The clock of server {} agrees with this server's again",
                self.name_of(from)
            );
        }
    }

    fn name_of(&self, id: ServerId) -> String {
        let peer = self.directory.lock().peers(self.now()).find(|peer| peer.id == id);
        peer.map(|peer| peer.name).unwrap_or_default()
    }
}

impl Drop for Clocks {
    fn drop(&mut self) {
        // A program that embeds the server may start another one, alone.
        clock::set_agreed_offsets(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_overrules_a_clock() {
        assert_eq!(agreed(vec![]), None);
        assert_eq!(agreed(vec![7]), None);
        // One wrong peer of two cannot move a right clock, which lies between them.
        assert_eq!(agreed(vec![900, 0]), Some((0, 900)));
        assert_eq!(agreed(vec![0, 900, 1]), Some((0, 900)));
        assert_eq!(agreed(vec![0, 900, 1, -900]), Some((0, 1)));
    }
}
