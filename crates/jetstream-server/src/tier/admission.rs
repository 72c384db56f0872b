//! The checks of a stream's tier settings that need the server's configuration, its peers or the bucket.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use natterjack_bucket::Tier;
use natterjack_jetstream::stream::config::tier::own_settings;
use natterjack_jsapi::extensions::tier::TIER;
use natterjack_jsapi::stream::StreamConfig;
use natterjack_jsapi::{ApiError, errors};
use natterjack_tier::{BucketError, without_location};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::lookup;
use crate::JsAccount;

/// How long a request waits for the probe of a bucket. The account's next request waits behind it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long requests skip the probe of a bucket that has not answered.
const PROBE_PAUSE: Duration = Duration::from_secs(30);

/// When each tier last failed to answer a probe.
#[derive(Debug, Default)]
pub(crate) struct Probes(Mutex<BTreeMap<String, Instant>>);

fn invalid(problem: impl Display) -> ApiError {
    errors::stream_invalid_config(format_args!("{TIER}: {problem}"))
}

/// Checks and returns the tier that `config` names. Returns `None` if it names none, or the same as `old`.
///
/// # Errors
/// 10052 if the stream cannot use that tier.
pub(crate) fn check_tier(
    account: &JsAccount,
    old: Option<&StreamConfig>,
    config: &StreamConfig,
) -> Result<Option<Arc<Tier>>, ApiError> {
    let before = old.and_then(|old| own_settings(old).tier);
    let Some(name) = own_settings(config)
        .tier
        .filter(|name| before.as_ref() != Some(name))
    else {
        return Ok(None);
    };
    let tier = lookup(&account.jetstream, &account.account.name, &name).map_err(invalid)?;
    Ok(Some(tier))
}

/// Like [`check_tier`], and also probes the bucket. An unreachable bucket is accepted.
pub(crate) async fn check_bucket(
    account: &JsAccount,
    old: Option<&StreamConfig>,
    config: &StreamConfig,
) -> Result<(), ApiError> {
    let Some(tier) = check_tier(account, old, config)? else {
        return Ok(());
    };
    let (silent, name) = (&account.jetstream.tier_probes.0, tier.name().to_owned());
    if silent
        .lock()
        .get(&name)
        .is_some_and(|at| at.elapsed() < PROBE_PAUSE)
    {
        return Ok(());
    }
    let started_at = Instant::now();
    // The probe keeps running after the timeout, so that it deletes its test object.
    let has_objects = super::has_objects(&account.jetstream, &name);
    let probe = tokio::spawn(async move { tier.check(has_objects).await });
    match timeout(PROBE_TIMEOUT, probe).await {
        Ok(Ok(Ok(()))) => {}
        Ok(Ok(Err(BucketError::Refused(why)))) => {
            tracing::warn!("Tier {name:?} can not be used: {why}");
            let why = without_location(&why);
            return Err(invalid(format_args!("tier {name:?} can not be used: {why}")));
        }
        _ if started_at.elapsed() < PROBE_TIMEOUT / 20 => {}
        _ => drop(silent.lock().insert(name, Instant::now())),
    }
    Ok(())
}
