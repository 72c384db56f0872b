//! `tier save`.

use natterjack_jsapi::extensions::tier::TIER_SAVE;

use super::restore::{selection, wait};
use crate::session::Session;
use crate::view::output::log;

pub(super) async fn run(session: &Session) -> anyhow::Result<()> {
    let request = selection(session, &["account", "stream"])?;
    let saved = wait(session, TIER_SAVE, &request, &[]).await?;
    super::print_streams(session, "Saved Streams", &saved.streams)?;
    if !saved.unsaved.is_empty() {
        log(format_args!(
            "Streams without a tier are not saved, and need a backup: {}",
            super::names(saved.unsaved.iter())
        ));
    }
    Ok(())
}
