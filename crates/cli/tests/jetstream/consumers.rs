//! Consumers beyond the notes: filters with wildcards, pauses, searches, leaders.

use crate::support::Server;
use crate::tool::{fails, json, ok, run, start};

#[test]
fn filters_may_have_wildcards() {
    let server = Server::start();
    ok(&server, "str add S --subjects 's.>' --defaults");
    for (name, filter) in [("ONE", "s.*.x"), ("ALL", ">"), ("REST", "s.a.>")] {
        let info = ok(
            &server,
            &format!("con add S {name} --pull --filter '{filter}' --defaults"),
        );
        assert!(info.contains(&format!("Filter Subject: {filter}")), "{info}");
    }
    let latest = ok(&server, "con add S LATEST --pull --deliver subject --defaults");
    assert!(latest.contains("Deliver Policy: Last Per Subject"), "{latest}");
}

#[test]
fn a_pause_is_shown_and_ended() {
    let server = Server::start();
    ok(&server, "str add S --subjects s --defaults");
    ok(&server, "con add S C --pull --defaults");
    ok(&server, "con pause S C 1h -f");
    let info = ok(&server, "con info S C");
    assert!(
        info.contains("Paused Until: ") && info.contains("remaining)"),
        "{info}"
    );
    assert!(ok(&server, "con resume S C -f").contains("previously paused until"));
    assert!(ok(&server, "con resume S C -f").contains("was not paused"));
    assert!(fails(&server, "con unpin S C -f").contains("pinned client"));
}

#[test]
fn streams_and_consumers_are_found_by_expressions() {
    let server = Server::start();
    ok(&server, "str add OLD --subjects old --defaults --max-age 1h");
    ok(&server, "str add NEW --subjects new --defaults");
    ok(&server, "pub -J new x");
    let found = |expression: &str| ok(&server, &format!("str find -n --expression '{expression}'"));
    assert_eq!(found("state.messages > 0"), "NEW\n");
    assert_eq!(
        found("lower(config.name) matches \"^o\" && config.max_age > 0"),
        "OLD\n"
    );
    assert!(fails(&server, "str find --expression 'state.messages >'").contains("missing a value"));
    for (name, most) in [("FEW", 5), ("MANY", 500)] {
        ok(
            &server,
            &format!("con add NEW {name} --pull --max-pending {most} --defaults"),
        );
    }
    assert_eq!(
        ok(
            &server,
            "con find NEW --expression 'config.max_ack_pending > 100'"
        ),
        "MANY\n"
    );
    assert_eq!(ok(&server, "con find NEW --pull"), "FEW\nMANY\n");
    assert!(fails(&server, "str cluster balance").contains("replicas"));
}

#[test]
fn messages_go_to_other_programs_as_json() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    ok(&server, "str add S --subjects s --defaults");
    ok(&server, "pub -J s one -H A:b");
    let dumped = ok(&server, "sub s --all --count 1 --dump -");
    let message: serde_json::Value = serde_json::from_str(dumped.trim_end_matches('\0')).unwrap();
    assert_eq!(
        (&message["Subject"], &message["Data"], &message["Header"]["A"][0]),
        (&"s".into(), &"b25l".into(), &"b".into())
    );
    let folder = dir.path().join("dump").display().to_string();
    ok(&server, &format!("sub s --all --count 1 --dump {folder}"));
    assert!(dir.path().join("dump/1.json").is_file());
    let subjects = start(&server, "sub a --subjects-only --count 1");
    ok(&server, "pub a body");
    assert_eq!(subjects.rest(), "[#1] Received on \"a\"\n");
}

#[test]
fn messages_are_printed_as_json() {
    let server = Server::start();
    ok(&server, "str add S --subjects s --defaults");
    ok(&server, "con add S C --pull --defaults");
    ok(&server, "pub -J s one -H A:b");
    for line in [
        "sub s --all --count 1 --json",
        "str view S --json",
        "con next S C --json",
    ] {
        let message = json(&server, line);
        let seen = (&message["payload"], &message["seq"], &message["headers"]["A"][0]);
        assert_eq!(seen, (&"one".into(), &1.into(), &"b".into()), "{line}");
    }
    let service = start(&server, "reply echo --echo");
    assert_eq!(json(&server, "req echo hi --json")["payload"], "hi");
    drop(service);
    ok(&server, "kv add B");
    assert_eq!(json(&server, "kv put B k v --json")["revision"], 1);
    assert_eq!(json(&server, "kv update B k w 1 --json")["value"], "w");
    assert_eq!(json(&server, "con pause S C 1h -f --json")["paused"], true);
}

#[test]
fn headers_have_placeholders_too() {
    let server = Server::start();
    let heard = start(&server, "sub a --count 2");
    ok(&server, "pub a x -H 'N:{{Count}}' --count 2 --jitter 1ms");
    let heard = heard.rest();
    assert!(heard.contains("N: 1\n") && heard.contains("N: 2\n"), "{heard}");
}

#[test]
fn schemas_describe_answers() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let kind = "io.nats.jetstream.api.v1.stream_msg_get_request";
    assert!(ok(&server, "schema search msg_get").contains(kind));
    assert_eq!(json(&server, &format!("schema info {kind}"))["type"], "object");
    assert!(ok(&server, &format!("schema info {kind} --yaml")).contains("\ntype: object\n"));
    for (text, code) in [("{\"seq\": 1}", 0), ("{\"seq\": \"one\"}", 1)] {
        let file = dir.path().join("request.json");
        std::fs::write(&file, text).unwrap();
        let said = run(&server, &format!("schema validate {kind} {}", file.display()));
        assert_eq!(said.code, code, "{said:?}");
    }
    ok(&server, "str add S --subjects s --defaults");
    for subject in ["INFO", "STREAM.INFO.S", "STREAM.NAMES", "STREAM.LIST"] {
        let said = ok(&server, &format!("schema request $JS.API.{subject}"));
        assert!(said.contains("Response is a valid"), "{said}");
    }
}

#[test]
fn configurations_to_begin_with() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().join("new").display().to_string();
    ok(&server, &format!("server generate {target} --source server"));
    assert!(fails(&server, &format!("server generate {target}")).contains("already exists"));
    let text = std::fs::read_to_string(dir.path().join("new/server.conf")).unwrap();
    let password = text.split("user: app, password: \"").nth(1).unwrap();
    let password = password.split('"').next().unwrap();
    let text = text
        .replace("127.0.0.1:4222", "127.0.0.1:-1")
        .replace("http: \"127.0.0.1:8222\"", "")
        .replace("store_dir: \"./jetstream\"", "");
    let own = Server::configured(&text);
    assert!(fails(&own, "pub a b").contains("Authorization"));
    ok(
        &own,
        &format!("str add S --subjects s --defaults --user app --password {password}"),
    );
    for (kind, file, login) in [
        ("server", "server.conf", "user: app"),
        ("cluster", "server-2.conf", "authorization {user: route"),
        ("leafnode", "server.conf", "account: APP"),
    ] {
        ok(
            &server,
            &format!("server generate {target}-{kind} --source {kind}"),
        );
        let text = std::fs::read_to_string(format!("{target}-{kind}/{file}")).unwrap();
        let mut ports = text
            .lines()
            .filter(|line| line.contains("listen:") || line.starts_with("http:"));
        assert!(ports.all(|line| line.contains("\"127.0.0.1:")), "{text}");
        assert!(
            text.contains(login) && text.contains("accounts {") && !text.contains(password),
            "{text}"
        );
    }
}

#[test]
fn a_consumer_that_stands_still_is_explained() {
    let server = Server::start();
    ok(&server, "str add S --subjects s --defaults");
    ok(&server, "con add S C --pull --max-pending 1 --defaults");
    let reasons = |wanted: &[&str]| {
        let found = json(&server, "con explain S C --json");
        let names: Vec<&str> = found
            .as_array()
            .unwrap()
            .iter()
            .map(|r| r["reason"].as_str().unwrap())
            .collect();
        assert_eq!(names, wanted, "{found}");
    };
    reasons(&["no_request", "nothing_pending"]);
    ok(&server, "pub s x --count 2 -q -J");
    reasons(&["no_request"]);
    ok(&server, "con next S C --no-ack");
    reasons(&["no_request", "max_ack_pending"]);
    ok(&server, "con pause S C 1h --force");
    reasons(&["paused", "no_request", "max_ack_pending"]);
    assert!(ok(&server, "con explain S C").contains("as many as max_ack_pending allows"));
}
