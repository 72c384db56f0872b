//! `tier save`.

use natterjack_jsapi::extensions::tier::TIER_SAVE;

use super::restore::{selection, wait};
use crate::session::Session;

pub(super) async fn run(session: &Session) -> anyhow::Result<()> {
    let request = selection(session, &["account", "stream"])?;
    let saved = wait(session, TIER_SAVE, &request, &[]).await?;
    super::print_streams(session, "Saved Streams", &saved)
}
