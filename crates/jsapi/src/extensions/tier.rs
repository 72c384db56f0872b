//! Tiered storage: the stream settings, and the requests `STREAM.TIER`, `TIER.LIST`, `TIER.SAVE` and `TIER.RESTORE`.
//!
//! The settings travel in the stream's `metadata`, so every client can set them.
//!
//! ```
//! use natterjack_jsapi::extensions::tier::TierSettings;
//! use natterjack_jsapi::stream::StreamConfig;
//!
//! let mut settings = TierSettings::default();
//! settings.tier = Some("cold".to_owned());
//! settings.local_bytes = Some(1 << 30);
//! let mut config = StreamConfig::default();
//! settings.write_to(&mut config.metadata);
//! assert_eq!(config.metadata["natterjack.tier"], "cold");
//! assert_eq!(TierSettings::parse(&config.metadata), Ok(settings));
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use natterjack_text::units::{self, UnitError};

use super::SettingError;
use super::incoming::is_incoming;
use super::metadata::is_off;
use super::reads::ReadMode;
use crate::json::{Decoding, GoJson, Json, go_struct};
use crate::stream::{Retention, Storage, StreamConfig};
use crate::{GoTime, Nanos};

/// Metadata key of [`TierSettings::tier`].
pub const TIER: &str = "natterjack.tier";
/// Metadata key of [`TierSettings::local_age`].
pub const LOCAL_AGE: &str = "natterjack.local_age";
/// Metadata key of [`TierSettings::local_bytes`].
pub const LOCAL_BYTES: &str = "natterjack.local_bytes";
/// The metadata keys of all settings.
pub const KEYS: [&str; 3] = [TIER, LOCAL_AGE, LOCAL_BYTES];
/// Metadata key of a stream that is being restored. Its value is `<id>@<tier>` for an [incoming](super::incoming) stream, and
/// `backup` for one that a cluster fills from a backup. Only the server sets it.
pub const RESTORING: &str = "natterjack.restoring";

/// The `<id>@<tier>` that the stream is being restored from, if any.
#[must_use]
pub fn restore_origin(config: &StreamConfig) -> Option<&str> {
    let origin = config.metadata.get(RESTORING)?;
    is_incoming(config).then_some(origin)
}

/// API call that takes an optional [`TierRequest`] and returns a [`TierStatus`], before `.<stream>`.
pub const STREAM_TIER: &str = "STREAM.TIER";
/// API call that takes a [`ListRequest`] and returns [`SavedStreams`].
pub const TIER_LIST: &str = "TIER.LIST";
/// API call that takes a [`SaveRequest`] and returns [`SavedStreams`].
pub const TIER_SAVE: &str = "TIER.SAVE";
/// API call that takes a [`RestoreRequest`] and returns [`SavedStreams`].
pub const TIER_RESTORE: &str = "TIER.RESTORE";

/// [`TierStatus::state`] while the bucket works.
pub const OK: &str = "ok";
/// [`TierStatus::state`] while saving or reading fails. The server keeps trying.
pub const FAILING: &str = "failing";
/// [`TierStatus::state`] once another cluster owns the stream's objects. The stream is never saved again.
pub const FENCED: &str = "fenced";

/// Where a stream is saved, and how much of it stays on the servers' disks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TierSettings {
    /// The name of a tier in the server's configuration. Alone, it makes a continuous backup.
    pub tier: Option<String>,
    /// Saved messages that are older leave the disk.
    pub local_age: Option<Duration>,
    /// Saved messages leave the disk, except for this many of the newest bytes.
    pub local_bytes: Option<u64>,
}

/// Parses the `text` of the limit `key`, which must be positive.
fn positive(key: &str, text: &str, parse: fn(&str) -> Result<i64, UnitError>) -> Result<u64, SettingError> {
    let invalid = |problem: &dyn std::fmt::Display| SettingError::new(key, format!("{text:?} is {problem}"));
    let number = parse(text).map_err(|error| invalid(&error))?;
    let number = u64::try_from(number).ok().filter(|number| *number > 0);
    number.ok_or_else(|| invalid(&"not positive"))
}

/// Rewrites a limit so that each point can only begin a fraction. Fractions of a byte are dropped.
fn with_decimal_points(text: &str) -> String {
    let mut parts = text.split('.');
    let whole = parts.next().unwrap_or_default().to_owned();
    parts.fold(whole, |before, part| {
        let (digits, rest) = part.split_at(part.find(|c: char| !c.is_ascii_digit()).unwrap_or(part.len()));
        match rest.trim() {
            "" | "b" | "B" => before,
            _ => format!("{before}.{digits}0{rest}"),
        }
    })
}

impl TierSettings {
    /// Reads the settings from a stream's metadata.
    ///
    /// # Errors
    /// A value is invalid.
    pub fn parse(metadata: &BTreeMap<String, String>) -> Result<Self, SettingError> {
        let mut settings = Self::default();
        for key in KEYS {
            metadata
                .get(key)
                .map_or(Ok(()), |value| settings.set(key, value))?;
        }
        Ok(settings)
    }

    /// Changes the setting with the metadata key `key`. The value `none` removes it.
    ///
    /// # Errors
    /// The key is unknown, or the value is invalid.
    pub fn set(&mut self, key: &str, value: &str) -> Result<(), SettingError> {
        let text = (!is_off(value)).then(|| value.trim());
        let limit = |parse: fn(&str) -> Result<i64, UnitError>| {
            text.map(|text| positive(key, text, parse)).transpose()
        };
        match key {
            TIER => self.tier = text.map(str::to_owned),
            LOCAL_AGE => self.local_age = limit(units::duration)?.map(Duration::from_nanos),
            LOCAL_BYTES => self.local_bytes = limit(units::size)?,
            _ => return Err(SettingError::new(key, "unknown setting")),
        }
        Ok(())
    }

    /// Applies the settings in a stream's stored `metadata`. Earlier versions have accepted other values: an ambiguous
    /// limit keeps the meaning that it had, and an invalid one is ignored.
    pub fn apply_stored(&mut self, metadata: &BTreeMap<String, String>) {
        for (key, value) in KEYS.iter().filter_map(|key| metadata.get_key_value(*key)) {
            let rewritten = with_decimal_points(value);
            if self.set(key, value).is_err() && !is_off(&rewritten) {
                let _invalid = self.set(key, &rewritten);
            }
        }
    }

    /// The settings that are set, as metadata keys and values.
    pub fn entries(&self) -> impl Iterator<Item = (&'static str, String)> + use<> {
        let age = |age: Duration| Nanos(i64::try_from(age.as_nanos()).unwrap_or(i64::MAX)).to_string();
        let values = [
            self.tier.clone(),
            self.local_age.map(age),
            self.local_bytes.map(|bytes| bytes.to_string()),
        ];
        KEYS.into_iter()
            .zip(values)
            .filter_map(|(key, value)| Some((key, value?)))
    }

    /// Writes the settings that are set into a stream's metadata. An update keeps the others as they are: to remove one,
    /// set its key to `none`.
    pub fn write_to(&self, metadata: &mut BTreeMap<String, String>) {
        metadata.extend(self.entries().map(|(key, value)| (key.to_owned(), value)));
    }

    /// Whether saved messages leave the disk.
    #[must_use]
    pub const fn has_local_limit(&self) -> bool {
        self.local_age.is_some() || self.local_bytes.is_some()
    }

    /// The settings in force for the stream `config` in `account`. Each comes from the stream's metadata, or else from the
    /// first matching policy that has it. Policies skip what the stream cannot have.
    ///
    /// `current` are the settings so far. They stay if nothing names a tier, so that a server with an outdated
    /// configuration cannot delete the stream's backup.
    #[must_use]
    pub fn effective(
        config: &StreamConfig,
        account: &str,
        policies: &[StreamPolicy],
        current: &Self,
    ) -> Self {
        let is_match = |policy: &&StreamPolicy| policy.matches(account, &config.name);
        let mut settings = Self::default();
        for policy in policies.iter().filter(is_match) {
            settings.tier = settings.tier.or_else(|| policy.settings.tier.clone());
            settings.local_age = settings.local_age.or(policy.settings.local_age);
            settings.local_bytes = settings.local_bytes.or(policy.settings.local_bytes);
        }
        if settings.tier.is_none() && !config.metadata.contains_key(TIER) {
            settings = current.clone();
        }
        // MQTT reads its records while a device connects, which must not depend on the bucket.
        if super::mqtt::is_own_stream(&config.name) {
            (settings.local_age, settings.local_bytes) = (None, None);
        }
        settings.apply_stored(&config.metadata);
        if settings.tier.is_none() || config.storage == Storage::Memory {
            return Self::default();
        }
        if offload_obstacle(config).is_some() {
            (settings.local_age, settings.local_bytes) = (None, None);
        }
        settings
    }
}

/// The feature of `config` that reads old messages while the stream is written, so that they must stay on disk.
#[must_use]
pub fn offload_obstacle(config: &StreamConfig) -> Option<&'static str> {
    let features = [
        (config.retention == Retention::WorkQueue, "work-queue retention"),
        (config.retention == Retention::Interest, "interest retention"),
        (config.allow_msg_schedules, "message schedules"),
        (config.allow_msg_ttl, "message TTLs"),
        (config.allow_msg_counter, "counters"),
    ];
    features
        .into_iter()
        .find_map(|(is_used, name)| is_used.then_some(name))
}

/// An entry of the server's `stream_policies`. In a pattern, `*` stands for any text.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct StreamPolicy {
    /// Pattern of account names.
    pub account: String,
    /// Pattern of stream names.
    pub stream: String,
    /// The settings of tiered storage.
    pub settings: TierSettings,
    /// How replicas answer reads.
    pub reads: Option<ReadMode>,
}

impl StreamPolicy {
    pub(super) fn matches(&self, account: &str, stream: &str) -> bool {
        super::matches(&self.account, account) && super::matches(&self.stream, stream)
    }
}

impl Default for StreamPolicy {
    fn default() -> Self {
        Self {
            account: "*".to_owned(),
            stream: "*".to_owned(),
            settings: TierSettings::default(),
            reads: None,
        }
    }
}

go_struct! {
    /// The body of `STREAM.TIER`.
    #[non_exhaustive]
    pub struct TierRequest: "TierRequest" {
        /// Deletes the messages that neither the bucket nor the leader's disk has intact, so that readers and saving go on.
        drop_lost: bool => "drop_lost", omit;
    }
}

go_struct! {
    /// The response to `STREAM.TIER`, from the stream's leader.
    #[non_exhaustive]
    pub struct TierStatus: "TierStatus" {
        /// The tier's name; empty if the stream has none.
        tier: String => "tier", keep;
        /// The stream's id in the bucket.
        id: String => "id", omit;
        /// [`OK`], [`FAILING`] or [`FENCED`].
        state: String => "state", keep;
        /// Why the state is not [`OK`].
        error: String => "error", omit;
        /// What the stream does besides saving: `restoring`, `downloading` or `removing`.
        activity: String => "activity", omit;
        /// The recovery point: a restore brings back the messages up to this one.
        saved_seq: u64 => "saved_seq", keep;
        /// When the stream had that state.
        saved_time: GoTime => "saved_time", keep;
        /// Age of the oldest change that is not saved; 0 if there is none.
        unsaved_age: Nanos => "unsaved_age", keep;
        /// The tier's `upload_interval`.
        upload_interval: Nanos => "upload_interval", keep;
        /// The stream's last sequence.
        last_seq: u64 => "last_seq", keep;
        /// The messages from this sequence on are on the leader's disk.
        first_local_seq: u64 => "first_local_seq", keep;
        /// Size of the messages on the leader's disk.
        local_bytes: u64 => "local_bytes", keep;
        /// Number of objects with messages.
        pieces: u64 => "pieces", keep;
        /// Their size.
        remote_bytes: u64 => "remote_bytes", keep;
        /// Number of messages that `drop_lost` would delete.
        lost: u64 => "lost", omit;
        /// Number of saved messages that a restored stream lacks, since they were dropped as lost.
        missing: u64 => "missing", omit;
        /// Whether the stream keeps the objects that it was restored from, until [`RestoreRequest::take_over`].
        inherited: bool => "inherited", omit;
        /// The setting `natterjack.local_age` in force.
        local_age_limit: Nanos => "local_age_limit", omit;
        /// The setting `natterjack.local_bytes` in force.
        local_bytes_limit: u64 => "local_bytes_limit", omit;
    }
}

go_struct! {
    /// The body of `TIER.LIST`.
    #[non_exhaustive]
    pub struct ListRequest: "TierListRequest" {
        /// The tier's name; empty for all tiers.
        tier: String => "tier", keep;
        /// Only the streams of this name.
        stream: String => "stream", omit;
    }
}

go_struct! {
    /// The body of `TIER.SAVE`.
    #[non_exhaustive]
    pub struct SaveRequest: "TierSaveRequest" {
        /// The tier's name.
        tier: String => "tier", keep;
        /// Only the streams of this account.
        account: String => "account", omit;
        /// Only the stream of this name.
        stream: String => "stream", omit;
    }
}

/// The text of a JSON object with fields of a stream's configuration; empty for none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConfigChanges(pub String);

impl GoJson for ConfigChanges {
    const GO_TYPE: &'static str = "StreamConfig";

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(if self.0.is_empty() {
            b"null"
        } else {
            self.0.as_bytes()
        });
    }

    fn decode(&mut self, json: &Json<'_>, cx: &mut Decoding) {
        match json {
            Json::Null => {}
            Json::Object(..) => self.0 = json.written().into_owned(),
            other => cx.mismatch(other, Self::GO_TYPE),
        }
    }
}

go_struct! {
    /// The body of `TIER.RESTORE`.
    #[non_exhaustive]
    pub struct RestoreRequest: "TierRestoreRequest" {
        /// The tier's name.
        tier: String => "tier", keep;
        /// Only the streams of this account.
        account: String => "account", omit;
        /// Only the stream of this name.
        stream: String => "stream", omit;
        /// Only the stream with this id, if several have the same name.
        id: String => "id", omit;
        /// Replaces these fields of the saved configurations: the placement, the number of replicas, or limits.
        config: ConfigChanges => "config", omit;
        /// Confirms that the cluster which has saved the streams is gone for good, so that the objects with its offloaded
        /// messages may be deleted. It also applies to the streams that are restored already.
        take_over: bool => "take_over", omit;
        /// Also reads the offloaded messages, and fails if any is lost. It also applies to the streams that are restored already.
        verify: bool => "verify", omit;
    }
}

go_struct! {
    /// A stream in a bucket.
    #[non_exhaustive]
    pub struct SavedStream: "SavedStream" {
        /// Its account.
        account: String => "account", keep;
        /// Its name.
        stream: String => "stream", keep;
        /// Tells streams of the same name apart.
        id: String => "id", keep;
        /// Its last saved sequence.
        saved_seq: u64 => "saved_seq", keep;
        /// When the stream had that state.
        saved_time: GoTime => "saved_time", keep;
        /// Its tier, in a listing of all tiers.
        tier: String => "tier", omit;
        /// After a restore: whether the stream was complete before.
        existed: bool => "existed", omit;
        /// After a restore: [`TierStatus::missing`].
        missing: u64 => "missing", omit;
        /// After a restore: the size of the pieces that were not downloaded, and that [`RestoreRequest::verify`] reads.
        offloaded_bytes: u64 => "offloaded_bytes", omit;
        /// After a restore: [`TierStatus::inherited`].
        inherited: bool => "inherited", omit;
        /// After a restore: whether the tier is read-only here, so that the stream does not follow its later saves.
        read_only: bool => "read_only", omit;
    }
}

go_struct! {
    /// The response to `TIER.LIST`, `TIER.SAVE` and `TIER.RESTORE`.
    #[non_exhaustive]
    pub struct SavedStreams: "SavedStreams" {
        /// The streams, by account and name.
        streams: Vec<SavedStream> => "streams", keep;
        /// After a save: the account and the name of each selected stream that has no tier.
        unsaved: Vec<SavedStream> => "unsaved", omit;
    }
}

impl From<Vec<SavedStream>> for SavedStreams {
    fn from(streams: Vec<SavedStream>) -> Self {
        Self {
            streams,
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::extensions::OFF;

    #[test]
    fn a_stored_limit_that_is_now_ambiguous_keeps_its_meaning() {
        for (size, bytes) in [("100.000", Some(100)), ("1.500GB", Some(3 << 29)), (".5", None)] {
            let stored = [(TIER, "a.b"), (LOCAL_BYTES, size), (LOCAL_AGE, "1.500h")];
            let mut settings = TierSettings::default();
            settings.apply_stored(&stored.map(|(key, value)| (key.into(), value.into())).into());
            assert_eq!(
                (settings.tier.as_deref(), settings.local_bytes),
                (Some("a.b"), bytes)
            );
            assert_eq!(settings.local_age, Some(Duration::from_mins(90)));
        }
    }

    #[test]
    fn values_are_read_as_people_write_them() {
        let mut settings = TierSettings::default();
        for (text, bytes) in [
            ("1048576", 1 << 20),
            ("10GB", 10 << 30),
            ("1.5 MiB", 3 << 19),
            ("10G", 10 << 30),
        ] {
            settings.set(LOCAL_BYTES, text).unwrap();
            assert_eq!(settings.local_bytes, Some(bytes), "{text}");
        }
        for (text, hours) in [("7D", 168), ("1w", 168), ("1.5d", 36), ("1d12h", 36)] {
            settings.set(LOCAL_AGE, text).unwrap();
            assert_eq!(settings.local_age, Some(Duration::from_hours(hours)), "{text}");
        }
        for text in [
            "100.000",
            "0",
            "-1",
            "MB",
            "1.2.3",
            "1e9",
            "99999999PB",
            "5 bananas",
            "é",
        ] {
            for key in [LOCAL_BYTES, LOCAL_AGE] {
                assert_eq!(settings.set(key, text).unwrap_err().key, key, "{text}");
            }
        }
    }

    #[test]
    fn a_stream_overrides_policies_and_outlives_them() {
        let mut policy = StreamPolicy::default();
        policy.settings.set(TIER, "cold").unwrap();
        policy.settings.set(LOCAL_AGE, "1h").unwrap();
        let (policies, none) = ([policy], TierSettings::default());
        let mut config = StreamConfig::default();
        let current = TierSettings::effective(&config, "A", &policies, &none);
        assert_eq!(current, policies[0].settings);
        assert_eq!(TierSettings::effective(&config, "A", &[], &current), current);
        config.retention = Retention::WorkQueue;
        assert!(!TierSettings::effective(&config, "A", &policies, &current).has_local_limit());
        config.metadata.insert(TIER.into(), OFF.into());
        assert_eq!(TierSettings::effective(&config, "A", &policies, &current), none);
    }

    #[test]
    fn a_policy_saves_the_streams_of_mqtt_and_does_not_offload_them() {
        let mut policy = StreamPolicy::default();
        for (key, value) in [(TIER, "cold"), (LOCAL_AGE, "1h"), (LOCAL_BYTES, "1MB")] {
            policy.settings.set(key, value).unwrap();
        }
        let (offloading, policies) = (policy.settings.clone(), [policy]);
        for name in ["$MQTT_sess", "$MQTT_qos2in", "$MQTT_rmsgs"] {
            let config = StreamConfig {
                name: name.into(),
                ..StreamConfig::default()
            };
            for policies in [&policies[..], &[]] {
                let settings = TierSettings::effective(&config, "A", policies, &offloading);
                assert!(settings.tier.is_some() && !settings.has_local_limit(), "{name}");
            }
        }
    }
}
