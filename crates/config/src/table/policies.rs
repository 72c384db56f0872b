//! Keys of `consumer_policies`.

use natterjack_conf::{Kind, Value};
use natterjack_jsapi::extensions::{ConsumerPolicy, PREFIX};

use super::{Key, Reload, Section};
use crate::loader::walk::Diagnostics;

/// The top-level key.
pub(crate) static TOP: Section<Vec<ConsumerPolicy>> = Section {
    title: "Consumer policies",
    place: "",
    about: "nats-server does not have these.",
    keys: &[Key {
        names: &["consumer_policies"],
        default: "",
        example: "[ { stream: ORDERS, order_by: subject } ]",
        reload: Reload::Live,
        about: "[Order per key, dead letters and delayed retries](ordering-reference.md#policies) for the consumers that match.",
        read: |_, value, policies, f| read_list(value, policies, f),
    }],
};

/// Keys of one policy.
pub(crate) static POLICY: Section<ConsumerPolicy> = Section {
    title: "consumer_policies",
    place: "consumer_policies: [ { … } ]",
    about: "In a pattern, `*` stands for any text. Each setting comes from the first matching policy that has it.",
    keys: &[
        Key {
            names: &["account"],
            default: "\"*\"",
            example: "SHOP",
            reload: Reload::Live,
            about: "Pattern of account names.",
            read: |key, value, policy, f| read_pattern(key, value, &mut policy.account, f),
        },
        Key {
            names: &["stream"],
            default: "\"*\"",
            example: "ORDERS",
            reload: Reload::Live,
            about: "Pattern of stream names.",
            read: |key, value, policy, f| read_pattern(key, value, &mut policy.stream, f),
        },
        Key {
            names: &["consumer"],
            default: "\"*\"",
            example: "\"billing-*\"",
            reload: Reload::Live,
            about: "Pattern of consumer names.",
            read: |key, value, policy, f| read_pattern(key, value, &mut policy.consumer, f),
        },
        Key {
            names: &["order_by"],
            default: "",
            example: "\"tokens:2,3\"",
            reload: Reload::Live,
            about: "The key whose messages are delivered one at a time: `subject`, `tokens:…` or `header:…`.",
            read: read_setting,
        },
        Key {
            names: &["dead_letter"],
            default: "",
            example: "\"dead.{stream}.{consumer}\"",
            reload: Reload::Live,
            about: "Subject for the messages that are terminated or exhaust `max_deliver`.",
            read: read_setting,
        },
        Key {
            names: &["max_delayed"],
            default: "",
            example: "10000",
            reload: Reload::Live,
            about: "Delayed retries that do not count against `max_ack_pending`.",
            read: read_setting,
        },
        Key {
            names: &["on_dead_letter"],
            default: "",
            example: "block",
            reload: Reload::Live,
            about: "`block` stops a key at its dead letter, and `continue` lets it go on.",
            read: read_setting,
        },
        Key {
            names: &["on_disconnect"],
            default: "",
            example: "redeliver",
            reload: Reload::Live,
            about: "`redeliver` repeats the deliveries of a closed connection at once, and `wait` after their ack wait.",
            read: read_setting,
        },
        Key {
            names: &["dead_letter_expired"],
            default: "true",
            example: "false",
            reload: Reload::Live,
            about: "Whether messages that expire unprocessed become dead letters.",
            read: read_setting,
        },
    ],
};

fn read_list(value: &Value, policies: &mut Vec<ConsumerPolicy>, f: &mut Diagnostics) {
    let Kind::List(entries) = &value.kind else {
        return f.expected(value, "a list for \"consumer_policies\"");
    };
    for entry in entries {
        let (mut policy, errors) = (ConsumerPolicy::default(), f.errors.len());
        for (key, value) in f.entries("consumer_policies", entry) {
            if !POLICY.read(key, value, &mut policy, f) {
                f.unknown(key, value);
            }
        }
        if policy.settings.is_empty() && f.errors.len() == errors {
            f.error(
                entry,
                "a consumer policy needs order_by, dead_letter or max_delayed",
            );
        }
        policies.push(policy);
    }
}

pub(super) fn read_pattern(key: &str, value: &Value, pattern: &mut String, f: &mut Diagnostics) {
    // Stream and consumer names cannot contain `>`, which is an easy slip for `*`.
    match value
        .as_text()
        .filter(|text| !text.is_empty() && !text.contains('>'))
    {
        Some(text) => text.clone_into(pattern),
        None => f.expected(value, &format!("a name for {key:?}, with \"*\" for any text")),
    }
}

fn read_setting(key: &str, value: &Value, policy: &mut ConsumerPolicy, f: &mut Diagnostics) {
    let text = match &value.kind {
        Kind::Text(text) => text.clone(),
        Kind::Integer(n) => n.to_string(),
        Kind::Bool(is_on) => is_on.to_string(),
        _ => return f.expected(value, &format!("a string or a number for {key:?}")),
    };
    if let Err(error) = policy.settings.set(&format!("{PREFIX}{key}"), &text) {
        f.error(value, format!("{key}: {}", error.problem));
    }
    if key == "dead_letter"
        && text
            .replace("{stream}", "")
            .replace("{consumer}", "")
            .contains(['{', '}'])
    {
        f.remark(
            value,
            &format!("{key}: only {{stream}} and {{consumer}} are filled in"),
        );
    }
}

#[cfg(test)]
mod tests {
    use natterjack_conf::NoSource;

    use super::*;
    use crate::Options;
    use crate::tests::parse;

    fn load(policy: &str) -> Result<Options, String> {
        parse(
            &format!("consumer_policies: [ {policy} ]"),
            "p.conf",
            &mut NoSource,
        )
        .map_err(|errors| errors.concat())
    }

    #[test]
    fn every_example_changes_the_policy() {
        let base = load("{ max_delayed: 1 }").unwrap();
        assert!(base.unsupported.is_empty());
        for key in POLICY.keys {
            let other = load(&format!(
                "{{ max_delayed: 1, {}: {} }}",
                key.names[0], key.example
            ))
            .unwrap();
            assert_ne!(
                other.consumer_policies, base.consumer_policies,
                "{}",
                key.names[0]
            );
        }
    }

    #[test]
    fn errors_name_the_key() {
        for (policy, named) in [
            ("{ order_by: key }", "order_by: \"key\" is not"),
            ("{ dead_letter: \"a.*\" }", "dead_letter: "),
            ("{ max_delayed: true }", "max_delayed: \"true\" is not"),
            ("{ max_delayed: { a: 1 } }", "\"max_delayed\""),
            ("{ stream: \">\", order_by: subject }", "\"stream\""),
            ("{ orderby: subject }", "unknown field \"orderby\""),
            ("{ stream: S }", "needs order_by"),
        ] {
            let error = load(policy).unwrap_err();
            assert!(
                error.starts_with("p.conf:1:") && error.contains(named),
                "{policy}: {error}"
            );
        }
    }
}
