//! Keys of a user's `limits`.

use std::num::NonZeroU64;

use natterjack_auth::limits::Limits;
use natterjack_conf::{Kind, Value};

use crate::loader::walk::Diagnostics;
use crate::table::{Key, Reload, Section};

pub(crate) static BLOCK: Section<Limits> = Section {
    title: "users.limits",
    place: "users: [ { limits: { … } } ]",
    about: "Each counts over all connections of the user to one server. nats-server does not have this.",
    keys: &[
        Key {
            names: &["messages_per_second"],
            default: "",
            example: "50",
            reload: Reload::Live,
            about: "Rate of published messages, above which the server reads more slowly.",
            read: |key, value, limits, f| limits.messages_per_second = at_least_one(key, value, f),
        },
        Key {
            names: &["bytes_per_second"],
            default: "",
            example: "64KB",
            reload: Reload::Live,
            about: "Rate of published bytes, with headers, above which the server reads more slowly.",
            read: |key, value, limits, f| limits.bytes_per_second = at_least_one(key, value, f),
        },
        Key {
            names: &["connections"],
            default: "",
            example: "2",
            reload: Reload::Live,
            about: "Maximum connections. Further logins are refused.",
            read: |key, value, limits, f| limits.connections = at_least_one(key, value, f),
        },
        Key {
            names: &["consumers"],
            default: "",
            example: "8",
            reload: Reload::Live,
            about: "Maximum consumers that the user owns on each stream, whatever the server; 32 for a user with grants.",
            read: |key, value, limits, f| limits.consumers = at_least_one(key, value, f),
        },
    ],
};

/// Other limits differ on whether 0 and -1 mean "none" or "unlimited", so both are errors here.
fn at_least_one(key: &str, value: &Value, f: &mut Diagnostics) -> Option<NonZeroU64> {
    let number = match key {
        "bytes_per_second" => f.own_size(key, value),
        _ => f.own_integer(key, value),
    };
    let limit = u64::try_from(number?).ok().and_then(NonZeroU64::new);
    if limit.is_none() {
        f.error(value, format!("{key} must be at least 1, or left out"));
    }
    limit
}

/// Reads a `limits` block.
pub(crate) fn read(value: &Value, f: &mut Diagnostics) -> Limits {
    let mut limits = Limits::default();
    let Kind::Map(map) = &value.kind else {
        f.mismatch(value, "map[string]interface {}");
        return limits;
    };
    for (name, value) in map {
        if !BLOCK.read(name, value, &mut limits, f) {
            f.error(value, format!("Unknown field {name:?} parsing user limits"));
        }
    }
    limits
}

#[cfg(test)]
mod tests {
    use natterjack_conf::NoSource;

    use crate::Options;
    use crate::tests::parse;

    fn load(text: &str) -> Result<Options, String> {
        parse(text, "l.conf", &mut NoSource).map_err(|errors| errors.concat())
    }

    #[test]
    fn limits_are_recorded_by_name_or_key() {
        let key = "UDXU4RCSJNZOIQHZNWXHXORDPRTGNJAHAHFRGZNEEJCPQTT2M7NLCNF4";
        let settings = load(&format!(
            "authorization {{ users: [ {{ user: a, limits: {{ bytes_per_second: 64KB }} }}, {{ user: b }} ] }}
             accounts {{ A {{ users: [ {{ nkey: {key}, Limits: {{ connections: 2 }} }},
                                      {{ user: c, nkey: \"\", limits: {{ messages_per_second: 5 }} }} ] }} }}"
        ))
        .unwrap();
        assert_eq!(settings.unsupported, []);
        let limits = &settings.logins.user_limits;
        assert_eq!(limits.keys().collect::<Vec<_>>(), [key, "a", "c"]);
        assert_eq!(limits["a"].bytes_per_second.unwrap().get(), 65_536);
        assert_eq!(limits[key].connections.unwrap().get(), 2);
        assert_eq!(limits["c"].messages_per_second.unwrap().get(), 5);
    }

    #[test]
    fn invalid_limits_are_refused() {
        for (limits, expected) in [
            ("5", "expected a block"),
            ("{ connections: 0 }", "connections must be at least 1"),
            ("{ bytes_per_second: -1 }", "bytes_per_second must be at least 1"),
            ("{ messages_per_second: 0.5 }", "expected an integer"),
            ("{ messages: 5 }", "Unknown field \"messages\""),
            ("{ consumers: 0 }", "consumers must be at least 1"),
        ] {
            let text = format!("authorization {{ users: [ {{ user: a, limits: {limits} }} ] }}");
            let error = load(&text).unwrap_err();
            assert!(error.contains(expected), "{limits}: {error}");
        }
    }
}
