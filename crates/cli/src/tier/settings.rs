//! The flags that set a stream's tier and its local limits.

use anyhow::{anyhow, bail};
use natterjack_jsapi::extensions::OFF;
use natterjack_jsapi::extensions::metadata::first_in_newer_notation;
use natterjack_jsapi::extensions::tier::{KEYS, LOCAL_AGE, LOCAL_BYTES, TIER, TierSettings};
use serde_json::Value;

use crate::consumer::settings::is_nats_server;
use crate::input::args::Args;
use crate::input::values;
use crate::session::Session;

/// The flag and the metadata key of each setting.
const SETTINGS: [(&str, &str); 3] = [
    ("tier", TIER),
    ("local-age", LOCAL_AGE),
    ("local-bytes", LOCAL_BYTES),
];

/// The metadata value for a flag's `text`. It keeps its spelling, unless a server that is not yet upgraded would refuse
/// that.
fn value(key: &str, text: &str) -> Result<String, String> {
    // An unset shell variable must not remove the tier, which deletes the backup.
    if text.trim().is_empty() {
        return Err(format!("expected a value, or {OFF}"));
    }
    TierSettings::default()
        .set(key, text)
        .map_err(|error| error.problem)?;
    Ok(
        match first_in_newer_notation(None, &[(key.into(), text.into())].into()) {
            Some(LOCAL_AGE) => values::duration(text)?.to_string(),
            Some(_) => values::size(text)?.to_string(),
            None => text.to_owned(),
        },
    )
}

fn set(config: &mut Value, key: &str, value: Value) -> anyhow::Result<()> {
    if !matches!(config["metadata"], Value::Null | Value::Object(_)) {
        bail!("metadata must be a JSON object");
    }
    config["metadata"][key] = value;
    Ok(())
}

/// Copies the settings of `old` that `config` omits, since an update keeps them too.
pub(crate) fn keep(config: &mut Value, old: &Value) -> anyhow::Result<()> {
    for key in KEYS {
        if let (None, Some(value)) = (config["metadata"].get(key), old["metadata"].get(key)) {
            set(config, key, value.clone())?;
        }
    }
    Ok(())
}

/// Applies the flags to `config`. Restores the settings of `old`, which `--metadata` may have replaced.
pub(crate) fn apply(config: &mut Value, old: &Value, args: &Args) -> anyhow::Result<()> {
    keep(config, old)?;
    for (flag, key) in SETTINGS {
        if let Some(text) = args.text(flag) {
            let value = value(key, text).map_err(|error| anyhow!("--{flag}: {error}"))?;
            set(config, key, value.into())?;
        }
    }
    Ok(())
}

/// Fails if a flag asks nats-server for a setting.
pub(crate) async fn check_server(session: &Session) -> anyhow::Result<()> {
    if let Some((flag, _)) = SETTINGS.iter().find(|(flag, _)| session.args.given(flag))
        && is_nats_server(session).await?
    {
        bail!("--{flag} needs Natterjack: this server is nats-server, which would ignore the setting");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_mean_what_they_mean_in_other_flags() {
        for (key, text, expected) in [
            (LOCAL_BYTES, "10GB", "10GB"),
            (LOCAL_BYTES, "64k", "64k"),
            (LOCAL_BYTES, "65,536", "65536"),
            (LOCAL_AGE, "7d", "7d"),
            (LOCAL_AGE, "1w", "168h0m0s"),
            (LOCAL_AGE, "none", "none"),
        ] {
            assert_eq!(value(key, text).as_deref(), Ok(expected));
        }
        for (key, text) in [
            (TIER, " "),
            (LOCAL_AGE, "0"),
            (LOCAL_BYTES, "-1"),
            (LOCAL_BYTES, "x"),
        ] {
            assert!(value(key, text).is_err(), "{text}");
        }
    }
}
