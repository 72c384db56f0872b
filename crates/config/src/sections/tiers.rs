//! `jetstream.tiers` and `stream_policies`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use natterjack_conf::{Kind, Value};
use natterjack_jsapi::extensions::tier::{StreamPolicy, TierSettings};
use natterjack_jsapi::extensions::{PREFIX, SettingError};

use crate::HttpUrl;
use crate::loader::walk::{Diagnostics, position};
use crate::options::{Options, Secret};
use crate::table::tiers as table;
use crate::tier::{TierOptions, TierUrl};

/// The tiers and policies of a file.
#[derive(Debug, Default)]
pub(crate) struct Tiering {
    pub(crate) tiers: Vec<TierOptions>,
    pub(crate) policies: Vec<StreamPolicy>,
    /// The position of each policy.
    positions: Vec<String>,
    has_policies: bool,
    is_store_encrypted: bool,
}

/// Whether the value under the nested `keys` is a tier's secret, which is text even if it looks like a number.
pub(crate) fn is_secret(keys: &[&str]) -> bool {
    let secrets = ["access_key_id", "secret_access_key", "key", "prev_key"];
    matches!(keys, [_, tiers, _, key]
        if tiers.eq_ignore_ascii_case("tiers") && secrets.iter().any(|name| key.eq_ignore_ascii_case(name)))
}

/// Reads the tiers and policies, and checks them against each other and the store's `options`.
pub(crate) fn read(tree: &BTreeMap<String, Value>, options: &Options, f: &mut Diagnostics) -> Tiering {
    let mut tiering = Tiering {
        is_store_encrypted: options.jetstream.key.is_some(),
        ..Tiering::default()
    };
    for (name, value) in tree {
        table::TOP.read(name, value, &mut tiering, f);
        let block = value.as_map().filter(|_| name.eq_ignore_ascii_case("jetstream"));
        for (key, value) in block.into_iter().flatten() {
            table::JETSTREAM.read(key, value, &mut tiering, f);
        }
    }
    for (policy, at) in tiering.policies.iter().zip(&tiering.positions) {
        let is_unknown = |name: &&String| tiering.tiers.iter().all(|tier| tier.name != **name);
        if let Some(name) = policy.settings.tier.as_ref().filter(is_unknown) {
            f.errors
                .push(format!("{at}: stream policy names the unknown tier {name:?}"));
        }
    }
    tiering
}

/// Reads the block `tiers`.
pub(crate) fn tiers(value: &Value, tiering: &mut Tiering, f: &mut Diagnostics) {
    for (name, block) in f.entries("tiers", value) {
        let mut tier = TierOptions::new(name, TierUrl::File(PathBuf::new()));
        let errors = f.errors.len();
        let Some(map) = block.as_map() else {
            let example = "tiers { cold { url: \"s3://archive\" } }";
            f.error(block, format!("tier {name:?} must be a block, as in {example}"));
            continue;
        };
        for (key, value) in map {
            if !table::TIER.read(key, value, &mut tier, f) {
                f.unknown(key, value);
            }
        }
        let problem = problem(&tier, tiering.is_store_encrypted);
        if let Some(problem) = problem.filter(|_| f.errors.len() == errors) {
            f.error(block, format!("tier {name:?} {problem}"));
        }
        tiering.tiers.push(tier);
    }
}

/// What is wrong with a tier whose keys are valid one by one.
fn problem(tier: &TierOptions, is_store_encrypted: bool) -> Option<&'static str> {
    let is_name = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    let is_s3 = matches!(tier.url, TierUrl::S3 { .. });
    let keys = [&tier.access_key_id, &tier.secret_access_key];
    let keys = keys.into_iter().flatten().count();
    let has_service = tier.region.is_some() || tier.endpoint.is_some() || tier.ca_file.is_some();
    let endpoint = tier.endpoint.as_deref().and_then(HttpUrl::parse);
    let checks = [
        (
            tier.name.eq_ignore_ascii_case("none"),
            "needs another name: \"none\" removes a stream's tier",
        ),
        (
            !(1..=64).contains(&tier.name.len()) || !tier.name.chars().all(is_name),
            "needs a name of up to 64 letters, digits, \"-\" and \"_\"",
        ),
        (tier.url == TierUrl::File(PathBuf::new()), "needs a url"),
        (
            !is_s3 && (has_service || keys > 0 || tier.credentials_from_environment),
            "is a folder, and takes no region, endpoint, ca_file or credentials",
        ),
        (
            tier.virtual_hosted && (!is_s3 || endpoint.is_some_and(|url| url.host.parse::<IpAddr>().is_ok())),
            "can be virtual_hosted only in an S3 service with a host name",
        ),
        (
            tier.credentials_from_environment && keys > 0,
            "has both access keys and \"credentials: environment\"",
        ),
        (
            is_s3 && !tier.credentials_from_environment && keys < 2,
            "needs access_key_id and secret_access_key, or \"credentials: environment\"",
        ),
        (
            is_store_encrypted && tier.key.is_none(),
            "needs a key, because the store is encrypted",
        ),
        (
            tier.prev_key.is_some() && tier.key.is_none(),
            "has a prev_key but no key",
        ),
    ];
    checks
        .into_iter()
        .find_map(|(applies, problem)| applies.then_some(problem))
}

/// Reads the list `stream_policies`.
pub(crate) fn policies(value: &Value, tiering: &mut Tiering, f: &mut Diagnostics) {
    let Kind::List(entries) = &value.kind else {
        return f.expected(value, "a list for \"stream_policies\"");
    };
    // The order of two lists would be unclear, and it matters.
    if std::mem::replace(&mut tiering.has_policies, true) {
        f.error(value, "stream_policies is both at the top level and in jetstream");
    }
    for entry in entries {
        let (mut policy, errors) = (StreamPolicy::default(), f.errors.len());
        for (key, value) in f.entries("stream_policies", entry) {
            if !table::POLICY.read(key, value, &mut policy, f) {
                f.unknown(key, value);
            }
        }
        if policy.settings == TierSettings::default() && policy.reads.is_none() && f.errors.len() == errors {
            f.error(
                entry,
                "a stream policy needs tier, local_age, local_bytes or reads",
            );
        }
        tiering.policies.push(policy);
        tiering.positions.push(position(entry));
    }
}

/// Reads a setting of a stream policy.
pub(crate) fn setting(key: &str, value: &Value, policy: &mut StreamPolicy, f: &mut Diagnostics) {
    let text = match &value.kind {
        Kind::Text(text) => text.clone(),
        Kind::Integer(n) if key != "local_age" => n.to_string(),
        _ => return f.expected(value, &format!("a string in quotes for {key:?}")),
    };
    let before = policy.settings.clone();
    match policy.settings.set(&format!("{PREFIX}{key}"), &text) {
        Err(error) => f.error(value, format!("{key}: {}", error.problem)),
        Ok(()) if policy.settings == before => f.error(
            value,
            format!("{key}: a policy cannot remove a setting; set {PREFIX}{key} to none on the stream"),
        ),
        Ok(()) => {}
    }
}

pub(crate) fn reads(key: &str, value: &Value, policy: &mut StreamPolicy, f: &mut Diagnostics) {
    match f.text(value).map(|text| text.parse()) {
        Some(Ok(mode)) => policy.reads = Some(mode),
        Some(Err(SettingError { problem, .. })) => f.error(value, format!("{key}: {problem}")),
        None => {}
    }
}

/// Reads a credential or key. An empty one is an error, since an unset variable must not turn encryption off.
pub(crate) fn secret(key: &str, value: &Value, f: &mut Diagnostics) -> Option<Secret> {
    let text = f.text(value)?;
    let is_id_unfit = key == "access_key_id" && !text.bytes().all(|byte| byte.is_ascii_graphic());
    if text.is_empty() {
        f.error(value, format!("{key} is empty"));
    } else if is_id_unfit {
        f.error(value, format!("{key} has a space or a special character"));
    }
    Some(Secret::new(text))
}

pub(crate) fn region(key: &str, value: &Value, f: &mut Diagnostics) -> Option<String> {
    let region = f.name(value)?;
    if !region
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    {
        f.error(value, format!("{key} must be a name such as \"eu-west-1\""));
    }
    Some(region)
}

pub(crate) fn endpoint(key: &str, value: &Value, f: &mut Diagnostics) -> Option<String> {
    let text = f.name(value)?;
    if HttpUrl::parse(&text).is_none_or(|url| url.login.is_some()) {
        let text = format!("{key} must be an \"https://\" or \"http://\" URL without a login");
        f.error(value, text);
    }
    Some(text.trim().trim_end_matches('/').to_owned())
}

pub(crate) fn interval(key: &str, value: &Value, f: &mut Diagnostics) -> Option<Duration> {
    let nanos = f.own_duration(key, value)?;
    if nanos == 0 {
        f.error(value, format!("{key} must be a positive duration"));
    }
    Some(Duration::from_nanos(nanos))
}

pub(crate) fn size(key: &str, value: &Value, f: &mut Diagnostics) -> Option<u64> {
    let bytes = u64::try_from(f.own_size(key, value)?)
        .ok()
        .filter(|bytes| *bytes > 0);
    if bytes.is_none() {
        f.error(value, format!("{key} must be a positive size, such as 1GB"));
    }
    bytes
}

#[cfg(test)]
mod tests {
    use natterjack_conf::Source;

    use super::*;
    use crate::tests::parse;
    use crate::{Flags, Options};

    /// Every variable is `007k`, and every included file sets `prev_key`.
    struct Numbers;

    impl Source for Numbers {
        fn env(&self, _: &str) -> Option<String> {
            Some("007k".to_owned())
        }

        fn include(&mut self, _: &str, path: &str) -> Result<(String, String), String> {
            Ok((path.to_owned(), "prev_key: 1.50".to_owned()))
        }
    }

    fn load(text: &str) -> Result<Options, String> {
        parse(text, "t.conf", &mut Numbers).map_err(|errors| errors.concat())
    }

    fn with_tier(keys: &str) -> String {
        format!("jetstream {{ tiers {{ cold {{ {keys} }} }} }}\n")
    }

    const S3: &str = "url: \"s3://b\", access_key_id: a, secret_access_key: b, key: c";

    #[test]
    fn defaults_and_examples_are_true() {
        let tiers = |more: &str| load(&with_tier(&format!("{S3}, {more}"))).unwrap().tiers;
        for key in table::TIER.keys.iter().filter(|key| key.names != ["credentials"]) {
            let name = key.names[0];
            assert_ne!(tiers(&format!("{name}: {}", key.example)), tiers(""), "{name}");
            if !key.default.is_empty() {
                assert_eq!(tiers(&format!("{name}: {}", key.default)), tiers(""), "{name}");
            }
        }
        let settings = load(&with_tier("url: \"s3://b/x/y/\", credentials: environment")).unwrap();
        assert!(settings.tiers[0].credentials_from_environment && settings.unsupported.is_empty());
        assert_eq!(settings.tiers[0].url.to_string(), "s3://b/x/y");
    }

    #[test]
    fn secrets_are_read_as_written_and_never_shown() {
        let long = "12345678901234567890123456789012";
        let keys = format!("url: \"s3://b\", access_key_id: 0042, secret_access_key: $S, key: {long}");
        let text = with_tier(&format!("{keys}\ninclude more.conf\n"));
        let settings = load(&text).unwrap();
        let tier = &settings.tiers[0];
        let explained = crate::explain(&text, "t.conf", &mut Numbers, &Flags::default()).unwrap();
        assert!(
            explained.contains("jetstream.tiers.cold.cache_size"),
            "{explained}"
        );
        let read = [
            &tier.access_key_id,
            &tier.secret_access_key,
            &tier.key,
            &tier.prev_key,
        ];
        for (secret, written) in read.into_iter().zip(["0042", "007k", long, "1.50"]) {
            assert_eq!(secret.as_ref().unwrap().expose(), written);
            assert!(!format!("{tier:?}{explained}").contains(written));
        }
    }

    #[test]
    fn policies_are_read_in_both_places() {
        let list = "stream_policies: [ { stream: \"S*\", tier: cold, local_age: \"7d\", local_bytes: 1KB } ]";
        let top = load(&format!("{}{list}", with_tier(S3))).unwrap();
        let inner = load(&format!("jetstream {{ {list}, tiers {{ cold {{ {S3} }} }} }}")).unwrap();
        assert_eq!(top.stream_policies[0].settings.local_bytes, Some(1024));
        assert_eq!(top.stream_policies, inner.stream_policies);
        assert!(top.unsupported.is_empty() && inner.unsupported.is_empty());
    }

    #[test]
    fn errors_name_the_cause() {
        let s3 = |more: &str| with_tier(&format!("{S3}, {more}"));
        let policy = |keys: &str| format!("{}stream_policies: [ {{ {keys} }} ]", with_tier(S3));
        let file = with_tier("url: \"file:///a\"");
        for (text, cause) in [
            (policy("reads: stale"), "reads: \"stale\" is not"),
            (s3("regoin: a"), "unknown field \"regoin\""),
            (s3("url: \"gs://b\""), "url must begin with"),
            (s3("url: \"s3://me:hidden@b\""), "url must name a bucket"),
            (s3("url: \"s3://b/../c\""), "only folder names"),
            (with_tier("url: \"file://a/b\""), "absolute path"),
            (with_tier("read_only: true"), "needs a url"),
            (
                with_tier("url: \"s3://b\", access_key_id: a"),
                "needs access_key_id and",
            ),
            (s3("credentials: environment"), "has both"),
            (s3("credentials: hidden"), "can only be"),
            (s3("url: \"file:///a\""), "is a folder"),
            (s3("endpoint: \"localhost:9000\""), "endpoint must be"),
            (s3("endpoint: \"http://me:hidden@localhost\""), "without a login"),
            (
                s3("endpoint: \"http://127.0.0.1\", virtual_hosted: true"),
                "with a host name",
            ),
            (s3("key: \"\""), "key is empty"),
            (
                s3("upload_interval: \"0s\""),
                "upload_interval must be a positive",
            ),
            (s3("delete_delay: 5m"), "in quotes"),
            (s3("cache_size: 0"), "cache_size must be a positive"),
            (s3("accounts: []"), "accounts is empty"),
            (file.replace("cold", "none"), "another name"),
            (
                file.replace("tiers", "key: hidden, tiers"),
                "the store is encrypted",
            ),
            (policy("tier: warm"), "unknown tier \"warm\""),
            (policy("tier: none"), "cannot remove"),
            (policy("local_age: soon"), "local_age: \"soon\" is not"),
            (policy("stream: S"), "needs tier"),
        ] {
            let error = load(&text).unwrap_err();
            let is_clear = error.starts_with("t.conf:") && error.contains(cause);
            assert!(is_clear && !error.contains("hidden"), "{text}: {error}");
        }
    }
}
