//! The boundaries of the rules: what is normal must not be reported. Tests with real servers cause each finding.

use natterjack_jsapi::account::AccountInfo;
use natterjack_jsapi::consumer::ConsumerInfo;
use serde_json::{Value, json};

use super::capacity::Usage;
use super::consumer::Explanation;
use super::*;

const SECOND: i64 = 1_000_000_000;
const NOW: GoTime = GoTime(1_800_000_000 * SECOND);

const fn ago(seconds: i64) -> GoTime {
    GoTime(NOW.0 - seconds * SECOND)
}

fn ids(problems: &[Problem]) -> Vec<&'static str> {
    problems.iter().map(|problem| problem.rule.id).collect()
}

/// The problems of a pull consumer whose worker left a minute ago, with `change` applied to it.
fn abandoned(change: impl FnOnce(&mut ConsumerInfo, &mut Explanation)) -> Vec<&'static str> {
    let mut info = ConsumerInfo {
        created: ago(60),
        ts: NOW,
        num_pending: 9,
        ..ConsumerInfo::default()
    };
    (info.config.durable_name, info.config.ack_wait) = ("C".into(), Nanos(30 * SECOND));
    let mut explanation = Explanation {
        next_age: Some(60 * SECOND),
        ..Explanation::default()
    };
    change(&mut info, &mut explanation);
    ids(&consumer::examine(&consumer::Facts {
        info: &info,
        status: None,
        explanation: Some(&explanation),
    }))
}

#[test]
fn only_a_backlog_without_a_worker_is_reported() {
    assert_eq!(abandoned(|_, _| {}), ["nobody_pulls"]);
    let normal: [fn(&mut ConsumerInfo, &mut Explanation); 7] = [
        |info, explanation| {
            (
                info.num_ack_pending,
                info.config.max_ack_pending,
                explanation.progress,
            ) = (1, 1, Occurrences::new(8, ago(5), NOW))
        },
        |_, explanation| explanation.next_age = Some(SECOND),
        |info, _| info.num_waiting = 1,
        |info, _| (info.num_ack_pending, info.delivered.last_active) = (1, Some(ago(20))),
        |info, _| info.ack_floor.last_active = Some(ago(1)),
        |info, _| {
            (info.config.durable_name, info.config.inactive_threshold) = (String::new(), Nanos(300 * SECOND))
        },
        |info, _| info.stream_name = "$MQTT_msgs".into(),
    ];
    for (number, change) in normal.into_iter().enumerate() {
        assert!(abandoned(change).is_empty(), "{number}");
    }
}

#[test]
fn few_redeliveries_are_reported_only_without_acks() {
    for (count, last_ack, expected) in [(10, 60, &["redeliveries"][..]), (9, 60, &[]), (10, 59, &[])] {
        let found = abandoned(|info, _| {
            (info.num_waiting, info.num_ack_pending, info.num_redelivered) = (1, count, count);
            info.ack_floor.last_active = Some(ago(last_ack));
        });
        assert_eq!(found, expected);
    }
}

#[test]
fn a_message_that_was_given_up_is_reported_for_an_hour() {
    for (seconds, expected) in [(3599, &["given_up"][..]), (3600, &[])] {
        let found = abandoned(|info, explanation| {
            (info.config.max_deliver, info.num_waiting, info.num_redelivered) = (2, 1, 500);
            explanation.given_up = Occurrences::new(500, ago(seconds), NOW);
        });
        assert_eq!(found, expected);
    }
}

#[test]
fn with_nats_server_the_info_shows_messages_that_were_given_up() {
    let mut info = ConsumerInfo {
        created: ago(1),
        ts: NOW,
        num_redelivered: 3,
        ..ConsumerInfo::default()
    };
    info.config.max_deliver = 2;
    assert_eq!(
        ids(&consumer::examine(&consumer::Facts {
            info: &info,
            status: None,
            explanation: None
        })),
        ["given_up"]
    );
}

#[test]
fn a_limit_is_near_from_80_percent() {
    let is_near = |used, limit| Usage::new("storage", used, limit).is_near_limit();
    assert!(is_near(80, 100) && is_near(u64::MAX, 1));
    assert!(!is_near(79, 100) && !is_near(0, 0) && !is_near(u64::MAX, -1));
    let mut account = AccountInfo::default();
    let tier = account.tiers.entry("R3".into()).or_default();
    (tier.storage, tier.limits.max_storage, tier.streams) = (10, 10, 4);
    let problem = capacity::examine_account(&capacity::of_account(&account)).unwrap();
    assert_eq!(problem.cause, "its limit for R3 storage is reached");
}

#[test]
fn reserved_storage_is_shown_but_is_no_shortage() {
    let varz = json!({"jetstream": {"stats": {"storage": 1, "reserved_storage": 20}, "config": {"max_storage": 20}}});
    assert_eq!(
        capacity::reserved(&varz),
        [Usage::new("reserved storage", 20, 20)]
    );
    assert!(capacity::shortage(&capacity::of_server(&varz)).is_none());
}

#[test]
fn a_certificate_is_reported_from_14_days_before_its_end() {
    let cause = |days: i64| {
        let varz = json!({"leaf": {"tls_cert_not_after": ago(-days * 86_400).to_string()}});
        let facts = server::Facts {
            varz: &varz,
            health_error: None,
            slowz: &Value::Null,
            now: NOW,
        };
        server::examine(&facts)
            .pop()
            .map(|problem| problem.cause)
            .unwrap_or_default()
    };
    assert_eq!(cause(14), "");
    assert!(cause(13).contains("leaf port expires in 13 days") && cause(-1).contains("has expired"));
}

#[test]
fn a_stream_is_overdue_after_two_intervals_and_a_round() {
    let mut status = natterjack_jsapi::extensions::tier::TierStatus::default();
    status.upload_interval = Nanos(300 * SECOND);
    for (state, seconds, expected) in [
        ("ok", 615, &[][..]),
        ("ok", 616, &["tier_unsaved"]),
        ("fenced", 616, &["tier_fenced"]),
    ] {
        (status.state, status.unsaved_age) = (state.into(), Nanos(seconds * SECOND));
        assert_eq!(ids(&tier::examine(&status)), expected);
    }
}
