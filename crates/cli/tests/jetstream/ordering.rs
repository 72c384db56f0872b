//! Order per key and dead letters: flags, `consumer explain`, `doctor` and `consumer redrive`.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::Server;
use crate::tool::{fails, json, ok, run};

pub(super) fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !condition() {
        assert!(Instant::now() < deadline, "not in time: {what}");
    }
}

pub(super) fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part}: {text}");
    }
}

fn messages(server: &Server, stream: &str) -> Value {
    json(server, &format!("str info {stream} --json"))["state"]["messages"].take()
}

/// Terminates `count` messages of `consumer`, and waits until the stream `DEAD` has `total`.
fn terminate(server: &Server, consumer: &str, count: u64, total: u64) {
    ok(server, &format!("con next S {consumer} --term --count {count}"));
    wait_until("dead letters", || messages(server, "DEAD") == total);
}

/// The stream `S` with the consumer `C`, whose dead letters go to the stream `DEAD`.
fn with_dead_letters(stream_flags: &str) -> Server {
    let server = Server::start();
    ok(
        &server,
        &format!("str add S --subjects 's.>' --defaults {stream_flags}"),
    );
    ok(&server, "str add DEAD --subjects dead --defaults");
    ok(&server, "con add S C --pull --dead-letter dead --defaults");
    server
}

#[test]
fn settings_are_set_kept_and_removed() {
    let server = Server::configured("consumer_policies: [{consumer: P, max_delayed: 7}]");
    ok(&server, "str add S --subjects 's.>' --defaults");
    let all = [
        "Order By: tokens:2",
        "Dead Letter Subject: dead",
        "Max Delayed: 5",
    ];
    for line in [
        "con add S C --target out --order-by tokens:2 --dead-letter dead --max-delayed 5 --defaults",
        "con edit S C --metadata team=a",
        "con copy S C D --target other --metadata team=b",
    ] {
        assert_has(&ok(&server, line), &all);
        assert_eq!(run(&server, "con info S C").err, "");
    }
    let edited = ok(&server, "con edit S C --order-by subject --no-dead-letter");
    assert_has(
        &edited,
        &["+ order_by: \"subject\"", "- dead_letter: \"dead\"", "team: a"],
    );
    assert!(!edited.contains("Dead Letter Subject"), "{edited}");
    assert_eq!(
        json(&server, "con info S C --json")["config"]["metadata"]["natterjack.dead_letter"],
        "none"
    );
    let copied = ok(&server, "con copy S C P --target third --no-max-delayed");
    assert_has(&copied, &["Max Delayed: 7 (from a policy)"]);
    assert_has(
        &ok(&server, "con edit S P --no-max-delayed"),
        &["Max Delayed: none"],
    );
    assert_has(
        &fails(&server, "con edit S C --order-by key"),
        &["--order-by: \"key\""],
    );
    assert_has(
        &fails(&server, "con edit S C --max-delayed 1 --no-max-delayed"),
        &["exclude"],
    );
}

#[test]
fn a_configuration_file_removes_a_setting_only_with_none() {
    let server = with_dead_letters("--storage file");
    ok(
        &server,
        "con edit S C --order-by subject --on-dead-letter block --dead-letter-expired",
    );
    let edited = ok(&server, "con edit S C --no-order-by");
    assert_has(
        &edited,
        &["- on_dead_letter: \"block\"", "Dead Letter Subject: dead"],
    );
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("consumer.json");
    let edit = |metadata: &str| {
        let config = format!(r#"{{"ack_policy":"explicit","metadata":{{{metadata}}}}}"#);
        std::fs::write(&file, config).unwrap();
        ok(
            &server,
            &format!("con edit S C --config {} --force", file.display()),
        )
    };
    assert_has(&edit(""), &["Dead Letter Subject: dead"]);
    let edited = edit(r#""natterjack.dead_letter":"none""#);
    assert_has(&edited, &["+ dead_letter: \"none\""]);
    assert!(json(&server, "con explain S C --json --state")["dead_letters"].is_null());
}

#[test]
#[ignore = "needs nats-server"]
fn nats_server_is_not_given_settings_silently() {
    let server = Server::nats_server("");
    ok(&server, "str add S --subjects s --defaults");
    assert_has(
        &fails(&server, "con add S C --pull --order-by subject"),
        &["needs Natterjack"],
    );
    let added = run(
        &server,
        "con add S C --pull --metadata natterjack.order_by=subject",
    );
    assert_has(&added.err, &["nats-server, which ignores natterjack.order_by"]);
    assert_has(&fails(&server, "con explain S C"), &["is nats-server"]);
}

#[test]
fn stuck_dead_letters_are_explained_and_reported() {
    let server = Server::start();
    ok(&server, "str add S --subjects s --defaults");
    ok(
        &server,
        "con add S C --pull --order-by header:K --dead-letter dead --max-delayed 5 --max-pending 1",
    );
    ok(&server, "pub -J s x -H K:a --count 2");
    ok(&server, "con next S C --term");
    wait_until("a failed attempt", || {
        ok(&server, "con explain S C").contains("cannot publish 1 dead letter")
    });
    let parts = [
        "Locked Keys: 1",
        "100,000 messages, not reached",
        "Not Yet Stored: 1",
        "Delayed Messages: 0",
    ];
    assert_has(&ok(&server, "con explain S C"), &parts);
    assert_eq!(
        json(&server, "con explain S C --json --state")["dead_letters"]["waiting"],
        1
    );
    let report = run(&server, "doctor").out;
    assert_has(
        &report,
        &["stuck dead letters", "natterjack consumer explain S C"],
    );
    assert!(!report.contains("max ack pending"), "{report}");
}

#[test]
fn redrive_returns_the_selected_dead_letters_of_one_consumer() {
    let server =
        with_dead_letters("--allow-rollup --transform-source 's.>' --transform-destination 's.in.>'");
    ok(
        &server,
        "con add S OTHER --pull --dead-letter dead --filter s.in.a --defaults",
    );
    ok(
        &server,
        "pub -J s.a one -H Nats-Msg-Id:1 -H Nats-Expected-Last-Sequence:0 -H Nats-Rollup:all -H A:b",
    );
    ok(&server, "pub -J s.b two --count 2");
    terminate(&server, "C", 3, 3);
    terminate(&server, "OTHER", 1, 4);
    let dry = ok(&server, "con redrive S C --dry-run");
    assert_has(&dry, &["3 dead letters", "s.in.a: terminated"]);
    for (filter, count) in [
        ("--subject '*.*.b'", 2),
        ("--reason max_deliver", 0),
        ("--first-seq 2 --last-seq 2", 1),
        ("--before 1h", 0),
        ("--after 1h --limit 2", 2),
    ] {
        let result = json(&server, &format!("con redrive S C --dry-run --json {filter}"));
        assert_eq!(result["selected"], count, "{filter}");
    }
    assert_has(&fails(&server, "con redrive S C"), &["--force"]);
    let first = ok(&server, "con redrive S C -f --subject s.in.b");
    assert_has(&first, &["Returned 2 dead letters"]);
    let second = json(&server, "con redrive S C -f --json");
    assert_eq!([&second["returned"], &second["already_returned"]], [1, 2]);
    assert_eq!(json(&server, "con info S OTHER --json")["num_pending"], 0);
    let copy = json(&server, "con next S C --json");
    let headers = &copy["headers"];
    assert_eq!(
        json!([
            copy["subject"],
            copy["payload"],
            headers["A"],
            headers["Nats-Msg-Id"]
        ]),
        json!(["s.in.a", "one", ["b"], ["1"]])
    );
    ok(&server, "con next S C --count 2");
    wait_until("the deletes", || messages(&server, "DEAD") == 1);
    assert_eq!(messages(&server, "S"), 3);
}

#[test]
fn redrive_keeps_what_the_consumer_no_longer_reads() {
    let server = with_dead_letters("--max-msgs 2");
    for (subject, total) in [("s.a", 2), ("s.b", 4)] {
        ok(&server, &format!("pub -J {subject} x --count 2"));
        terminate(&server, "C", 2, total);
    }
    ok(&server, "con edit S C --filter s.a");
    assert_has(
        &fails(&server, "con redrive S C -f"),
        &["no longer reads", "2 dead letters could not"],
    );
    ok(&server, "con next S C --count 2");
    wait_until("the deletes", || messages(&server, "DEAD") == 2);
}

#[test]
fn a_new_consumer_takes_large_dead_letters_of_the_one_that_it_replaces() {
    let server = Server::configured("max_payload: 4096");
    ok(&server, "str add S --subjects s --defaults");
    ok(&server, "str add DEAD --subjects dead --defaults");
    ok(&server, "con add S C --pull --dead-letter dead --defaults");
    let payload = "x".repeat(3000);
    ok(&server, &format!("pub -J s {payload}"));
    terminate(&server, "C", 1, 1);
    ok(&server, "con rm S C -f");
    ok(
        &server,
        "con add S NEW --pull --deliver new --dead-letter dead --defaults",
    );
    assert_has(
        &ok(&server, "con redrive S NEW -f"),
        &["deleted consumer \"C\"", "Returned 1"],
    );
    assert_eq!(json(&server, "con next S NEW --json")["payload"], payload);
}

#[test]
fn a_blocked_key_is_reported_and_skipped() {
    let server = with_dead_letters("--retention work");
    assert_has(
        &fails(&server, "con edit S C --on-dead-letter block"),
        &["requires natterjack.order_by"],
    );
    ok(&server, "con edit S C --order-by subject --on-dead-letter block");
    ok(&server, "pub -J s.a x --count 2");
    terminate(&server, "C", 1, 1);
    wait_until("the block", || {
        json(&server, "con explain S C --json --state")["dead_letters"]["waiting"] == 0
    });
    assert_has(
        &ok(&server, "con explain S C"),
        &["sequence 1 with the key \"s.a\""],
    );
    assert_has(&run(&server, "doctor").out, &["blocked keys"]);
    assert_has(&fails(&server, "con skip S C --seq 2 -f"), &["blocks no key"]);
    assert_has(
        &ok(&server, "con skip S C --seq 1 -f"),
        &["Skipped 1 dead letter"],
    );
    terminate(&server, "C", 1, 2);
}
