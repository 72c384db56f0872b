//! Tells an old side that has deleted a stream from one that has lost its store. The copies of the latter are all that is left.

use std::cell::RefCell;

use anyhow::ensure;
use natterjack_jsapi::extensions::incoming::is_incoming;

use super::original::Original;
use super::side::Side;
use crate::view::human::first_few;

/// Metadata key of a copy, with the id of the old server that it was last compared with. A server's id changes when it starts.
pub(super) const SERVER: &str = "migrate.server";
/// Metadata key of a copy, with the last sequence that its original had when the last run began.
pub(super) const LAST_SEQ: &str = "migrate.last_seq";

/// The id of the old server that was last found to continue the copies.
#[derive(Debug, Default)]
pub(super) struct Continuity(RefCell<String>);

impl Continuity {
    pub(super) fn server(&self) -> String {
        self.0.borrow().clone()
    }

    /// Fails if the old side may have restarted, and has none of the streams that were copied.
    pub(super) async fn check(&self, old: &Side, new: &Side) -> anyhow::Result<()> {
        let id = old.client.server_info().server_id.clone();
        if id == self.server() {
            return Ok(());
        }
        let mut copies = Original::get_all(new, &[]).await?;
        copies.retain(|_, copy| is_incoming(copy.config()) && !copy.is_tier_restore());
        let mut continues = copies.values().all(|copy| copy.info.state.messages == 0)
            || copies
                .values()
                .any(|copy| copy.config().metadata.get(SERVER) == Some(&id));
        for copy in copies.values().filter(|copy| copy.info.state.last_seq > 0) {
            if continues {
                break;
            }
            // Creation times differ between replicas, but a stream that was created again is younger than the old messages.
            let (original, state) = (Original::get(old, copy.name()).await?, &copy.info.state);
            continues = original.is_some_and(|original| {
                original.info.state.last_seq >= state.last_seq && original.info.created.0 <= state.last_ts.0
                    || original.info.created == copy.info.created && original.info.state.messages > 0
            });
        }
        ensure!(
            continues,
            "{} has none of the streams that were copied, and may have lost its store. Their copies are kept: {}. Open them with \
             --open, or delete them to begin again",
            old.label,
            first_few(copies.keys().map(String::as_str))
        );
        self.0.replace(id);
        Ok(())
    }
}
