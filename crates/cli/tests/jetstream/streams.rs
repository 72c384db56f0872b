//! Streams and consumers beyond the notes: errors, JSON, searches, replay.

use crate::support::Server;
use crate::tool::{fails, json, ok, run, start};

#[test]
fn errors_reach_the_person() {
    let server = Server::start();
    assert_eq!(
        fails(&server, "str info ORDERS"),
        "natterjack: stream not found (10059)\n"
    );
    assert!(fails(&server, "str add ORDERS --subjects a --max-age soon").contains("'soon'"));
    assert!(fails(&server, "str add 'a b' --subjects a").contains("not a valid name"));
    assert!(fails(&server, "str rm ORDERS").contains("stream not found"));
    assert!(fails(&server, "kv get B a").contains("bucket \"B\" was not found"));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, r#"{"name": "A", "retention": "LIMITS"}"#).unwrap();
    let error = fails(&server, &format!("str add --config {}", file.path().display()));
    assert!(
        error.ends_with("retention is \"LIMITS\": expected one of limits, interest, workqueue\n"),
        "{error}"
    );
    assert!(fails(&server, "str add").contains("name of the stream is missing"));
    assert!(fails(&server, "pub -J nobody.listens x").contains("no stream listens"));
}

#[test]
fn an_edit_that_costs_messages_wants_force() {
    let server = Server::start();
    ok(&server, "str add S --subjects s --defaults");
    ok(&server, "pub s x --count 5 -q");
    assert!(fails(&server, "str edit S --max-msgs 2").contains("--force"));
    ok(&server, "str edit S --max-msgs 5");
    let said = run(&server, "str edit S --max-msgs 4 --dry-run");
    assert!(
        said.code == 1 && said.out.contains("+ max_msgs: 4") && said.err.contains("deletes 1 message"),
        "{said:?}"
    );
    ok(&server, "str edit S --max-msgs 2 -f");
    assert_eq!(json(&server, "str state S -j")["state"]["messages"], 2);
}

#[test]
fn a_work_queue_is_viewed_without_a_consumer() {
    let server = Server::start();
    ok(
        &server,
        "str add W --subjects 'w.*' --retention work --no-allow-direct --defaults",
    );
    ok(&server, "pub -J w.{{Count}} job{{Count}} --count 4 -H K:v");
    let page = run(&server, "str view W 3 --raw");
    assert!(
        page.out == "job1\njob2\njob3\n" && page.err.contains("--id 4"),
        "{page:?}"
    );
    assert_eq!(ok(&server, "str view W --raw --subject w.2 --since 1h"), "job2\n");
    assert!(ok(&server, "str view W --id 4").contains("K: v"));
    assert!(fails(&server, "sub --stream W").contains("stream W is a work queue"));
    assert_eq!(json(&server, "str state W -j")["state"]["messages"], 4);
}

#[test]
fn lists_reports_and_counts_as_json() {
    let server = Server::start();
    ok(&server, "str add S --subjects 's.*' --defaults");
    ok(&server, "pub -J s.a x --count 3 -q");
    ok(&server, "pub -J s.b x");
    assert_eq!(json(&server, "str ls -j"), serde_json::json!(["S"]));
    assert_eq!(
        json(&server, "str subjects S -j"),
        serde_json::json!({"s.b": 1, "s.a": 3})
    );
    assert_eq!(json(&server, "str report --json")[0]["messages"], 4);
    assert_eq!(ok(&server, "str find --empty -n"), "");
    assert_eq!(ok(&server, "str find --consumers 1 -n"), "S\n");
    ok(&server, "str rmm S 2 -f");
    assert_eq!(json(&server, "str gaps S --json"), serde_json::json!([[2, 2]]));
    assert_eq!(json(&server, "str get S 1 -j")["subject"], "s.a");
    assert!(ok(&server, "str get S -S s.b").contains("S#4"));
    assert_eq!(ok(&server, "str view S 2 --raw --subject s.a"), "x\nx\n");
    assert_eq!(
        json(&server, "account info --json")["account_usage"]["streams"],
        1
    );
}

#[test]
fn a_stream_is_replayed() {
    let server = Server::start();
    ok(&server, "str add S --subjects 's.*' --defaults");
    ok(&server, "pub -J s.a one -H K:v");
    ok(&server, "pub -J s.b two");
    let copies = start(&server, "sub 'again.>' --count 2");
    ok(&server, "str replay S --speed 0 --to 'again.{{Subject}}'");
    let copies = copies.rest();
    assert!(
        copies.contains("\"again.s.a\"\nK: v\n\none") && copies.contains("\"again.s.b\""),
        "{copies}"
    );
    assert!(fails(&server, "str replay S").contains("--to"));
}

#[test]
fn a_replay_into_its_own_stream_ends() {
    let server = Server::start();
    ok(&server, "str add S --subjects 's.*' --defaults");
    // More than one batch, so that the first copies are stored while originals are still pending.
    ok(&server, "pub s.a x --count 1200 -q");
    ok(&server, "pub -J s.a x");
    let said = ok(&server, "str replay S --speed 0 --to s.copy");
    assert_eq!(said, "Published 1201 messages from S\n");
}

#[test]
fn a_replay_ends_if_its_pulls_bring_nothing() {
    let server = Server::configured("jetstream { limits { max_request_batch: 1 } }");
    ok(&server, "str add S --subjects s --defaults");
    ok(&server, "pub -J s x");
    assert!(fails(&server, "str replay S --to copy").contains("stopped after 0 messages"));
}

#[test]
fn consumers_are_copied_paused_and_edited() {
    let server = Server::start();
    ok(&server, "str add S --subjects s --defaults");
    ok(
        &server,
        "con add S A --pull --max-deliver 3 --backoff linear --backoff-steps 2 --defaults",
    );
    ok(&server, "con cp S A B --max-pending 7");
    let copy = json(&server, "con info S B -j");
    assert_eq!(
        (&copy["config"]["max_ack_pending"], &copy["config"]["max_deliver"]),
        (&7.into(), &3.into())
    );
    assert!(ok(&server, "con edit S B --description hi").contains("Description: hi"));
    assert!(ok(&server, "con pause S B 1h").contains("(1h0m0s)"));
    assert_eq!(json(&server, "con state S B -j")["paused"], true);
    ok(&server, "con resume S B");
    assert!(fails(&server, "con next S B --wait 100ms").contains("no messages within 100ms"));
    ok(&server, "con rm S B -f");
    assert!(ok(&server, "con report S").contains("Consumer report for S with 1 consumer "));
}
