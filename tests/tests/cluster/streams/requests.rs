//! Malformed requests, pages of lists and counts of requests in a cluster. Expected answers are those of nats-server 2.15.1.

use async_nats::Client;
use natterjack_tests::{Outcome, eventually, patient, run_within};
use serde_json::{Value, json};

use crate::faults::outages::{
    LIMIT, SOON, ask, ask_until, durable, is_done, operator, stream, whole_cluster,
};

/// A call, its body, and the error code of its answer; 0 for success.
type Case = (&'static str, &'static str, u64);

/// Requests of account `A`, whose stream `S` has three replicas and `ONE` has one. Both have a consumer `c`.
const OF_ACCOUNT: &[Case] = &[
    ("STREAM.LEADER.STEPDOWN.S", "{x", 10025),
    ("STREAM.LEADER.STEPDOWN.ONE", "{x", 0),
    ("STREAM.LEADER.STEPDOWN.NONE", "{x", 10059),
    ("CONSUMER.LEADER.STEPDOWN.S.c", "[]", 10025),
    ("CONSUMER.LEADER.STEPDOWN.ONE.c", "{x", 0),
    ("CONSUMER.LEADER.STEPDOWN.S.none", "{x", 10014),
    ("CONSUMER.LEADER.STEPDOWN.NONE.c", "{x", 10059),
    ("STREAM.PEER.REMOVE.S", "", 10003),
    ("STREAM.PEER.REMOVE.S", "x", 10025),
    ("STREAM.PEER.REMOVE.S", r#"{"peer":"n9"}"#, 10040),
    ("STREAM.PEER.REMOVE.S", r#"{"peer":"n1","peer_id":"x"}"#, 10025),
    ("STREAM.PEER.EVACUATE.NONE", "", 10003),
    ("STREAM.PEER.EVACUATE.NONE", r#"{"peer":"n1"}"#, 10059),
    ("CONSUMER.PEER.REMOVE.S.c", r#"{"peer_id":"x"}"#, 10025),
    ("CONSUMER.PEER.EVACUATE.S.none", r#"{"peer":"n1"}"#, 10014),
    ("STREAM.CANCEL_MOVE.S", "{x", 10129),
    ("ACCOUNT.STREAM.MOVE.A.S", "{x", 10025),
    ("ACCOUNT.STREAM.MOVE.A.S", "", 10005),
    ("ACCOUNT.STREAM.MOVE.A.NONE", "", 10059),
    ("ACCOUNT.STREAM.CANCEL_MOVE.A.S", "", 10129),
    // Text that is no JSON counts as an empty body.
    ("CONSUMER.LEADER.STEPDOWN.S.c", "x", 0),
    ("STREAM.LEADER.STEPDOWN.S", "x", 0),
];

/// Requests of the system account.
const OF_SYSTEM: &[Case] = &[
    ("SERVER.REMOVE", "", 10003),
    ("SERVER.REMOVE", "x", 10025),
    ("SERVER.REMOVE", r#"{"peer":""}"#, 10044),
    ("SERVER.REMOVE", r#"{"peer_id":"n1"}"#, 10044),
    ("SERVER.EVACUATE", "{}", 10003),
    ("SERVER.EVACUATE", r#"{"peer":"n9"}"#, 10044),
    ("SERVER.EVACUATE", r#"{"peer":"n1","peer_id":"x"}"#, 10044),
    ("META.RESCUE", "", 10003),
    ("META.RESCUE", r#"{"quorum_needed":"a"}"#, 10025),
    ("META.RESCUE", r#"{"quorum_needed":-1}"#, 10224),
    ("ACCOUNT.STREAM.MOVE.NOBODY.S", "{x", 10025),
    ("ACCOUNT.STREAM.MOVE.A.S", r#"{"server":"n9"}"#, 10044),
    (
        "ACCOUNT.STREAM.MOVE.A.S",
        r#"{"server":"n1","cluster":"C9"}"#,
        10044,
    ),
    (
        "ACCOUNT.STREAM.MOVE.A.S",
        r#"{"server":"n1","domain":"D"}"#,
        10044,
    ),
    (
        "ACCOUNT.STREAM.MOVE.A.S",
        r#"{"server":"n1","cluster":"C1"}"#,
        10005,
    ),
    ("META.LEADER.STEPDOWN", "{x", 10025),
    ("META.LEADER.STEPDOWN", "x", 0),
];

async fn check(client: &Client, cases: &[Case]) -> Outcome {
    for (call, body, expected) in cases {
        let answer = patient::api(client, call, body).await?;
        let code = answer["error"]["err_code"].as_u64().unwrap_or(0);
        assert_eq!(code, *expected, "{call} {body}: {answer}");
    }
    Ok(())
}

#[test]
fn malformed_requests_get_nats_servers_error_codes() -> Outcome {
    run_within(LIMIT, async {
        let servers = whole_cluster(3).await?;
        stream(&servers[0], 3).await?;
        let client = servers[0].client().await?;
        ask_until(&client, "STREAM.CREATE.ONE", &json!({"name": "ONE"}), is_done).await?;
        let mut consumer = durable("c", 0);
        consumer["stream_name"] = json!("ONE");
        ask_until(&client, "CONSUMER.CREATE.ONE.c", &consumer, is_done).await?;
        check(&client, OF_ACCOUNT).await?;
        check(&operator(&servers[0]).await?, OF_SYSTEM).await
    })
}

#[test]
fn a_page_behind_the_last_entry_is_empty() -> Outcome {
    run_within(LIMIT, async {
        let servers = whole_cluster(2).await?;
        stream(&servers[0], 2).await?;
        let client = servers[0].client().await?;
        for (call, field, total) in [
            ("STREAM.NAMES", "streams", 1),
            ("STREAM.LIST", "streams", 0),
            ("CONSUMER.NAMES.S", "consumers", 1),
            ("CONSUMER.LIST.S", "consumers", 0),
        ] {
            let first = ask_until(&client, call, &Value::Null, is_done).await?;
            assert_eq!(first["total"], 1, "{first}");
            let page = ask_until(&client, call, &json!({"offset": 9}), is_done).await?;
            assert_eq!(
                (&page["total"], &page["offset"]),
                (&json!(total), &json!(1)),
                "{page}"
            );
            assert_eq!(page[field], json!([]), "{page}");
        }
        Ok(())
    })
}

#[test]
fn refusals_count_as_errors_of_the_api() -> Outcome {
    run_within(LIMIT, async {
        let mut servers = whole_cluster(3).await?;
        let held = stream(&servers[0], 1).await?[0];
        let client = servers[(held + 1) % 3].client().await?;
        let replicated = json!({"name": "R", "num_replicas": 3});
        ask_until(&client, "STREAM.CREATE.R", &replicated, is_done).await?;
        let errors = async || {
            let info = ask_until(&client, "INFO", &Value::Null, is_done).await?;
            Outcome::Ok(info["api"]["errors"].as_u64())
        };
        let before = errors().await?;
        let is_refused = |answer: &Value| !is_done(answer);
        ask_until(&client, "STREAM.MSG.DELETE.R", &json!({"seq": 9}), is_refused).await?;
        assert!(errors().await? > before, "a missing message");
        servers[held].kill().await?;
        let is_offline = |answer: &Value| answer["error"]["err_code"] == 10118;
        ask_until(&client, "STREAM.INFO.S", &Value::Null, is_offline).await?;
        let before = errors().await?;
        ask_until(&client, "STREAM.INFO.S", &Value::Null, is_offline).await?;
        assert!(errors().await? > before, "an offline stream");
        Ok(())
    })
}

#[test]
fn an_account_moves_its_own_stream_and_no_other() -> Outcome {
    run_within(LIMIT, async {
        let servers = whole_cluster(2).await?;
        let held = format!("n{}", stream(&servers[0], 1).await?[0] + 1);
        let client = servers[0].client().await?;
        let foreign = ask(&client, "ACCOUNT.STREAM.MOVE.SYS.S", &Value::Null).await;
        assert!(foreign.is_err(), "{foreign:?}");
        let off = json!({"server": held});
        let moved = eventually("the move", SOON, || async {
            let _asked_again = ask(&client, "ACCOUNT.STREAM.MOVE.A.S", &off).await;
            let info = ask_until(&client, "STREAM.INFO.S", &Value::Null, is_done).await?;
            let leader = info["cluster"]["leader"].as_str();
            Ok(leader.is_some_and(|leader| leader != held).then_some(info))
        })
        .await?;
        assert_eq!(moved["state"]["messages"], 3);
        Ok(())
    })
}

/// With several replicas an election would decide, and a stalled server can lose it.
#[test]
fn the_requesters_server_leads_a_new_stream_unless_it_leads_more() -> Outcome {
    run_within(LIMIT, async {
        let servers = whole_cluster(3).await?;
        for (name, at, leader) in [("A", 2, "n3"), ("B", 0, "n1"), ("C", 0, "n2"), ("D", 1, "n2")] {
            let (client, config) = (
                servers[at].client().await?,
                json!({"name": name, "num_replicas": 1}),
            );
            let made = ask_until(&client, &format!("STREAM.CREATE.{name}"), &config, is_done).await?;
            assert_eq!(made["cluster"]["leader"], leader, "stream {name}");
        }
        Ok(())
    })
}
