//! The checks and their report, on constructed snapshots.

use std::collections::BTreeSet;

use natterjack_findings::consumer::Explanation;
use serde_json::{Value, json};

use super::report::Report;
use super::snapshot::JetStream;
use super::*;
use crate::server::meta::MetaGroup;
use crate::typed::from_value;

fn healthy() -> Snapshot {
    let mut snapshot = Snapshot {
        jetstream: JetStream::Available(Box::default()),
        ..Snapshot::default()
    };
    snapshot.info.headers = true;
    snapshot
}

/// A stream without limits, whose group has the servers `online` and `offline` besides `leader`.
fn stream(name: &str, leader: &str, online: &[&str], offline: &[&str]) -> Value {
    let peers = online.iter().chain(offline);
    let peers: Vec<Value> = peers
        .map(|name| json!({"name": name, "offline": offline.contains(name)}))
        .collect();
    json!({
        "name": name, "config": {"name": name, "num_replicas": peers.len() + 1}, "state": {"messages": 10},
        "cluster": {"name": "C", "leader": leader, "replicas": peers},
    })
}

fn with_streams(streams: impl IntoIterator<Item = Value>) -> Snapshot {
    let streams = streams
        .into_iter()
        .map(|stream| (String::new(), from_value(&stream).unwrap()));
    Snapshot {
        streams: streams.collect(),
        ..healthy()
    }
}

fn output(snapshot: &Snapshot, shows_all: bool) -> (String, Value) {
    let report = Report {
        outcomes: &examine(snapshot),
        is_system_user: false,
        shows_all,
    };
    let colors = regex::Regex::new("\x1b\\[\\d+m").unwrap();
    (
        colors.replace_all(report.render().as_str(), "").into_owned(),
        report.to_json(),
    )
}

#[test]
fn check_names_are_unique() {
    let names: Vec<_> = examine(&healthy()).iter().map(|outcome| outcome.name).collect();
    assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len());
}

#[test]
fn first_streams_give_hints_but_no_findings() {
    let snapshot = with_streams([
        stream("ONE", "a", &[], &[]),
        stream("THREE", "a", &["b", "c"], &[]),
    ]);
    let (text, findings) = output(&snapshot, false);
    assert!(
        text.ends_with(" checks, 0 findings\n") && text.lines().count() == 1,
        "{text}"
    );
    assert_eq!(findings, json!([]));
    let (text, _) = output(&snapshot, true);
    assert!(text.contains("hint streams without limits (2)"), "{text}");
    assert!(text.contains("This command changes the stream: "), "{text}");
}

#[test]
fn a_check_without_its_data_does_not_pass() {
    let mut snapshot = healthy();
    snapshot.add_gap(&[Source::Servers], &Gap::Missing("no login".into()));
    snapshot.add_gap(&[Source::Membership], &Gap::Partial("half".into()));
    let (text, entries) = output(&snapshot, true);
    for line in [
        "skip CPU usage: no login",
        "part offline servers: half",
        "ok   headers",
        "1 check incomplete: half",
    ] {
        assert!(text.lines().any(|shown| shown == line), "{line}: {text}");
    }
    let cpu = entries
        .as_array()
        .unwrap()
        .iter()
        .find(|entry| entry["check"] == "CPU usage");
    assert_eq!(cpu.unwrap()["status"], "skip");
    assert!(output(&snapshot, false).0.contains("8 checks not run: no login"));
}

#[test]
fn findings_are_grouped() {
    let snapshot = with_streams((0..1008).map(|n| stream(&format!("S{n}"), "a", &["b"], &["c"])));
    let (text, findings) = output(&snapshot, false);
    assert!(text.lines().count() < 15, "{text}");
    assert!(text.contains("server c: offline"), "{text}");
    assert!(
        text.contains("and 1003 more: server c is offline; another failure would stop it"),
        "{text}"
    );
    assert_eq!(findings.as_array().unwrap().len(), 1009);
}

#[test]
fn the_system_user_sees_a_lost_quorum_and_the_streams_of_all_accounts() {
    let lost = stream("S", "", &["a"], &["b", "c"]);
    let mut meta = lost["cluster"].clone();
    meta["cluster_size"] = 3.into();
    let data = json!({"meta_cluster": meta, "account_details": [{"name": "SHOP", "stream_detail": [lost]}]});
    let mut snapshot = healthy();
    snapshot.jsz = vec![json!({"server": {"name": "a"}, "data": data})];
    snapshot.meta = MetaGroup::all(&snapshot.jsz);
    snapshot.add_replicas().unwrap();
    let (text, _) = output(&snapshot, false);
    for part in [
        "cluster C: it has lost its quorum, with 1 of 3 servers online",
        "server b, server c: offline",
        "stream S of account SHOP: no leader: servers b, c are offline",
        "Run as a user of account SHOP",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert!(!text.contains("another failure"), "{text}");
}

#[test]
fn a_reached_look_ahead_is_a_finding() {
    for is_reached in [false, true] {
        let mut snapshot = healthy();
        let consumer = from_value(&json!({"stream_name": "S", "name": "C"})).unwrap();
        snapshot.consumers.push((String::new(), consumer));
        let status = json!({"ordering": {"look_ahead_reached": is_reached, "first_waiting_key": "k"}});
        snapshot
            .explanations
            .insert(0, (from_value(&status).unwrap(), Explanation::default()));
        let (text, _) = output(&snapshot, false);
        assert_eq!(
            text.contains("the oldest has the key \"k\""),
            is_reached,
            "{text}"
        );
    }
}

#[test]
fn only_this_machine_is_local() {
    for urls in [
        "nats://127.0.0.1:4222",
        "u:p@localhost",
        "ws://[::1]:80,0.0.0.0:1",
    ] {
        assert!(server::is_local(urls), "{urls}");
    }
    for urls in ["nats://10.0.127.1:4222", "localhost.example.com", "127.0.0.1,far"] {
        assert!(!server::is_local(urls), "{urls}");
    }
}
