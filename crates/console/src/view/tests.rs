//! What each viewer gets from the reports of a cluster, a gateway and a leaf node.

use serde_json::{Value, json};

use super::*;
use crate::api::{self, Answer};
use crate::snapshot::Snapshot;

/// Makes the name of a kind of thing.
type Namer<'a> = &'a dyn Fn(&str) -> String;

/// The report of `server`, in which every name has the form `<server>-<account>-<kind>`.
fn report(server: &str, cluster: &str, links: &Value) -> Report {
    let each = |make: &dyn Fn(&str, Namer<'_>) -> Value| {
        ["A", "B", "$G"].map(|account| make(account, &|kind| format!("{server}-{account}-{kind}")))
    };
    let clients = each(
        &|account, name| json!({"cid": 1, "kind": "Client", "account": account, "name": name("client")}),
    );
    serde_json::from_value(json!({
        "server": {
            "server_id": server, "server_name": server, "cluster_name": cluster,
            "health_error": format!("{server}-B-stream is damaged"), "tiers": [{"name": format!("{server}-B-tier")}],
        },
        "links": links,
        "clients": clients,
        "closed_clients": clients,
        "replicas": each(&|account, name| json!({
            "account": account, "is_leader": true, "config": {"name": name("stream")},
            "consumers": [{"name": name("consumer"), "server": server}],
        })),
        "mqtt": each(&|account, name| json!({"account": account, "name": name("session")})),
        "accounts": each(&|account, name| json!({"name": account, "label": name("usage"), "usage": [{}]})),
        "findings": each(&|account, name| json!({
            "rule": "tier_failing", "account": account, "stream": name("stream"), "cause": name("stream"),
        })),
    }))
    .unwrap()
}

/// `own` and `peer` are a cluster with a gateway to `far`. The leaf node `edge` shares the account A.
fn answers() -> Answers {
    let link =
        |kind, remote| json!({"kind": kind, "remote": remote, "account": "A", "is_unrestricted": true});
    let reports = vec![
        report(
            "own",
            "east",
            &json!([link("route", "peer"), link("gateway", "west")]),
        ),
        report(
            "peer",
            "east",
            &json!([link("route", "own"), link("leaf", "edge")]),
        ),
        report("far", "west", &json!([link("gateway", "east")])),
        report("edge", "", &json!([link("hub", "peer")])),
    ];
    Answers {
        reports,
        ..Answers::default()
    }
}

/// A user who may send all requests but those that contain one of `denied`.
fn user(account: &str, denied: &'static [&'static str]) -> User {
    User {
        account: account.to_owned(),
        has_grants: false,
        may_request: Box::new(|subject| !denied.iter().any(|part| subject.contains(part))),
    }
}

fn snapshot(viewer: &Viewer, answers: Answers) -> Snapshot {
    let position = Position {
        routed: ["peer".to_owned()].into(),
        is_alone: false,
    };
    Snapshot::merge(&viewer.restrict(answers, &position), &Snapshot::default(), 1000)
}

fn page(snapshot: &Snapshot, endpoint: &str) -> Value {
    match api::answer(snapshot, endpoint, &|_| None) {
        Ok(Answer::Json(page)) => page,
        _ => Value::Null,
    }
}

fn all_pages(viewer: &Viewer, answers: Answers) -> String {
    let snapshot = snapshot(viewer, answers);
    api::ENDPOINTS
        .map(|endpoint| page(&snapshot, endpoint).to_string())
        .concat()
}

/// The other servers with their accounts, of which any page shows a name.
fn seen(viewer: &Viewer, answers: Answers) -> Vec<String> {
    let text = all_pages(viewer, answers);
    let all =
        ["peer", "far", "edge"].map(|server| ["A", "B", "$G"].map(|account| format!("{server}-{account}")));
    all.concat()
        .into_iter()
        .filter(|start| text.contains(start))
        .collect()
}

#[test]
fn each_viewer_sees_its_own_account_where_that_reaches() {
    assert_eq!(seen(&Viewer::Anybody, answers()), [""; 0]);
    assert_eq!(seen(&Viewer::Guest(user("$G", &[])), answers()), ["peer-$G"]);
    assert_eq!(
        seen(&Viewer::Account(user("A", &[])), answers()),
        ["peer-A", "far-A", "edge-A"]
    );
    assert_eq!(
        seen(&Viewer::Account(user("B", &[])), answers()),
        ["peer-B", "far-B"]
    );
    assert_eq!(seen(&Viewer::System(user("SYS", &[])), answers()).len(), 9);
    let mut restricted = answers();
    restricted.reports[3].links[0].is_unrestricted = false;
    assert_eq!(
        seen(&Viewer::Account(user("A", &[])), restricted),
        ["peer-A", "far-A"]
    );
}

#[test]
fn a_user_sees_only_what_it_may_ask_for() {
    let kinds = |user: User| {
        let text = all_pages(&Viewer::Account(user), answers());
        let all = ["stream", "consumer", "client", "session", "usage"].into_iter();
        all.filter(|kind| text.contains(&format!("peer-A-{kind}")))
            .collect::<Vec<_>>()
            .join(" ")
    };
    assert_eq!(kinds(user("A", &[])), "stream consumer client session usage");
    assert_eq!(kinds(user("A", &["$"])), "");
    assert_eq!(kinds(user("A", &["$JS"])), "client");
    assert_eq!(
        kinds(user("A", &["$SYS", "MSG.GET", "API.INFO", "CONSUMER.INFO"])),
        "stream"
    );
    assert_eq!(kinds(user("A", &["NAMES", "LIST"])), "client session usage");
    let granted = User {
        has_grants: true,
        ..user("A", &[])
    };
    assert!(!kinds(granted).contains("consumer"));
}

#[test]
fn without_a_login_the_own_cluster_has_states_and_counts() {
    let text = all_pages(&Viewer::Anybody, answers());
    assert!(text.contains("own-B-consumer"), "{text}");
    // The other server may be the one that has reduced its report.
    let mut reduced = answers();
    reduced.reports[1] = health(reduced.reports[1].clone(), false);
    assert!(!json!(reduced.reports[1]).to_string().contains("peer-"));
    for answers in [answers(), reduced] {
        let snapshot = snapshot(&Viewer::Anybody, answers);
        let (overview, servers) = (page(&snapshot, "overview"), page(&snapshot, "servers"));
        let peer = &servers["rows"][1];
        assert_eq!(
            json!([servers["total"], peer["state"], peer["replicas"]]),
            json!([2, "unhealthy", 3])
        );
        let tiers = &overview["findings"][1];
        assert_eq!(
            json!([overview["is_restricted"], tiers["count"], tiers["hidden"]]),
            json!([true, 6, 3])
        );
    }
}

#[test]
fn the_meta_state_names_only_held_streams_and_a_hidden_leader_is_not_called_healthy() {
    let member = |name, cluster| json!({"name": name, "cluster": cluster, "is_online": true});
    let assigned = |name, servers| json!({"account": "A", "config": {"name": name}, "servers": servers});
    let mut answers = answers();
    answers.reports[0] = serde_json::from_value(json!({
        "server": {"server_name": "own", "cluster_name": "east"},
        "meta": {
            "is_current": true,
            "members": [member("own", "east"), member("peer", "east"), member("far", "west")],
            "assignments": [assigned("HELD", json!(["own", "peer"])), assigned("far-A-stream", json!(["far"]))],
        },
        "replicas": [{"account": "A", "config": {"name": "HELD"}, "group": {"leader": "peer"}}],
        "findings": [{"rule": "stream_unavailable", "account": "A", "stream": "far-A-stream"}],
    }))
    .unwrap();
    let snapshot = snapshot(&Viewer::Anybody, answers);
    let streams = page(&snapshot, "streams");
    let held = &streams["rows"][0];
    assert_eq!(
        json!([streams["total"], held["state"], held["leader"]]),
        json!([1, "hidden", "peer"])
    );
    let text = ["overview", "servers"]
        .map(|endpoint| page(&snapshot, endpoint).to_string())
        .concat();
    assert!(
        text.contains("stream_unavailable") && !text.contains("far"),
        "{text}"
    );
}

#[test]
fn a_server_decides_what_it_sends() {
    use Disclosure::{Everything, Health, Nothing};
    // For a server with users, one without, one whose console is off, and one outside the collector's cluster.
    for (audience, expected) in [
        ("anybody", [Health, Health, Health, Nothing]),
        ("guest", [Health, Everything, Health, Nothing]),
        ("account", [Everything, Everything, Health, Everything]),
        ("system", [Everything, Everything, Health, Everything]),
        ("of another version", [Nothing, Everything, Nothing, Nothing]),
    ] {
        let wanted = Wanted::decode(
            json!({"collector": "id", "audience": audience})
                .to_string()
                .as_bytes(),
        );
        let disclosures = [0, 1, 2, 3].map(|case| {
            let asked = Asked {
                is_open: case > 0,
                has_console: case != 2,
                is_from_cluster: case != 3,
            };
            Disclosure::to(&wanted, asked)
        });
        assert_eq!(disclosures, expected, "{audience}");
    }
}
