//! The response to `STREAM.TIER`.

use natterjack_jsapi::extensions::tier::{
    FAILING, FENCED, OK, TIER, TierSettings, TierStatus, restore_origin,
};
use natterjack_jsapi::{GoTime, Nanos};

use crate::bucket::without_location;
use crate::host::{Now, Shared, Stream};
use crate::leader::restore::READ_ONLY;
use crate::manifest::Phase;

fn nanos(ns: u64) -> Nanos {
    Nanos(i64::try_from(ns).unwrap_or(i64::MAX))
}

impl Shared {
    /// The state of a replica's tier, without the tier's own settings. `read_error` is why cold reads fail.
    pub fn status(&self, stream: &mut dyn Stream, read_error: Option<String>, now: Now) -> TierStatus {
        let (progress, mut status) = (self.0.lock(), TierStatus::default());
        let store = stream.store();
        let (state, first_local) = (store.state(), store.first_local());
        status.last_seq = state.last_seq.0;
        (status.first_local_seq, status.local_bytes) = (first_local.0, store.local_bytes());
        status.unsaved_age = nanos(
            progress
                .unsaved_since
                .map_or(0, |since| now.mono_ns.saturating_sub(since)),
        );
        status.lost = progress.lost;
        let error = progress.saving_error.as_ref().or(progress.local_error.as_ref());
        status.error = error
            .cloned()
            .or_else(|| read_error.as_deref().map(without_location))
            .unwrap_or_default();
        status.state = if status.error.is_empty() { OK } else { FAILING }.to_owned();
        let config = stream.config();
        let is_restore = restore_origin(config).is_some();
        let Some(manifest) = stream.manifest() else {
            let mut settings = TierSettings::default();
            let _any_name = settings.set(TIER, config.metadata.get(TIER).map_or("", String::as_str));
            status.tier = settings.tier.unwrap_or_default();
            status.activity = if is_restore { "restoring" } else { "" }.to_owned();
            return status;
        };
        // A drill is fenced from the start, which must not hide its failures.
        let is_failing_drill = manifest.fenced == READ_ONLY && !status.error.is_empty();
        if !manifest.fenced.is_empty() && !is_failing_drill {
            (status.state, status.error) = (FENCED.to_owned(), manifest.fenced.clone());
        }
        let activity = match manifest.phase() {
            Phase::Restoring => "restoring",
            Phase::Saving if is_restore => "opening",
            Phase::Retired => "removing",
            _ if !manifest.offloads() && first_local > state.first_seq => "downloading",
            Phase::Leaving => "removing",
            Phase::Saving => "",
        };
        (status.tier, status.id) = (manifest.tier.clone(), manifest.id().to_owned());
        status.activity = activity.to_owned();
        status.saved_seq = manifest.saved.seq;
        status.inherited = manifest.inherited_writer != 0;
        if manifest.saved.time_ns != 0 {
            status.saved_time = GoTime(manifest.saved.time_ns);
        }
        (status.pieces, status.remote_bytes) = (manifest.pieces.len() as u64, manifest.remote_bytes());
        (status.local_age_limit, status.local_bytes_limit) =
            (nanos(manifest.limits.age_ns), manifest.limits.bytes);
        status
    }
}
