//! Logs the `natterjack.*` settings that a request omits, and that its stream therefore keeps.

use natterjack_jsapi::extensions::metadata::Asset;
use natterjack_jsapi::stream::StreamConfig;

use crate::JsAccount;
use crate::consumer_settings::log_kept;

/// Call once `requested` has passed its checks. `old` is the stream of that name, if there is one.
pub(in crate::api) fn log_omitted(account: &JsAccount, old: Option<&StreamConfig>, requested: &StreamConfig) {
    if let Some(old) = old {
        let kept = Asset::Stream.keep_omitted(&old.metadata, &mut requested.metadata.clone());
        let stream = format_args!("Stream '{} > {}'", account.account.name, old.name);
        log_kept(stream, &kept, &old.metadata);
    }
}
