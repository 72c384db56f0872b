//! Top-level keys of the store.

use super::{Key, Reload, Section};

/// The value is the rate of verification, in bytes per second.
pub(crate) static TOP: Section<Option<u64>> = Section {
    title: "Store",
    place: "",
    about: "nats-server does not have this.",
    keys: &[Key {
        names: &["store_verify_rate"],
        default: "64MB",
        example: "16MB",
        reload: Reload::Live,
        about: "Bytes per second that the [background verification](durability.md#background-verification) may read; at least `1MB`.",
        read: |key, value, rate, f| match f.own_size(key, value).map(u64::try_from) {
            Some(Ok(bytes @ RATE_MIN..)) => *rate = Some(bytes),
            Some(_) => f.error(value, format!("{key} must be at least 1MB")),
            None => {}
        },
    }],
};

/// A slower verification would not find damage in time to be of use. `1M` is a million.
const RATE_MIN: u64 = 1_000_000;

#[cfg(test)]
mod tests {
    use natterjack_conf::NoSource;

    use crate::tests::parse;

    fn load(rate: &str) -> Result<Option<u64>, String> {
        parse(&format!("store_verify_rate: {rate}"), "s.conf", &mut NoSource)
            .map(|options| options.store_verify_rate)
            .map_err(|errors| errors.concat())
    }

    #[test]
    fn the_rate_is_a_size_of_at_least_a_megabyte() {
        assert_eq!(load("16MB"), Ok(Some(16 << 20)));
        for rate in ["0", "-1", "64"] {
            assert!(load(rate).unwrap_err().contains("must be at least 1MB"), "{rate}");
        }
        assert!(load("fast").is_err());
    }
}
