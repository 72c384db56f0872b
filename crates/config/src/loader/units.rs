//! Reads the numbers, sizes and durations of the keys that nats-server does not have. Text has the notation of the
//! command line tool.

use natterjack_conf::{Kind, Value};
use natterjack_text::units::{self, UnitError};

use super::walk::Diagnostics;

/// Without quotes, `5m` is this many times five.
const MILLION: i64 = 1_000_000;

impl Diagnostics {
    fn parse_units(
        &mut self,
        key: &str,
        value: &Value,
        parse: fn(&str) -> Result<i64, UnitError>,
    ) -> Option<i64> {
        let Some(text) = value.as_text() else {
            return self.integer(value);
        };
        parse(text)
            .map_err(|error| self.error(value, format!("{key}: {text:?} is {error}")))
            .ok()
    }

    pub(crate) fn own_integer(&mut self, key: &str, value: &Value) -> Option<i64> {
        self.parse_units(key, value, units::integer)
    }

    pub(crate) fn own_size(&mut self, key: &str, value: &Value) -> Option<i64> {
        self.parse_units(key, value, units::size)
    }

    /// Reads a duration in nanoseconds, which must be text and not negative.
    pub(crate) fn own_duration(&mut self, key: &str, value: &Value) -> Option<u64> {
        if value.as_text().is_some()
            && let Ok(nanos) = u64::try_from(self.parse_units(key, value, units::duration)?)
        {
            return Some(nanos);
        }
        self.error(
            value,
            format!("{key} must be a duration in quotes, such as \"5m\", and not negative"),
        );
        None
    }

    /// Like [`Self::own_duration`], but also takes seconds as a number, as the keys of nats-server beside it do.
    pub(crate) fn own_duration_or_seconds(&mut self, key: &str, value: &Value) -> Option<u64> {
        match value.kind {
            Kind::Integer(seconds) if seconds == 0 || seconds % MILLION != 0 => self.duration(key, value),
            _ => self.own_duration(key, value),
        }
    }
}

#[cfg(test)]
mod tests {
    use natterjack_conf::NoSource;

    use crate::Options;
    use crate::tests::parse;

    const SIZES: [&str; 6] = [
        "store_verify_rate: …",
        "pre_auth_max_bytes: …",
        "jetstream { memory_budget: … }",
        "jetstream { tiers { t { url: \"file:///a\", cache_size: … } } }",
        "jetstream { tiers { t { url: \"file:///a\", max_account_bytes: … } } }",
        "authorization { users: [ { user: a, limits { bytes_per_second: … } } ] }",
    ];
    const DURATIONS: [&str; 3] = [
        "jetstream { tiers { t { url: \"file:///a\", delete_delay: … } } }",
        "mqtt { max_session_expiry: … }",
        "authorization { oidc: [ { name: n, issuer: \"https://i\", audience: a, rules: [ { account: \"$G\" } ], keys_refresh: … } ] }",
    ];

    fn load(place: &str, value: &str) -> Result<Options, String> {
        let loaded = parse(&place.replace('…', value), "u.conf", &mut NoSource);
        let mut options = loaded.map_err(|errors| errors.concat())?;
        options.config_digest.clear();
        Ok(options)
    }

    #[test]
    fn text_has_the_units_of_the_command_line() {
        for place in SIZES {
            assert_eq!(
                load(place, "\"1.5 GiB\"").unwrap(),
                load(place, "1536MB").unwrap()
            );
        }
        for place in DURATIONS {
            assert_eq!(load(place, "\"0.5d\"").unwrap(), load(place, "\"12h\"").unwrap());
            assert!(load(place, "5m").unwrap_err().contains("in quotes"), "{place}");
            assert!(
                load(place, "\"1.000h\"").unwrap_err().contains("ambiguous"),
                "{place}"
            );
        }
    }

    #[test]
    fn an_ambiguous_number_is_refused_for_any_key() {
        let of_nats_server = ["max_payload: …\ndebug: true", "jetstream { max_file: … }"];
        for place in SIZES.into_iter().chain(of_nats_server) {
            for value in ["100.000", "1.000.000", "1.500GB", "\"100.000\"", "\"1,5GB\""] {
                assert!(load(place, value).is_err(), "{place} {value}");
            }
            for value in ["1,5GB", "1,5 GB", "1,000", "1,000,000"] {
                assert!(
                    load(place, value).unwrap_err().contains("has a comma"),
                    "{place} {value}"
                );
            }
        }
        load(
            "accounts { A { jetstream { max_streams: 1,max_consumers: 2 } } }",
            "",
        )
        .unwrap();
    }
}
