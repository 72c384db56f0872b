//! Limits of an account: one set for all its streams, or one per tier, which is the number of replicas (jetstream.go
//! `selectLimits`, `tieredReservation`, `JetStreamUsage`). Usage comes in as arguments.

use std::collections::BTreeMap;

use natterjack_jsapi::account::{AccountInfo, Limits, Tier};
use natterjack_jsapi::stream::{Storage, StreamConfig};
use natterjack_jsapi::{ApiError, errors};

use crate::stream::Streams;

/// Tier of all streams in accounts without tiers.
pub const ALL: &str = "";

/// Limits of an account by tier; [`ALL`] has those that apply to every tier.
#[derive(Debug, Clone, PartialEq)]
pub struct Allowances(BTreeMap<String, Limits>);

/// One stream's contribution to its account's usage.
#[derive(Debug, Clone, Copy)]
pub struct Used<'a> {
    /// The stream's configuration.
    pub config: &'a StreamConfig,
    /// Stored bytes.
    pub bytes: u64,
    /// Number of consumers.
    pub consumers: u64,
}

impl Allowances {
    /// The same limits for all streams together.
    #[must_use]
    pub fn of_all(limits: Limits) -> Self {
        Self(BTreeMap::from([(ALL.to_owned(), limits)]))
    }

    /// Limits for each tier: `R1` is that of unreplicated streams.
    #[must_use]
    pub const fn of_tiers(tiers: BTreeMap<String, Limits>) -> Self {
        Self(tiers)
    }

    /// Iterates over tier names and their limits.
    pub fn each(&self) -> impl Iterator<Item = (&str, &Limits)> {
        self.0.iter().map(|(name, limits)| (name.as_str(), limits))
    }

    /// Whether limits depend on the tier.
    #[must_use]
    pub fn has_tiers(&self) -> bool {
        !self.0.contains_key(ALL)
    }

    /// Name of the tier for a stream with this many replicas.
    #[must_use]
    pub fn tier(&self, replicas: i64) -> String {
        if self.has_tiers() {
            format!("R{}", replicas.max(1))
        } else {
            ALL.to_owned()
        }
    }

    /// Factor for the bytes of a stream with this many replicas: 1 against the limits of a tier, the number of replicas
    /// against the limits for all streams.
    #[must_use]
    pub fn copies(&self, replicas: i64) -> i64 {
        if self.has_tiers() { 1 } else { replicas.max(1) }
    }

    /// Whether any tier limits file or memory storage.
    #[must_use]
    pub fn limits_bytes(&self) -> bool {
        self.0
            .values()
            .any(|limits| limits.max_storage >= 0 || limits.max_memory >= 0)
    }

    /// Limits for a stream with this many replicas.
    ///
    /// # Errors
    /// 10120 if its tier has no limits.
    pub fn limits(&self, replicas: i64) -> Result<&Limits, ApiError> {
        self.0.get(&self.tier(replicas)).ok_or(errors::NO_LIMITS)
    }

    /// Other streams under the same limits as `config`.
    fn others_in_tier<'a>(
        &self,
        config: &StreamConfig,
        streams: &'a dyn Streams,
    ) -> impl Iterator<Item = &'a StreamConfig> {
        let tier = self.tier(config.num_replicas);
        streams
            .all()
            .into_iter()
            .filter(move |other| other.name != config.name && self.tier(other.num_replicas) == tier)
    }

    /// Checks `config` against the account's `max_streams` and `max_consumers`. An existing stream of the same name
    /// does not count.
    ///
    /// # Errors
    /// 10120 if the tier has no limits, 10027 if `max_streams` is reached, 10026 if the stream allows too many
    /// consumers.
    pub fn check_count(&self, config: &StreamConfig, streams: &dyn Streams) -> Result<(), ApiError> {
        let limits = self.limits(config.num_replicas)?;
        let max = limits.max_streams;
        let is_limited = usize::try_from(max).is_ok_and(|max| max > 0);
        if is_limited
            && self.others_in_tier(config, streams).count() >= usize::try_from(max).unwrap_or(usize::MAX)
        {
            return Err(errors::MAXIMUM_STREAMS_LIMIT);
        }
        check_consumers(config, limits)
    }

    /// Checks that the account can reserve the `max_bytes` of `config` in addition to its other streams.
    ///
    /// # Errors
    /// 10120 if the tier has no limits, 10026 if the stream allows too many consumers, 10047 if file storage is short,
    /// 10028 if memory is.
    pub fn check_reserved(&self, config: &StreamConfig, streams: &dyn Streams) -> Result<(), ApiError> {
        let limits = self.limits(config.num_replicas)?;
        check_consumers(config, limits)?;
        let (max, error) = match config.storage {
            Storage::File => (limits.max_storage, errors::STORAGE_RESOURCES_EXCEEDED),
            Storage::Memory => (limits.max_memory, errors::MEMORY_RESOURCES_EXCEEDED),
        };
        if max < 0 {
            return Ok(());
        }
        let reserved = |of: &StreamConfig, min: i64| {
            i128::from(streams.reserved_bytes(of).max(min))
                .saturating_mul(i128::from(self.copies(of.num_replicas)))
        };
        let reserved_by_others = self
            .others_in_tier(config, streams)
            .filter(|other| other.storage == config.storage)
            .map(|other| reserved(other, 0))
            .fold(0, i128::saturating_add);
        // A stream without its own limit needs at least one byte.
        if reserved_by_others.saturating_add(reserved(config, 1)) > max.into() {
            return Err(error);
        }
        Ok(())
    }

    /// Usage of `streams` for account INFO: with tiers, each has its limits and the common ones are zero.
    #[must_use]
    pub fn info<'a>(&self, streams: impl IntoIterator<Item = Used<'a>>) -> AccountInfo {
        let mut info = AccountInfo {
            limits: self.0.get(ALL).cloned().unwrap_or_default(),
            ..AccountInfo::default()
        };
        if self.has_tiers() {
            let unused = |limits: &Limits| Tier {
                limits: limits.clone(),
                ..Tier::default()
            };
            info.tiers = self
                .0
                .iter()
                .map(|(name, limits)| (name.clone(), unused(limits)))
                .collect();
        }
        for used in streams {
            let mut all = Tier::default();
            add_usage(&mut all, &used);
            info.memory = info.memory.saturating_add(all.memory);
            info.storage = info.storage.saturating_add(all.storage);
            info.reserved_memory = info.reserved_memory.saturating_add(all.reserved_memory);
            info.reserved_storage = info.reserved_storage.saturating_add(all.reserved_storage);
            info.streams = info.streams.saturating_add(all.streams);
            info.consumers = info.consumers.saturating_add(all.consumers);
            if self.has_tiers() {
                let tier = self.tier(used.config.num_replicas);
                add_usage(info.tiers.entry(tier).or_default(), &used);
            }
        }
        info
    }
}

/// A stream may not allow more consumers than its account.
fn check_consumers(config: &StreamConfig, limits: &Limits) -> Result<(), ApiError> {
    let (wanted, max) = (config.max_consumers, limits.max_consumers);
    if wanted > 0 && max > 0 && wanted > max {
        return Err(errors::MAXIMUM_CONSUMERS_LIMIT);
    }
    Ok(())
}

fn add_usage(tier: &mut Tier, used: &Used<'_>) {
    let reserved = u64::try_from(used.config.max_bytes).unwrap_or(0);
    let (bytes, reserved_total) = match used.config.storage {
        Storage::File => (&mut tier.storage, &mut tier.reserved_storage),
        Storage::Memory => (&mut tier.memory, &mut tier.reserved_memory),
    };
    *bytes = bytes.saturating_add(used.bytes);
    *reserved_total = reserved_total.saturating_add(reserved);
    tier.streams = tier.streams.saturating_add(1);
    tier.consumers = tier.consumers.saturating_add(used.consumers);
}

#[cfg(test)]
mod tests {
    use natterjack_jsapi::json;

    use super::*;

    struct StreamList(Vec<StreamConfig>);

    impl Streams for StreamList {
        fn config(&self, name: &str) -> Option<&StreamConfig> {
            self.0.iter().find(|c| c.name == name)
        }

        fn overlaps(&self, _subjects: &[String], _except: &str) -> bool {
            false
        }

        fn all(&self) -> Vec<&StreamConfig> {
            self.0.iter().collect()
        }
    }

    fn stream(name: &str, replicas: i64, max_bytes: i64) -> StreamConfig {
        StreamConfig {
            name: name.into(),
            num_replicas: replicas,
            max_bytes,
            ..StreamConfig::default()
        }
    }

    /// R1 allows 2000 bytes and three streams, R3 allows 9000 bytes and one stream.
    fn tiered() -> Allowances {
        let limits = |max_storage, max_streams| Limits {
            max_storage,
            max_streams,
            ..Limits::unlimited()
        };
        Allowances::of_tiers(BTreeMap::from([
            ("R1".to_owned(), limits(2_000, 3)),
            ("R3".to_owned(), limits(9_000, 1)),
        ]))
    }

    fn code(result: Result<(), ApiError>) -> u16 {
        result.err().map_or(0, |error| error.err_code)
    }

    #[test]
    fn a_tier_without_limits_rejects_streams() {
        let none = StreamList(Vec::new());
        assert_eq!(code(tiered().check_count(&stream("A", 9, -1), &none)), 10120);
        assert_eq!(code(tiered().check_reserved(&stream("A", 2, -1), &none)), 10120);
        assert_eq!(code(tiered().check_count(&stream("A", 0, -1), &none)), 0);
        let all = Allowances::of_all(Limits::unlimited());
        assert_eq!(code(all.check_count(&stream("A", 9, -1), &none)), 0);
    }

    #[test]
    fn only_other_streams_of_the_same_tier_count() {
        let held = StreamList(vec![
            stream("A", 1, -1),
            stream("B", 1, 1_500),
            stream("C", 3, 8_000),
        ]);
        let check = |config: &StreamConfig| {
            (
                code(tiered().check_count(config, &held)),
                code(tiered().check_reserved(config, &held)),
            )
        };
        assert_eq!(check(&stream("D", 1, 500)), (0, 0));
        assert_eq!(check(&stream("D", 1, 501)), (0, 10047));
        assert_eq!(check(&stream("A", 1, 500)), (0, 0));
        assert_eq!(check(&stream("D", 3, 1_000)), (10027, 0));
        assert_eq!(check(&stream("C", 3, 9_000)), (0, 0));
        let memory = StreamConfig {
            storage: Storage::Memory,
            ..stream("M", 1, 1 << 40)
        };
        assert_eq!(check(&memory), (0, 0));
    }

    #[test]
    fn a_stream_allows_no_more_consumers_than_its_account() {
        let all = Allowances::of_all(Limits {
            max_consumers: 3,
            ..Limits::unlimited()
        });
        let none = StreamList(Vec::new());
        for (wanted, expected) in [(-1, 0), (0, 0), (3, 0), (4, 10026)] {
            let config = StreamConfig {
                max_consumers: wanted,
                ..stream("A", 1, -1)
            };
            assert_eq!(code(all.check_count(&config, &none)), expected);
            assert_eq!(code(all.check_reserved(&config, &none)), expected);
        }
    }

    #[test]
    fn without_tiers_every_replica_counts() {
        let limits = Limits {
            max_storage: 10_000,
            ..Limits::unlimited()
        };
        let all = Allowances::of_all(limits);
        let held = StreamList(vec![stream("A", 3, 2_000)]);
        assert_eq!(code(all.check_reserved(&stream("B", 1, 4_000), &held)), 0);
        assert_eq!(code(all.check_reserved(&stream("B", 1, 4_001), &held)), 10047);
        assert_eq!(code(all.check_reserved(&stream("B", 3, 1_334), &held)), 10047);
    }

    #[test]
    fn reservations_above_the_largest_limit_do_not_fit() {
        let all = Allowances::of_all(Limits {
            max_storage: i64::MAX,
            ..Limits::unlimited()
        });
        let held = StreamList(vec![stream("A", 1, i64::MAX - 5)]);
        assert_eq!(code(all.check_reserved(&stream("B", 1, 5), &held)), 0);
        assert_eq!(code(all.check_reserved(&stream("B", 1, 6), &held)), 10047);
        assert_eq!(
            code(all.check_reserved(&stream("A", 3, i64::MAX / 2), &held)),
            10047
        );
    }

    #[test]
    fn account_info_lists_tiers_like_nats_server() {
        let file = stream("B", 1, 1_500);
        let memory = StreamConfig {
            storage: Storage::Memory,
            ..stream("M", 1, -1)
        };
        let used = |config, bytes, consumers| Used {
            config,
            bytes,
            consumers,
        };
        let info = tiered().info([used(&file, 1_466, 2), used(&memory, 2_757, 0)]);
        let text = String::from_utf8(json::to_vec(&info)).unwrap();
        let sums = r#""memory":2757,"storage":1466,"reserved_memory":0,"reserved_storage":1500,"streams":2,"consumers":2,"#;
        let none = r#""max_memory":0,"max_storage":0,"max_streams":0,"max_consumers":0,"max_ack_pending":0,"memory_max_stream_bytes":0,"storage_max_stream_bytes":0,"max_bytes_required":false"#;
        assert!(
            text.starts_with(&format!("{{{sums}\"limits\":{{{none}}}")),
            "{text}"
        );
        assert!(
            text.contains(&format!(
                r#""tiers":{{"R1":{{{sums}"limits":{{"max_memory":-1,"max_storage":2000,"max_streams":3,"#
            )),
            "{text}"
        );
        let idle = r#""R3":{"memory":0,"storage":0,"reserved_memory":0,"reserved_storage":0,"streams":0,"consumers":0,"limits":{"max_memory":-1,"max_storage":9000,"#;
        assert!(text.contains(idle), "{text}");
    }
}
