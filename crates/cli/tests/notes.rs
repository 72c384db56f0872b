//! The commands people have in their notes, as they are typed there.

use crate::support::Server;
use crate::tool::{fails, json, ok, run, start};

#[test]
fn streams_of_the_notes() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("orders.json");
    let file = file.to_str().unwrap();
    ok(
        &server,
        "str add ORDERS --subjects 'ORDERS.*' --ack --max-msgs=-1 --max-bytes=-1 --max-age=1y --storage file \
         --retention limits --max-msg-size=-1 --discard=old --dupe-window=2m --replicas 1",
    );
    ok(&server, "pub ORDERS.scratch hello");
    assert!(ok(&server, "str ls").contains("ORDERS"));
    let info = json(&server, "str info ORDERS -j");
    assert_eq!(info["config"]["max_age"], 31_536_000_000_000_000u64);
    assert_eq!(info["state"]["messages"], 1);
    std::fs::write(file, info.to_string()).unwrap();

    ok(
        &server,
        "str cp ORDERS ARCHIVE --subjects 'ORDERS_ARCHIVE.*' --max-age 2y",
    );
    assert_eq!(
        json(&server, "str info -j ARCHIVE")["config"]["max_age"],
        63_072_000_000_000_000u64
    );
    let edited = ok(&server, "str edit ARCHIVE --subjects 'ORDERS_ARCHIVE.*,old.*'");
    assert!(edited.contains("Subjects: ORDERS_ARCHIVE.*, old.*"), "{edited}");
    let said = run(&server, &format!("str edit ORDERS --config {file}"));
    assert!(said.code == 0 && said.err.contains("No difference"), "{said:?}");

    ok(&server, "str rmm ORDERS 1 -f");
    ok(&server, "str purge ORDERS -f");
    ok(&server, "str rm ORDERS -f");
    ok(&server, &format!("str add ORDERS --config {file}"));
    assert_eq!(
        json(&server, "str info ORDERS --json")["config"]["subjects"][0],
        "ORDERS.*"
    );
    let graph = dir.path().join("replication.dot");
    ok(&server, "str add MIRROR --mirror ORDERS");
    ok(&server, &format!("s report --dot {}", graph.display()));
    assert!(
        std::fs::read_to_string(graph)
            .unwrap()
            .contains("\"ORDERS\" -> \"MIRROR\"")
    );
}

#[test]
fn templates_of_the_notes() {
    let server = Server::start();
    let line = "str template add ORDERS --subjects 'ORDERS.*' --max-streams 10 --max-msgs=-1 --storage file --discard old";
    let line = format!("{line} --ack --max-consumers 3 --deny-purge");
    let said = run(&server, &line);
    assert!(!said.err.contains("unexpected argument"), "{}", said.err);
    if said.code == 0 {
        ok(&server, "pub -J ORDERS.new one");
        assert_eq!(ok(&server, "str ls -n").lines().count(), 1);
        assert!(ok(&server, "str template ls").contains("ORDERS"));
        ok(&server, "str template rm ORDERS -f");
    } else {
        assert!(said.err.contains("natterjack-server"), "{}", said.err);
    }
}

#[test]
fn consumers_of_the_notes() {
    let server = Server::start();
    ok(&server, "str add ORDERS --subjects 'ORDERS.*' --defaults");
    ok(
        &server,
        "con add ORDERS NEW --filter ORDERS.received --ack explicit --pull --deliver all --sample 100 --max-deliver 20 \
         --max-pending 10 --replay instant",
    );
    ok(
        &server,
        "con add ORDERS MONITOR --ack none --target monitor.ORDERS --deliver last --replay instant --filter ''",
    );
    assert_eq!(ok(&server, "con ls ORDERS -n"), "MONITOR\nNEW\n");
    let monitor = start(&server, "sub monitor.ORDERS --count 1");
    let replies = ok(
        &server,
        "req ORDERS.received --count 100 'Message {{Count}}' --raw",
    );
    assert_eq!(replies.matches("\"seq\":").count(), 100, "{replies}");
    assert!(monitor.rest().contains("Message "));
    let next = ok(&server, "con next ORDERS NEW");
    assert!(
        next.contains("subj: ORDERS.received") && next.contains("Message 1\n"),
        "{next}"
    );
    assert!(next.contains("Acknowledged message"), "{next}");
    let info = ok(&server, "con info ORDERS NEW");
    for row in [
        "Filter Subject: ORDERS.received",
        "Sampling Rate: 100",
        "Maximum Deliveries: 20",
        "out of maximum 10",
    ] {
        assert!(info.contains(row), "{row}: {info}");
    }
    assert!(fails(&server, "con info ORDERS NOBODY").contains("consumer not found (10014)"));
}

#[test]
fn events_of_the_notes() {
    let server = Server::start();
    let mut events = start(&server, "event --js-advisory");
    ok(&server, "str add ORDERS --subjects 'ORDERS.*' --defaults");
    let first = events.line();
    assert!(
        first.starts_with('[') && (first.contains("stream action") || first.contains("api audit")),
        "{first}"
    );
}
