//! The pause of the consumers of a stream that a cutover has [closed](super::incoming::is_closed), so that nothing is
//! processed on both sides.
//!
//! Its deadline is a consumer's own deadline, or 1970, plus 200 years, with a mark in its nanoseconds. So nothing but the
//! consumer itself is needed to undo it.

use crate::GoTime;
use crate::consumer::{AckPolicy, ConsumerConfig};

const SHIFT_NS: i64 = 200 * 365 * 86_400 * 1_000_000_000;
const MILLISECOND_NS: i64 = 1_000_000;
const MARK_NS: i64 = 422_242;

const fn is_marked(until: GoTime) -> bool {
    until.0 >= SHIFT_NS && until.0 % MILLISECOND_NS == MARK_NS
}

/// The `pause_until` that the consumer `config` gets on a closed stream, or `None` if it stays as it is. Ephemeral consumers
/// without acks, such as watchers, are paused only if `with_watchers` is set.
#[must_use]
pub fn pause_until(config: &ConsumerConfig, with_watchers: bool, now: GoTime) -> Option<GoTime> {
    // Mirrors and sources have to catch up.
    let feeds_stream = config.direct || config.sourcing || config.ack_policy == AckPolicy::FlowControl;
    let is_watcher = config.durable_name.is_empty() && config.ack_policy == AckPolicy::None;
    if feeds_stream || is_watcher && !with_watchers || config.pause_until.is_some_and(is_marked) {
        return None;
    }
    let own = config.pause_until.filter(|own| own.0 > now.0);
    let own = own.map_or(0, |own| own.0.saturating_sub(own.0 % MILLISECOND_NS));
    // After an overflow, its own pause is long enough.
    own.checked_add(SHIFT_NS + MARK_NS).map(GoTime)
}

/// Gives `config` its own deadline back. Returns whether a cutover had paused it.
pub fn undo_pause(config: &mut ConsumerConfig) -> bool {
    let Some(until) = config.pause_until.filter(|until| is_marked(*until)) else {
        return false;
    };
    config.pause_until = Some(GoTime(until.0.saturating_sub(SHIFT_NS + MARK_NS))).filter(|own| own.0 > 0);
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_consumer_gets_its_own_deadline_back() {
        let time = |text| GoTime::parse(text).ok();
        let now = time("2027-01-01T00:00:00Z").unwrap();
        let paused = |pause_until| ConsumerConfig {
            pause_until,
            ..ConsumerConfig::default()
        };
        for (own, restored) in [
            (None, None),
            (time("2026-01-01T00:00:00Z"), None),
            (time("2030-01-01T00:00:00.25Z"), time("2030-01-01T00:00:00.25Z")),
        ] {
            let mut config = paused(pause_until(&paused(own), true, now));
            assert_eq!(pause_until(&config, true, now), None);
            assert!(undo_pause(&mut config) && !undo_pause(&mut config));
            assert_eq!(config.pause_until, restored);
        }
        let mut config = paused(time("2200-01-01T00:00:00Z"));
        assert!(pause_until(&config, true, now).is_none() && !undo_pause(&mut config));
    }
}
