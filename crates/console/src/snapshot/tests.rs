//! Merging reports of clusters in various states.

use natterjack_findings::Subject;
use serde_json::{Value, json};

use super::streams::Health;
use super::*;
use crate::report::from_page;

/// The report of a member of the cluster a, b, c, in which `offline` are down. R3 is on all of them, R1 on c.
fn report(name: &str, offline: &[&str], replicas: &Value) -> Report {
    let members = ["a", "b", "c"].map(|name| json!({"name": name, "is_online": !offline.contains(&name)}));
    let cached: &[&str] = if offline.contains(&"c") { &["cached"] } else { &[] };
    let assignments = json!([
        {"account": "A", "config": {"name": "R3"}, "servers": ["a", "b", "c"]},
        {"account": "A", "config": {"name": "R1"}, "servers": ["c"], "consumers": cached},
    ]);
    let meta = json!({"is_current": offline.len() < 2, "members": members, "assignments": assignments});
    serde_json::from_value(
        json!({"server": {"server_name": name}, "meta": meta, "replicas": replicas, "findings": []}),
    )
    .unwrap()
}

/// A replica of R3 with one consumer, which the leader serves.
fn replica(leader: &str, is_leader: bool, last_seq: u64) -> Value {
    let followers = json!([{"name": "b", "current": true}, {"name": "c", "lag": 500}]);
    json!([{
        "account": "A", "config": {"name": "R3"}, "is_leader": is_leader, "state": {"last_seq": last_seq},
        "group": {"leader": leader, "replicas": followers},
        "consumers": [{"name": "worker", "server": leader, "delivered": {"consumer_seq": last_seq / 2}}],
    }])
}

fn answers(reports: Vec<Report>) -> Answers {
    Answers {
        reports,
        ..Answers::default()
    }
}

fn first(answers: &Answers) -> Snapshot {
    Snapshot::merge(answers, &Snapshot::default(), 1000)
}

fn problems(snapshot: &Snapshot) -> Vec<String> {
    let line = |found: &Group| {
        let Subject {
            server,
            stream,
            consumer,
            ..
        } = &found.examples[0].subject;
        format!("{} {server}{stream}{consumer}", found.rule.id)
    };
    snapshot.findings.iter().map(line).collect()
}

#[test]
fn a_dead_server_takes_its_streams_offline_and_each_stream_is_listed_once() {
    let snapshot = first(&answers(vec![
        report("b", &["c"], &replica("a", false, 9)),
        report("a", &["c"], &replica("a", true, 10)),
    ]));
    let expected = ["server_offline c", "stream_unavailable R1"];
    assert_eq!(problems(&snapshot), expected);
    let [offline, degraded] = &snapshot.streams[..] else {
        panic!()
    };
    assert_eq!((&offline.stored, degraded.state), (&None, Health::Degraded));
    assert_eq!(degraded.stored.as_ref().unwrap().last_seq, 10);
    assert_eq!(
        (snapshot.consumers.len(), snapshot.consumers[1].is_live),
        (2, true)
    );
}

#[test]
fn a_leader_without_a_quorum_is_no_leader() {
    let snapshot = first(&answers(vec![report("a", &["b", "c"], &replica("a", true, 10))]));
    let found = problems(&snapshot);
    assert_eq!(found[1..3], ["no_meta_leader ", "stream_unavailable R1"]);
    assert_eq!(snapshot.findings[2].count, 2);
    assert!(snapshot.consumers.iter().all(|row| row.state == "offline"));
}

#[test]
fn what_only_a_server_without_a_report_knows_is_unknown() {
    let mut answers = answers(vec![report("a", &[], &replica("c", false, 10))]);
    answers.without_report.insert("c".to_owned());
    let assignments = answers.reports[0]
        .meta
        .as_mut()
        .unwrap()
        .assignments
        .as_mut()
        .unwrap();
    assignments[1].consumers.push("cached".to_owned());
    let snapshot = first(&answers);
    assert_eq!(problems(&snapshot), ["incomplete b"]);
    assert_eq!(
        (snapshot.findings[0].count, snapshot.streams[0].state),
        (2, Health::Unknown)
    );
    assert!(snapshot.consumers.iter().all(|row| row.state == "unknown"));
    assert_eq!(snapshot.streams[1].leader, "c");
    assert_eq!(snapshot.unreported().len(), 2);
}

#[test]
fn a_follower_far_behind_is_reported() {
    let reports = [("a", true), ("b", false), ("c", false)];
    let reports = reports.map(|(name, leads)| report(name, &[], &replica("a", leads, 10)));
    assert!(
        first(&answers(reports.into()))
            .streams
            .iter()
            .any(|row| row.state == Health::Behind)
    );
}

#[test]
fn findings_are_grouped_and_counted_once() {
    let finding =
        |n| json!({"rule": "nobody_pulls", "account": "A", "stream": "S", "consumer": format!("c{n}")});
    let findings: Value = (0..88)
        .chain(0..9)
        .map(finding)
        .chain([json!({"rule": "of_a_later_version"})])
        .collect();
    let report = from_page(
        &json!({"server": {"server_name": "s"}, "findings": findings, "a_field_of_a_later_version": 1}),
    );
    let snapshot = first(&answers(vec![report]));
    let [group] = &snapshot.findings[..] else { panic!() };
    assert_eq!(
        (group.rule.id, group.count, group.examples.len()),
        ("nobody_pulls", 88, 10)
    );
}

#[test]
fn the_first_charts_add_up_what_the_servers_have_recorded() {
    let recorded = |name, last_slot, rates: &[f32]| {
        let series: Value = rates.iter().map(|rate| json!([rate, 0, 0])).collect();
        let recording = json!({"last_slot": last_slot, "totals": series, "streams": {"A": {"R3": series}}});
        Report {
            recording: Some(from_page(&recording)),
            ..report(name, &[], &replica("a", name == "a", 1))
        }
    };
    let reports = vec![recorded("a", 9, &[1.0, 2.0, 3.0]), recorded("b", 9, &[10.0])];
    let snapshot = Snapshot::merge(&answers(reports), &Snapshot::default(), 95_000);
    let line = |history: &History| {
        history
            .0
            .iter()
            .map(|(at, values)| (*at, values[0]))
            .collect::<Vec<_>>()
    };
    let sums = [(70_000, 1.0), (80_000, 2.0), (90_000, 13.0)];
    assert_eq!(line(&snapshot.history), sums);
    let of_stream = |name| {
        line(
            &snapshot
                .streams
                .iter()
                .find(|row| row.name == name)
                .unwrap()
                .history,
        )
    };
    assert_eq!(of_stream("R3"), sums);
    assert_eq!(of_stream("R1"), [(70_000, 0.0), (95_000, 0.0)]);
}

#[test]
fn rates_are_unknown_until_the_second_sample_and_after_a_reset() {
    let at = |last_seq| answers(vec![report("a", &[], &replica("a", true, last_seq))]);
    let rates = |snapshot: &Snapshot| {
        let stream = snapshot.streams.iter().find(|row| row.name == "R3").unwrap();
        (stream.rate, snapshot.consumers[0].rate)
    };
    let mut snapshot = first(&at(100));
    assert_eq!(rates(&snapshot), (None, None));
    snapshot = Snapshot::merge(&at(300), &snapshot, 3000);
    assert_eq!(rates(&snapshot), (Some(100.0), Some(50.0)));
    snapshot = Snapshot::merge(&at(2), &snapshot, 4000);
    assert_eq!(rates(&snapshot), (None, None));
    for second in 5..5000 {
        snapshot = Snapshot::merge(
            &at(second * second),
            &snapshot,
            i64::try_from(second).unwrap() * 1000,
        );
    }
    let history = &snapshot.history.0;
    assert_eq!(history.back().unwrap().0 - history[0].0, 3_600_000);
    assert!(history.len() < 400, "{}", history.len());
}

#[test]
fn a_server_without_jetstream_is_remembered_for_a_while() {
    let core = |name: &str| from_page::<Report>(&json!({"server": {"server_name": name}, "findings": []}));
    let both = first(&answers(vec![core("a"), core("b")]));
    let soon = Snapshot::merge(&answers(vec![core("a")]), &both, 5000);
    assert_eq!(problems(&soon), ["server_offline b"]);
    assert!(
        Snapshot::merge(&answers(vec![core("a")]), &soon, 700_000)
            .findings
            .is_empty()
    );
}

#[test]
fn equal_names_in_two_domains_are_two_streams() {
    let leaf = |domain: &str| {
        let replicas = json!([{"account": "A", "config": {"name": "S"}, "is_leader": true}]);
        from_page::<Report>(
            &json!({"server": {"server_name": domain, "domain": domain}, "replicas": replicas, "findings": []}),
        )
    };
    let snapshot = first(&answers(vec![leaf("x"), leaf("y")]));
    assert_eq!((snapshot.streams.len(), snapshot.findings.len()), (2, 0));
}

#[test]
fn a_remote_stream_without_a_domain_is_shadowed_by_a_local_one() {
    let server = |name: &str, domain: &str, stream: &str| {
        let replicas = json!([{"account": "A", "config": {"name": stream}, "is_leader": true}]);
        from_page::<Report>(&json!({"server": {"server_name": name, "domain": domain}, "replicas": replicas}))
    };
    let snapshot = first(&answers(vec![
        server("hub", "", "S"),
        server("leaf", "", "S"),
        server("named", "edge", "S"),
        server("other", "", "T"),
    ]));
    let shadowed = snapshot.streams.iter().filter(|row| snapshot.is_shadowed(row));
    let sites: Vec<&str> = shadowed.map(|row| row.site.as_str()).collect();
    assert_eq!(sites, ["leaf"]);
}
