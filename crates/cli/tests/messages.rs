//! Publishing, subscribing, asking and answering.

use std::process::Stdio;

use crate::support::Server;
use crate::tool::{command, fails, json, ok, run, said, start};

#[test]
fn messages_are_published_and_printed() {
    let server = Server::start();
    let greetings = start(&server, "sub 'greet.*' --count 2");
    let said = run(&server, "pub greet.joe hello -H K:v");
    assert!(
        said.err.ends_with("Published 5 bytes to \"greet.joe\"\n"),
        "{said:?}"
    );
    ok(&server, "pub greet.ann hi --reply here --quiet");
    assert_eq!(
        greetings.rest(),
        "[#1] Received on \"greet.joe\"\nK: v\n\nhello\n\n\n[#2] Received on \"greet.ann\" with reply \"here\"\nhi\n\n\n"
    );
}

#[test]
fn lines_of_standard_input_are_messages() {
    let server = Server::start();
    ok(&server, "str add S --subjects s --defaults --allow-batch");
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "one\ntwo\n").unwrap();
    let from = |line: &[&str]| {
        let mut command = command(&server, line);
        command.stdin(Stdio::from(std::fs::File::open(file.path()).unwrap()));
        let said = said(command);
        assert_eq!(said.code, 0, "{said:?}");
    };
    from(&["pub", "-J", "s", "--send-on", "newline"]);
    from(&["pub", "s", "--atomic", "--send-on", "newline"]);
    from(&["pub", "-J", "s"]);
    assert_eq!(ok(&server, "str view S --raw"), "one\ntwo\none\ntwo\none\ntwo\n");
}

#[test]
fn questions_are_answered() {
    let server = Server::start();
    let service = start(&server, "reply 'ask.*' '{{1}} {{Request}} {{Count}}' --count 2");
    assert_eq!(ok(&server, "request ask.joe hi --raw"), "joe hi 0\n");
    assert_eq!(
        ok(&server, "req ask.ann --raw ho --translate 'tr a-z A-Z'"),
        "ANN HO 1\n"
    );
    service.rest();
    assert!(fails(&server, "req ask.joe hi").contains("no responders"));
    let command = start(
        &server,
        "reply run --command 'printenv NATS_REQUEST_BODY' --count 1",
    );
    assert_eq!(ok(&server, "req run hello --raw"), "hello\n");
    command.rest();
}

#[test]
fn streams_are_read_by_subscribers() {
    let server = Server::start();
    ok(&server, "str add S --subjects 's.*' --defaults");
    ok(&server, "pub -J s.a one");
    ok(&server, "pub -J s.b two");
    assert_eq!(ok(&server, "sub --stream S --all -T --raw"), "one\ntwo\n");
    assert_eq!(ok(&server, "sub 's.*' --last --count 1 --raw"), "two\n");
    let subjects = ok(&server, "sub s.a --last-per-subject --count 1 --subjects-only");
    assert!(
        subjects.contains("subject: s.a / time: ") && subjects.lines().count() == 1,
        "{subjects}"
    );
    assert_eq!(
        ok(&server, "sub --stream S --durable D --ack --count 2 --raw"),
        "one\ntwo\n"
    );
}

#[test]
fn direct_gets_read_without_a_consumer() {
    let server = Server::start();
    ok(&server, "str add S --subjects 's.*' --retention work --defaults");
    for line in ["s.a one", "s.b two -H K:v", "s.a three", "s.c four"] {
        ok(&server, &format!("pub -J {line}"));
    }
    for (flags, wanted) in [
        ("--direct", "one\ntwo\nthree\nfour\n"),
        ("--all", "one\ntwo\nthree\nfour\n"),
        ("--direct s.a", "one\nthree\n"),
        ("--direct s.b s.c", "two\nfour\n"),
        ("--direct s.a --last", "three\n"),
        ("--direct --last-per-subject", "two\nthree\nfour\n"),
        ("--direct --start-sequence 2 --count 1", "two\n"),
        ("--direct --since 1h s.c", "four\n"),
        ("--direct --new", ""),
    ] {
        assert_eq!(
            ok(&server, &format!("sub --stream S -T --raw {flags}")),
            wanted,
            "{flags}"
        );
    }
    let message = json(&server, "sub s.b --direct -T --json");
    assert_eq!((&message["subject"], &message["seq"]), (&"s.b".into(), &2.into()));
    assert_eq!(message["headers"], serde_json::json!({"K": ["v"]}));
    let follower = start(&server, "sub --stream S --direct --new --count 1");
    assert_eq!(ok(&server, "con ls S -n"), "");
    ok(&server, "pub -J s.a five");
    assert!(follower.rest().contains("seq: 5"));
    assert!(fails(&server, "sub s.a --direct --durable D").contains("--durable"));
    ok(&server, "str edit S --no-allow-direct");
    assert!(fails(&server, "sub s.a --direct").contains("does not allow direct gets"));
}

#[test]
fn a_result_that_is_cut_short_says_so() {
    let server = Server::start();
    ok(&server, "str add S --subjects s --defaults");
    ok(&server, "con add S C --pull --defaults");
    ok(&server, "pub -J s x --count 3");
    assert!(fails(&server, "con next S C --count 5 --wait 500ms").contains("only 3 of 5"));
    let page = run(&server, "str view S 2");
    assert!(
        page.code == 0 && page.err.contains("1 more; the next page begins at --id 3"),
        "{page:?}"
    );
}

#[test]
fn refusals_are_printed() {
    let permissions = "permissions: {publish: {deny: [secret]}, subscribe: {deny: [secret]}}";
    let users = format!("authorization {{ users: [{{user: joe, password: x, {permissions}}}] }}");
    let server = Server::configured(&users);
    assert!(fails(&server, "pub a b").contains("Authorization Violation"));
    ok(&server, "pub a b --user joe --password x");
    let refused = fails(&server, "pub secret b --user joe --password x");
    assert!(
        refused.contains("Permissions Violation") && !refused.contains("Published"),
        "{refused}"
    );
    let refused = fails(&server, "sub secret --user joe --password x");
    assert!(
        refused.contains("Permissions Violation") && !refused.contains("Subscribing"),
        "{refused}"
    );
    let refused = fails(&server, "reply secret x --user joe --password x");
    assert!(refused.contains("Permissions Violation"), "{refused}");
}
