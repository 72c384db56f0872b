//! Pauses the consumers of the closed side, so that nothing is delivered on both sides, and resumes them.
//!
//! The deadline of such a pause is a consumer's own deadline, or 1970, plus 200 years, with a mark in its nanoseconds.
//! So nothing but the consumer itself is needed to undo it.

use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig};
use natterjack_jsapi::{GoTime, errors};
use serde_json::json;

use super::{list_all, moves};
use crate::input::values::now;
use crate::jetstream::listing;
use crate::migrate::generated::writes_itself;
use crate::migrate::original::Original;
use crate::migrate::side::{REQUESTS_MAX, Side, Temporary, concurrently, found};

const SHIFT_NS: i64 = 200 * 365 * 86_400 * 1_000_000_000;
const MILLISECOND_NS: i64 = 1_000_000;
const MARK_NS: i64 = 422_242;

/// The `pause_until` that a cutover sets, from which the consumer's `own` can be recovered. `None` if that would overflow,
/// since the consumer is then paused for long enough.
fn shifted(own: Option<GoTime>, now: GoTime) -> Option<GoTime> {
    let own = own
        .filter(|own| own.0 > now.0)
        .map_or(0, |own| own.0 - own.0 % MILLISECOND_NS);
    own.checked_add(SHIFT_NS + MARK_NS).map(GoTime)
}

/// Gives `config` its own deadline back. Returns whether a cutover had paused it.
pub(super) fn restore_config(config: &mut ConsumerConfig) -> bool {
    let is_marked = |until: &GoTime| until.0 >= SHIFT_NS && until.0 % MILLISECOND_NS == MARK_NS;
    let Some(until) = config.pause_until.filter(is_marked) else {
        return false;
    };
    config.pause_until = Some(GoTime(until.0 - SHIFT_NS - MARK_NS)).filter(|own| own.0 > 0);
    true
}

/// Whether the server of `side` has the API for it.
pub(in crate::migrate) fn is_possible(side: &Side) -> bool {
    side.version() >= (2, 11)
}

async fn set(side: &Side, stream: &str, name: &str, until: Option<GoTime>) -> anyhow::Result<()> {
    let body = until.map_or_else(|| json!({}), |until| json!({"pause_until": until.to_string()}));
    let call = format!("CONSUMER.PAUSE.{stream}.{name}");
    let response = side.request(&call, body.to_string().as_bytes()).await;
    found(response, &errors::CONSUMER_NOT_FOUND).map(drop)
}

/// Pauses the consumers of `original` that move. If the closed stream still writes messages, also its watchers, since the
/// new side gives those sequences to other messages.
pub(in crate::migrate) async fn pause(old: &Side, original: &Original) -> anyhow::Result<()> {
    if original.info.state.consumer_count == 0 || !is_possible(old) {
        return Ok(());
    }
    let steps = list_all(old, original.name())
        .await?
        .into_iter()
        .map(async |mut info| {
            let config = &mut info.config;
            // Mirrors and sources have to catch up.
            let feeds_stream =
                config.direct || config.sourcing || config.ack_policy == AckPolicy::FlowControl;
            let is_wanted = !feeds_stream && (moves(config) || writes_itself(original.config()));
            match shifted(config.pause_until, now()) {
                until @ Some(_) if is_wanted && !restore_config(config) => {
                    set(old, original.name(), &info.name, until).await
                }
                _ => Ok(()),
            }
        });
    concurrently(REQUESTS_MAX, steps).await.map(drop)
}

/// Resumes the consumers of `stream` that a cutover has paused, and returns their number. One that is offline does not
/// keep the others paused.
pub(in crate::migrate) async fn resume(side: &Side, stream: &str) -> anyhow::Result<usize> {
    let mut listing = listing::consumers(&side.session, stream).await?;
    listing.found.retain_mut(|info| restore_config(&mut info.config));
    let steps = listing
        .found
        .iter()
        .map(|info| set(side, stream, &info.name, info.config.pause_until));
    let count = concurrently(REQUESTS_MAX, steps).await?.len();
    match listing.unavailable.first().filter(|_| is_possible(side)) {
        Some(first) => {
            Err(Temporary(format!("consumer {} of {stream}: {}", first.name, first.reason)).into())
        }
        None => Ok(count),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_consumer_gets_its_own_deadline_back() {
        let time = |text| GoTime::parse(text).ok();
        let now = time("2027-01-01T00:00:00Z").unwrap();
        for (own, restored) in [
            (None, None),
            (time("2026-01-01T00:00:00Z"), None),
            (time("2030-01-01T00:00:00.25Z"), time("2030-01-01T00:00:00.25Z")),
        ] {
            let mut config = ConsumerConfig {
                pause_until: shifted(own, now),
                ..ConsumerConfig::default()
            };
            assert!(restore_config(&mut config) && !restore_config(&mut config));
            assert_eq!(config.pause_until, restored);
        }
        let mut config = ConsumerConfig {
            pause_until: time("2200-01-01T00:00:00Z"),
            ..ConsumerConfig::default()
        };
        assert!(shifted(config.pause_until, now).is_none() && !restore_config(&mut config));
    }
}
