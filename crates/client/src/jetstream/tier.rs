//! Tiered storage: streams that are saved to a bucket, and restored from it. It needs Natterjack: nats-server stores the
//! settings as metadata and ignores them, and does not answer the requests.

use natterjack_jsapi::extensions::tier::{ListRequest, SavedStreams, TierRequest};
use natterjack_jsapi::extensions::tier::{STREAM_TIER, TIER_LIST, TIER_RESTORE};
use natterjack_jsapi::json;

pub use natterjack_jsapi::extensions::OFF;
pub use natterjack_jsapi::extensions::tier::{
    ConfigChanges, RestoreRequest, SavedStream, TierSettings, TierStatus,
};
pub use natterjack_jsapi::extensions::tier::{FAILING, FENCED, LOCAL_AGE, LOCAL_BYTES, OK, TIER};

use super::JetStream;
use super::api::validate_name;
use super::error::{CallError, ListTierError, RestoreFromTierError, TierStatusError};

impl JetStream {
    /// Returns how far `stream` is saved.
    ///
    /// # Errors
    /// [`TierStatusError`]; `err_code` 10052 if it has no tier.
    pub async fn tier_status(&self, stream: &str) -> Result<TierStatus, TierStatusError> {
        Ok(self.stream_tier(stream, false).await?)
    }

    /// Deletes the messages that [`TierStatus::lost`] counts, so that readers and saving go on. That cannot be undone.
    ///
    /// # Errors
    /// [`TierStatusError`].
    pub async fn drop_lost_messages(&self, stream: &str) -> Result<TierStatus, TierStatusError> {
        Ok(self.stream_tier(stream, true).await?)
    }

    async fn stream_tier(&self, stream: &str, drop_lost: bool) -> Result<TierStatus, CallError> {
        let mut request = TierRequest::default();
        request.drop_lost = drop_lost;
        let call = format!("{STREAM_TIER}.{}", validate_name(stream)?);
        self.call(&call, &json::to_vec(&request)).await
    }

    /// Lists this account's streams in the bucket of `tier`; for the system account, those of all accounts.
    ///
    /// # Errors
    /// [`ListTierError`].
    pub async fn list_tier(&self, tier: &str) -> Result<Vec<SavedStream>, ListTierError> {
        let mut request = ListRequest::default();
        tier.clone_into(&mut request.tier);
        let saved: SavedStreams = self.call(TIER_LIST, &json::to_vec(&request)).await?;
        Ok(saved.streams)
    }

    /// Restores the streams that `request` selects, and returns them once they are complete. A cluster that still saves
    /// them is fenced.
    ///
    /// # Errors
    /// [`RestoreFromTierError`]. After a timeout the restore goes on, and the same call waits for it again; see
    /// [`Self::with_timeout`].
    pub async fn restore_from_tier(
        &self,
        request: &RestoreRequest,
    ) -> Result<Vec<SavedStream>, RestoreFromTierError> {
        let restored: SavedStreams = self.call(TIER_RESTORE, &json::to_vec(request)).await?;
        Ok(restored.streams)
    }
}
