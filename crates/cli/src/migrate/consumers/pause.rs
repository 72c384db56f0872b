//! Pauses the consumers of the closed side, and resumes them.

use natterjack_jsapi::extensions::cutover::{pause_until, undo_pause};
use natterjack_jsapi::{GoTime, errors};
use serde_json::json;

use super::list_all;
use crate::input::values::now;
use crate::jetstream::listing;
use crate::migrate::generated::writes_itself;
use crate::migrate::original::Original;
use crate::migrate::side::{REQUESTS_MAX, Side, Temporary, concurrently, found};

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

/// Pauses the consumers of `original`. If the closed stream still writes messages, also its watchers, since the
/// new side gives those sequences to other messages.
pub(in crate::migrate) async fn pause(old: &Side, original: &Original) -> anyhow::Result<()> {
    if original.info.state.consumer_count == 0 || !is_possible(old) {
        return Ok(());
    }
    let steps = list_all(old, original.name())
        .await?
        .into_iter()
        .map(
            async |info| match pause_until(&info.config, writes_itself(original.config()), now()) {
                None => Ok(()),
                until => set(old, original.name(), &info.name, until).await,
            },
        );
    concurrently(REQUESTS_MAX, steps).await.map(drop)
}

/// Resumes the consumers of `stream` that a cutover has paused, and returns their number. One that is offline does not
/// keep the others paused.
pub(in crate::migrate) async fn resume(side: &Side, stream: &str) -> anyhow::Result<usize> {
    let mut listing = listing::consumers(&side.session, stream).await?;
    listing.found.retain_mut(|info| undo_pause(&mut info.config));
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
