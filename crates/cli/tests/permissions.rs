//! Users with few permissions: a violation is reported at once, and reading needs no more than clients do.

use std::time::{Duration, Instant};

use crate::support::Server;
use crate::tool::{fails, ok, run, start};

/// `none` may publish nothing of use, `deaf` may not subscribe, `api` may not pull or ack.
const USERS: &str = r#"no_auth_user: admin
authorization { users: [
  {user: admin, password: p}
  {user: none, password: p, permissions: {publish: other}}
  {user: deaf, password: p, permissions: {subscribe: other}}
  {user: api, password: p, permissions: {publish: {deny: ["$JS.API.CONSUMER.MSG.NEXT.>", "$JS.API.DIRECT.>", "$KV.>", "$O.>", "s"]}, subscribe: {deny: push}}}
  {user: writer, password: p, permissions: {publish: {deny: ["$JS.API.STREAM.>", "$JS.API.CONSUMER.DELETE.>"]}}}
  {user: reader, password: p, permissions: {publish: ["$JS.API.DIRECT.GET.KV_B.$KV.B.public.>", "$JS.API.STREAM.PURGE.S"]}}
]}"#;

fn prepare() -> Server {
    let server = Server::configured(USERS);
    let setup = "str add S --subjects s --defaults; con add S C --pull --defaults; con add S P --target push --defaults; \
        pub -J s x; kv add B; kv put B public.a 1; kv put B public.gone 1; kv del B public.gone -f; kv put B secret 2; obj add O";
    for line in setup.split("; ") {
        ok(&server, line);
    }
    server
}

#[test]
fn violations_end_a_command_at_once() {
    let server = prepare();
    let lines = [
        (
            "none",
            "str ls; kv get B a; pub s x; pub -J s x; req s x; server ls; service ls; trace s; bench pub s --msgs 1; account info",
        ),
        (
            "none",
            "bench service request s --msgs 1; str rm S -f; obj get O o; pub --atomic s x",
        ),
        (
            "deaf",
            "str ls; req s x; sub s; reply s x; events; service serve echo; bench sub s; server ls",
        ),
        (
            "api",
            "con next S C; con sub S C; con sub S P; kv watch B; kv ls B; kv put B a 1; obj watch O; str view S",
        ),
        (
            "api",
            "sub --stream S; sub --stream S --direct; bench js pub async s --stream S --msgs 1",
        ),
    ];
    for (user, line) in lines
        .iter()
        .flat_map(|(user, lines)| lines.split("; ").map(move |line| (user, line)))
    {
        let started = Instant::now();
        let error = fails(
            &server,
            &format!("{line} --user {user} --password p --timeout 60s"),
        );
        assert!(
            error.contains("Permissions Violation") && !error.contains("may or may not"),
            "{user}: {line}: {error}"
        );
        assert!(
            started.elapsed() < Duration::from_secs(30),
            "{user}: {line} waited"
        );
    }
    let check = run(
        &server,
        "server check connection --user none --password p --timeout 60s",
    );
    assert!(
        check.code == 2 && check.out.contains("Permissions Violation"),
        "{check:?}"
    );
}

#[test]
fn a_forbidden_reply_does_not_end_a_responder() {
    let server = prepare();
    let responder = start(&server, "reply help x --count 2 --user api --password p");
    ok(&server, "pub help x --reply s");
    ok(&server, "req help x --timeout 30s");
    responder.rest();
}

#[test]
fn narrow_permissions_are_enough() {
    let server = prepare();
    let reader = |line: &str| run(&server, &format!("{line} --user reader --password p"));
    assert_eq!(reader("kv get B public.a --raw").out, "1");
    for key in ["public.gone", "public.never"] {
        assert_eq!(
            reader(&format!("kv get B {key}")).err,
            "natterjack: key not found\n"
        );
    }
    assert!(reader("kv get B secret").err.contains("Permissions Violation"));
    let purged = reader("str purge S -f");
    assert!(
        purged.code == 0 && purged.err.contains("an unknown number of messages"),
        "{purged:?}"
    );
}

#[test]
fn buckets_need_no_stream_calls() {
    let server = prepare();
    let writer = |line: &str| {
        ok(
            &server,
            &format!("{line} --user writer --password p --timeout 60s"),
        )
    };
    let file = tempfile::NamedTempFile::new().unwrap();
    let started = Instant::now();
    writer("kv create B public.gone again");
    assert_eq!(writer("kv ls B public.*"), "public.a\npublic.gone\n");
    for content in ["old", "new"] {
        std::fs::write(&file, content).unwrap();
        writer(&format!("obj put O {} --name o -f", file.path().display()));
        assert_eq!(writer("obj get O o -O -"), content);
    }
    assert!(
        started.elapsed() < Duration::from_secs(50),
        "a forbidden request was waited for"
    );
}
