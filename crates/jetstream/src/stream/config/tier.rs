//! Validates a stream's tier settings. Whether the tier exists is left to the server.

use natterjack_jsapi::ApiError;
use natterjack_jsapi::extensions::OFF;
use natterjack_jsapi::extensions::metadata::{Asset, Metadata};
use natterjack_jsapi::extensions::tier::{
    LOCAL_AGE, LOCAL_BYTES, RESTORING, TIER, TierSettings, offload_obstacle,
};
use natterjack_jsapi::stream::{Storage, StreamConfig};

use super::{Context, invalid};

/// The settings in the metadata of `config`, without the invalid values that earlier versions have stored.
#[must_use]
pub fn own_settings(config: &StreamConfig) -> TierSettings {
    let mut settings = TierSettings::default();
    settings.apply_stored(&config.metadata);
    settings
}

/// The part of `max_bytes` that a stream with these `settings` in force reserves on disk.
#[must_use]
pub fn reserved_bytes(max_bytes: i64, settings: &TierSettings) -> i64 {
    match (settings.local_bytes, settings.local_age) {
        (Some(bytes), _) => max_bytes.min(i64::try_from(bytes).unwrap_or(i64::MAX)),
        (None, Some(_)) => max_bytes.min(0),
        (None, None) => max_bytes,
    }
}

/// Refuses a client's change of a stream that is being restored.
///
/// # Errors
/// 10052.
pub fn check_not_restoring(config: &StreamConfig) -> Result<(), ApiError> {
    if config.metadata.contains_key(RESTORING) {
        return Err(invalid(format_args!(
            "{RESTORING}: the stream can not be changed until its restore has ended"
        )));
    }
    Ok(())
}

/// Refuses a request about the messages or consumers of a stream that is being restored.
///
/// # Errors
/// 10008, which is temporary.
pub fn check_complete(config: &StreamConfig) -> Result<(), ApiError> {
    check_not_restoring(config).map_err(|_| natterjack_jsapi::errors::CLUSTER_NOT_AVAIL)
}

/// Adds the settings of `old` that an update omits.
pub(super) fn with_kept(old: Option<&StreamConfig>, wanted: &StreamConfig) -> StreamConfig {
    let mut config = wanted.clone();
    if let Some(old) = old {
        Asset::Stream.keep_omitted(&old.metadata, &mut config.metadata);
    }
    config
}

/// Checks the settings of `config`, which replaces `old` in an update. The entries in `stored` may have any key and value.
pub(super) fn check(
    old: Option<&StreamConfig>,
    stored: Option<&Metadata>,
    config: &StreamConfig,
    context: &Context<'_>,
) -> Result<(), ApiError> {
    let refuse = |key: &str, problem: &str| Err(invalid(format_args!("{key}: {problem}")));
    old.map_or(Ok(()), check_not_restoring)?;
    if config.metadata.contains_key(RESTORING) {
        return refuse(RESTORING, "only the server sets this key");
    }
    Asset::Stream.check(stored, &config.metadata).map_err(invalid)?;
    let own = own_settings(config);
    let Some((first_key, _)) = own.entries().next() else {
        return Ok(());
    };
    if config.storage == Storage::Memory {
        return refuse(first_key, "a memory stream can not have a tier");
    }
    let before = old.map(own_settings).unwrap_or_default();
    if let (Some(before), Some(tier)) = (&before.tier, &own.tier)
        && before != tier
    {
        let problem = format!("can not change from {before:?} to {tier:?}; set it to \"{OFF}\" first");
        return refuse(TIER, &problem);
    }
    if !own.has_local_limit() {
        return Ok(());
    }
    let key = if own.local_age.is_some() {
        LOCAL_AGE
    } else {
        LOCAL_BYTES
    };
    // A stream keeps its tier when the policy that gave it is removed.
    let keeps_tier = before.has_local_limit() && !config.metadata.contains_key(TIER);
    if !keeps_tier && context.streams.tier_settings(config).tier.is_none() {
        return refuse(key, &format!("needs a tier; set {TIER}"));
    }
    offload_obstacle(config).map_or(Ok(()), |feature| {
        refuse(key, &format!("can not be combined with {feature}"))
    })
}

#[cfg(test)]
mod tests {
    use natterjack_jsapi::account::Limits;
    use natterjack_jsapi::extensions::tier::StreamPolicy;
    use natterjack_jsapi::json;
    use natterjack_jsapi::stream::StreamRequest;

    use super::*;
    use crate::stream::{Create, Streams, check_create, check_restore, check_update};
    use crate::{Allowances, Environment};

    /// An account with at most one stream, and 1000 bytes of disk.
    #[derive(Default)]
    struct Account {
        stream: Option<StreamConfig>,
        policies: Vec<StreamPolicy>,
    }

    impl Streams for Account {
        fn config(&self, _name: &str) -> Option<&StreamConfig> {
            self.stream.as_ref()
        }

        fn overlaps(&self, _subjects: &[String], _except: &str) -> bool {
            false
        }

        fn all(&self) -> Vec<&StreamConfig> {
            self.stream.iter().collect()
        }

        fn tier_settings(&self, config: &StreamConfig) -> TierSettings {
            TierSettings::effective(config, "A", &self.policies, &TierSettings::default())
        }
    }

    /// `settings` are like `tier=cold local_age=1h`.
    fn request(fields: &str, settings: &str) -> StreamRequest {
        let text = format!(r#"{{"name":"S"{fields}}}"#);
        let mut request: StreamRequest = json::from_slice(text.as_bytes()).unwrap();
        for (key, value) in settings.split(' ').filter_map(|pair| pair.split_once('=')) {
            let metadata = &mut request.config.metadata;
            metadata.insert(format!("natterjack.{key}"), value.into());
        }
        request
    }

    impl Account {
        /// Creates or updates the stream. Returns its settings, or the error's code and the key that it names.
        fn put(&mut self, fields: &str, settings: &str) -> String {
            let (request, mut environment) = (request(fields, settings), Environment::new("A"));
            environment.allowances = Allowances::of_all(Limits {
                max_storage: 1000,
                ..Limits::unlimited()
            });
            let context = Context {
                environment: &environment,
                streams: self,
                pedantic: false,
            };
            let checked = match &self.stream {
                Some(old) => check_update("S", Some(old), &request, &context),
                None => check_create("S", &request, &context).map(|created| {
                    let Create::New(config) = created else { panic!() };
                    config
                }),
            };
            if self.stream.is_none() && checked.is_ok() {
                let restored = check_restore("S", &request.config, &context, |_| Ok(()));
                assert_eq!(restored, checked);
            }
            match checked.and_then(|new| environment.allowances.check_reserved(&new, self).map(|()| new)) {
                Ok(config) => {
                    let pairs = self.stream.insert(config).metadata.iter();
                    let own =
                        pairs.filter_map(|(k, v)| Some(format!("{}={v}", k.strip_prefix("natterjack.")?)));
                    own.collect::<Vec<_>>().join(" ")
                }
                Err(error) => {
                    let key = error.description.split_once(':').map_or("", |(key, _)| key);
                    format!("{} {}", error.err_code, key.trim_start_matches("natterjack."))
                }
            }
        }
    }

    #[test]
    fn a_wrong_setting_is_refused_by_its_key() {
        let (memory, queue) = (r#","storage":"memory""#, r#","retention":"workqueue""#);
        let markers = r#","subject_delete_marker_ttl":1000000000"#;
        for (fields, settings, expected) in [
            ("", "tier=cold local_age=soon", "10052 local_age"),
            ("", "tier=cold local_bytes=0", "10052 local_bytes"),
            ("", "local_bytes=1MB", "10052 local_bytes"),
            ("", "tier=none local_age=1h", "10052 local_age"),
            ("", "teir=cold", "10052 teir"),
            ("", "Tier=cold", "10052 Tier"),
            ("", "tier=cold local-age=1h", "10052 local-age"),
            ("", "tier=cold local_byte=1MB", "10052 local_byte"),
            ("", "storage_tier=cold", "10052 storage_tier"),
            ("", "order_by=subject", "10052 order_by"),
            ("", "tier=cold local_bytes=100.000", "10052 local_bytes"),
            ("", "restoring=1@cold", "10052 restoring"),
            (memory, "tier=cold", "10052 tier"),
            (memory, "tier=none", "tier=none"),
            (queue, "tier=cold", "tier=cold"),
            (queue, "tier=cold local_age=1h", "10052 local_age"),
            (markers, "tier=cold local_bytes=1", "10052 local_bytes"),
        ] {
            assert_eq!(
                Account::default().put(fields, settings),
                expected,
                "{fields} {settings}"
            );
        }
    }

    #[test]
    fn an_update_keeps_the_settings_that_it_omits() {
        let mut account = Account::default();
        for (fields, settings, expected) in [
            ("", "tier=cold local_age=1h", "local_age=1h tier=cold"),
            ("", "", "local_age=1h tier=cold"),
            (r#","retention":"interest""#, "", "10052 local_age"),
            ("", "tier=other", "10052 tier"),
            ("", "tier=", "10052 tier"),
            ("", "local_bytes=5", "local_age=1h local_bytes=5 tier=cold"),
            ("", "tier=none local_age=2h", "10052 local_age"),
            (
                "",
                "tier=none local_age=1h",
                "local_age=none local_bytes=none tier=none",
            ),
            ("", "", "local_age=none local_bytes=none tier=none"),
            ("", "tier=other", "local_age=none local_bytes=none tier=other"),
        ] {
            assert_eq!(account.put(fields, settings), expected, "{fields} {settings}");
        }
        let metadata = &mut account.stream.as_mut().unwrap().metadata;
        metadata.insert(RESTORING.into(), "1@other".into());
        assert_eq!(account.put("", ""), "10052 restoring");
    }

    #[test]
    fn what_an_earlier_version_has_stored_prevents_no_update_or_restore() {
        let mut account = Account::default();
        account.put("", "");
        let metadata = &mut account.stream.as_mut().unwrap().metadata;
        metadata.insert("natterjack.tiers".into(), "2".into());
        metadata.insert(LOCAL_BYTES.into(), "100.000".into());
        assert_eq!(
            account.put("", "tiers=2 tier=cold"),
            "local_bytes=100.000 tier=cold tiers=2"
        );
        let environment = Environment::new("A");
        let context = |streams| Context {
            environment: &environment,
            streams,
            pedantic: false,
        };
        let again = check_create("S", &request("", "tiers=2"), &context(&account));
        assert_eq!(again, Ok(Create::Existing));
        let (stored, empty) = (account.stream.clone().unwrap(), Account::default());
        assert_eq!(
            check_restore("S", &stored, &context(&empty), |_| Ok(())),
            Ok(stored)
        );
    }

    #[test]
    fn an_application_declares_its_stream_again_without_the_tier() {
        let mut account = Account::default();
        account.put("", "tier=cold local_age=1h");
        let context = Context {
            environment: &Environment::new("A"),
            streams: &account,
            pedantic: false,
        };
        let create =
            |settings| check_create("S", &request("", settings), &context).map_err(|error| error.err_code);
        assert_eq!(
            (create(""), create("local_age=2h tier=cold")),
            (Ok(Create::Existing), Err(10058))
        );
    }

    #[test]
    fn only_local_bytes_are_reserved() {
        let large = r#","max_bytes":1000000"#;
        let mut policy = StreamPolicy::default();
        policy.settings.set(TIER, "cold").unwrap();
        let mut account = Account {
            stream: None,
            policies: vec![policy],
        };
        assert_eq!(account.put(large, ""), "10047 ");
        assert_eq!(account.put(large, "local_age=1h"), "local_age=1h");
        assert_eq!(account.put(large, "local_bytes=1001"), "10047 ");
        assert_eq!(
            account.put(large, "local_bytes=1000"),
            "local_age=1h local_bytes=1000"
        );
        account.policies.clear();
        assert_eq!(account.put("", ""), "local_age=1h local_bytes=1000");
    }
}
