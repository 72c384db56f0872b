//! What a change does to a stream's backup in its tier.

use natterjack_jsapi::extensions::tier::{FENCED, STREAM_TIER, TIER, TierSettings, TierStatus};
use natterjack_jsapi::stream::{Storage, StreamConfig};
use serde_json::json;

use crate::impact::Impact;
use crate::queries::{Api, parse, request};

/// The tier that the metadata names. `Some(None)` is an explicit `none`.
fn own_tier(config: &StreamConfig) -> Option<Option<String>> {
    let mut settings = TierSettings::default();
    settings.set(TIER, config.metadata.get(TIER)?).ok()?;
    Some(settings.tier)
}

/// The tier from which deleting the stream deletes objects. Only the server knows one that a policy has set.
async fn owned_tier(api: &impl Api, config: &StreamConfig) -> Option<String> {
    if config.storage == Storage::Memory {
        return None;
    }
    let response = request(api, STREAM_TIER, &config.name, json!({})).await;
    let Some(status) = response.and_then(|response| parse::<TierStatus>(&response).ok()) else {
        return own_tier(config).flatten();
    };
    let keeps_objects = status.state == FENCED || status.inherited || status.activity == "restoring";
    (!status.tier.is_empty() && !keeps_objects).then_some(status.tier)
}

pub(crate) async fn add_deletion(api: &impl Api, config: &StreamConfig, impact: &mut Impact) {
    if let Some(tier) = owned_tier(api, config).await {
        impact.add("", format!("deletes its backup in the tier {tier}"));
    }
}

pub(crate) async fn add_edit(api: &impl Api, old: &StreamConfig, new: &StreamConfig, impact: &mut Impact) {
    if own_tier(new) == Some(None)
        && own_tier(old) != Some(None)
        && let Some(tier) = owned_tier(api, old).await
    {
        let text = format!(
            "downloads the offloaded messages, and then deletes the stream's backup in the tier {tier}"
        );
        impact.add("metadata", text);
    }
}
