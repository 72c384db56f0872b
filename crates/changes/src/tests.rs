//! The rules that need no server: wording, irreversible settings, and the bounds when requests fail.

use std::task::{Context, Poll, Waker};

use serde_json::{Value, json};

use crate::{Api, Count, Impact, JsonError, consumer, differences, stream};

/// A user who may make no further request.
struct Denied;

impl Api for Denied {
    async fn call(&self, _: &str, _: &Value) -> Option<Value> {
        None
    }
}

fn now(preview: impl Future<Output = Result<Impact, JsonError>> + Send) -> Impact {
    match std::pin::pin!(preview).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(impact) => impact.unwrap(),
        Poll::Pending => panic!("the preview waits"),
    }
}

fn info(config: &Value) -> Value {
    json!({"config": config, "ts": "2026-01-01T00:01:00Z", "state": {
        "messages": 2000, "bytes": 100_000, "first_seq": 1, "last_seq": 2500, "num_deleted": 500, "num_subjects": 10,
        "first_ts": "2026-01-01T00:00:00Z", "last_ts": "2026-01-01T00:00:50Z", "consumer_count": 1,
    }})
}

fn edit(old: &Value, new: &Value) -> Impact {
    now(stream::edit(&Denied, &info(old), new))
}

#[test]
fn differences_ignore_equivalent_values() {
    let old = json!({"a": 1, "b": ["x", "y"], "c": false, "d": 5, "backoff": [1, 2], "metadata": {"_nats.ver": "1"}});
    let new = json!({"a": 2, "b": ["y", "x"], "backoff": [2, 1], "e": true});
    let mut keys: Vec<String> = differences(&old, &new).into_iter().map(|d| d.key).collect();
    keys.sort();
    assert_eq!(keys, ["a", "backoff", "d", "e"]);
}

#[test]
fn only_none_is_a_difference_in_our_settings() {
    for key in ["natterjack.dead_letter", "natterjack.tier"] {
        let with = |value| json!({"metadata": {key: value}});
        assert_eq!(differences(&with("x"), &json!({})), []);
        assert_eq!(
            differences(&with("x"), &with("none"))[0].new,
            json!({key: "none"})
        );
    }
}

#[test]
fn counts_become_bounds_when_requests_fail() {
    for (new, expected) in [
        (json!({"MAX_MSGS": 500}), Count::Exactly(1500)),
        (json!({"max_msgs": 2000, "max_bytes": 100_000}), Count::Exactly(0)),
        (json!({"max_bytes": 25_000}), Count::AtMost(2000)),
        (json!({"max_bytes": 99_900}), Count::AtMost(6)),
        (json!({"max_age": 5_000_000_000u64}), Count::Exactly(2000)),
        (json!({"max_age": 30_000_000_000u64}), Count::AtMost(2000)),
        (json!({"max_age": 900_000_000_000u64}), Count::Exactly(0)),
        (json!({"max_msgs_per_subject": 1}), Count::Exactly(1990)),
        (json!({"max_msgs_per_subject": 100}), Count::AtMost(1891)),
        (json!({"retention": "interest"}), Count::AtMost(2000)),
    ] {
        let impact = edit(&json!({}), &new);
        assert_eq!(impact.deleted, expected, "{new}");
        assert_eq!(impact.is_harmless(), expected.number() == 0, "{new}");
    }
    let soon = edit(&json!({}), &json!({"max_age": 90_000_000_000u64}));
    assert_eq!(soon.to_string(), "lets 2,000 messages expire within ten minutes");
    let purge = now(stream::purge(
        &Denied,
        &info(&json!({})),
        &json!({"filter": "a", "seq": 1201}),
    ));
    assert_eq!(purge.to_string(), "deletes at most 1,200 messages of 2,000");
}

#[test]
fn irreversible_settings_count_only_when_they_change() {
    for key in [
        "sealed",
        "deny_delete",
        "deny_purge",
        "allow_msg_ttl",
        "allow_msg_schedules",
    ] {
        let on = json!({key: true});
        assert_eq!(edit(&json!({}), &on).effects[0].setting, key);
        assert!(edit(&on, &on).is_harmless(), "{key}");
    }
    for (old, new, setting) in [
        (
            json!({}),
            json!({"subject_delete_marker_ttl": 1}),
            "allow_msg_ttl",
        ),
        (json!({"mirror": {"name": "A"}}), json!({}), "mirror"),
        (json!({"num_replicas": 3}), json!({}), "num_replicas"),
    ] {
        assert_eq!(edit(&old, &new).effects[0].setting, setting);
    }
    assert!(edit(&json!({}), &json!({"num_replicas": 3})).is_harmless());
}

/// A server whose stream has this tier status.
struct Tiered(Value);

impl Api for Tiered {
    async fn call(&self, call: &str, _: &Value) -> Option<Value> {
        call.starts_with("STREAM.TIER.").then(|| self.0.clone())
    }
}

#[test]
fn the_backup_goes_with_the_stream_or_its_tier() {
    let with_tier = |tier| json!({"metadata": {"natterjack.tier": tier}});
    let (cold, none, plain) = (with_tier("cold"), with_tier("none"), json!({}));
    assert!(
        edit(&cold, &none)
            .to_string()
            .ends_with("backup in the tier cold")
    );
    for (old, new) in [(&cold, &plain), (&none, &none), (&plain, &none), (&none, &cold)] {
        assert!(edit(old, new).is_harmless(), "{old} to {new}");
    }
    for (state, inherited, effects) in [("ok", false, 1), ("fenced", false, 0), ("failing", true, 0)] {
        let by_policy =
            Tiered(json!({"tier": "cold", "state": state, "error": "why", "inherited": inherited}));
        assert_eq!(
            now(stream::edit(&by_policy, &info(&plain), &none)).effects.len(),
            effects
        );
        assert_eq!(
            now(stream::delete(&by_policy, &info(&plain))).effects.len(),
            1 + effects
        );
    }
}

#[test]
fn consumer_edits_that_lose_something() {
    let info = json!({"config": {"filter_subject": "a.*", "num_replicas": 3}, "num_ack_pending": 2});
    for (key, value, is_harmless) in [
        ("filter_subject", json!("a.>"), true),
        ("filter_subject", json!(""), true),
        ("filter_subject", json!("a.b"), false),
        ("num_replicas", json!(1), false),
        ("max_deliver", json!(1), false),
        ("inactive_threshold", json!(1), false),
        ("description", json!("x"), true),
    ] {
        let mut new = info["config"].clone();
        new[key] = value;
        assert_eq!(
            now(consumer::edit(&Denied, &info, &new)).is_harmless(),
            is_harmless,
            "{new}"
        );
    }
}
