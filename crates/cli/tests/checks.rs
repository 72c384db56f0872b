//! Checks for monitoring systems, and what the system account sees.

use std::time::{Duration, Instant};

use crate::support::Server;
use crate::tool::{fails, json, ok, run};

#[test]
fn exit_codes_tell_how_bad_it_is() {
    let server = Server::start();
    ok(&server, "str add S --subjects s --defaults");
    ok(&server, "con add S C --pull --defaults");
    ok(&server, "pub s x --count 5 -q");
    for (line, code, begins) in [
        ("connection", 0, "OK Connection OK:"),
        ("jetstream", 0, "OK JetStream | memory=0B"),
        (
            "stream --stream S --msgs-warn 10 --msgs-critical 2",
            1,
            "WARNING S Warn:5 messages",
        ),
        (
            "stream --stream S --msgs-critical 10",
            2,
            "CRITICAL S Crit:5 messages",
        ),
        ("stream --stream NOPE", 2, "CRITICAL NOPE Crit:stream not found"),
        (
            "consumer --stream S --consumer C --unprocessed-critical 5",
            2,
            "CRITICAL S_C Crit:Unprocessed Messages: 5",
        ),
        (
            "message --stream S --subject s --age-critical 1h",
            0,
            "OK Stream Message",
        ),
        ("kv --bucket NOPE", 2, "CRITICAL NOPE"),
        (
            "request --subject nobody",
            2,
            "CRITICAL nobody Crit:could not send request",
        ),
    ] {
        let said = run(&server, &format!("server check {line}"));
        assert!(
            said.code == code && said.out.starts_with(begins),
            "{line}: {said:?}"
        );
    }
    let metrics = ok(&server, "server check jetstream --format prometheus");
    assert!(
        metrics.contains("nats_server_check_jetstream_streams{item=\"JetStream\"} 1\n"),
        "{metrics}"
    );
    assert_eq!(
        json(&server, "server check jetstream --format json")["status"],
        "OK"
    );
}

#[test]
#[ignore = "needs nats-server"]
fn nats_server_is_listed_as_such() {
    let server =
        Server::nats_server("accounts: {SYS: {users: [{user: s, password: s}]}}\nsystem_account: SYS");
    let build = json(&server, "server ls --user s --password s -j")[0]["build"].take();
    assert!(build.as_str().unwrap().starts_with("nats-server 2."), "{build}");
}

#[test]
fn the_system_account_sees_servers() {
    let accounts =
        "SYS: {users: [{user: sys, password: s}]}, A: {jetstream: enabled, users: [{user: a, password: a}]}";
    let names = "server_name: one\nsystem_account: SYS\nno_auth_user: a\n";
    let server = Server::configured(&format!("accounts: {{{accounts}}}\n{names}"));
    let system = |line: &str| ok(&server, &format!("{line} --user sys --password s"));
    assert!(fails(&server, "server ls").contains("system account"));
    assert!(system("server ls 1").contains("│ one "));
    assert!(system("server ls").contains(concat!("│ Natterjack ", env!("CARGO_PKG_VERSION"), " (")));
    assert!(system("server info").contains("Server information for one"));
    assert!(system("server info one").contains("Server information for one"));
    assert!(system("server ping").contains("1 reply "));
    assert!(system("server check server --name one --js-required").starts_with("OK one"));
    for report in ["connections", "accounts", "cpu", "mem", "jetstream", "health"] {
        assert!(
            system(&format!("server report {report}")).contains("one") || report == "accounts",
            "{report}"
        );
    }
    assert!(system("top one --max-refresh 1").contains("NATS server one"));
    assert!(system("server request variables").contains("\"server_name\":\"one\""));
    assert!(system("server account info A").contains("JetStream: true"));
    ok(&server, "str add S --subjects s --defaults");
    assert!(ok(&server, "account info").contains("Streams: 1 of Unlimited"));
    ok(&server, "con add S C --pull --defaults");
    assert!(system("server stream-check --csv").contains("\nS,"));
    assert!(system("server consumer-check --stream S --health").contains("│ C "));
    assert!(ok(&server, "account report connections").contains("natterjack"));
}

#[test]
fn offline_commands_need_no_server() {
    let server = Server::start();
    assert!(ok(&server, "errors lookup 10059").contains("stream not found"));
    assert_eq!(
        ok(&server, "server mappings 'a.*' 'b.{{wildcard(1)}}' a.x"),
        "b.x\n"
    );
    assert!(ok(&server, "server passwd --pass secret --cost 4").starts_with("$2a$04$"));
    let told = ok(&server, "rtt");
    let time = told.trim_end().rsplit(' ').next().unwrap_or_default();
    assert!(
        time.starts_with(|c: char| c.is_ascii_digit()) && time.ends_with('s'),
        "{told}"
    );
}

#[test]
fn certificates_are_shown_before_they_expire() {
    let dir = tempfile::tempdir().unwrap();
    let key = rcgen::KeyPair::generate().unwrap();
    let mut wanted = rcgen::CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    wanted.not_after = rcgen::date_time_ymd(2100, 1, 1);
    let certificate = wanted.self_signed(&key).unwrap();
    let (own, secret) = (dir.path().join("own.pem"), dir.path().join("own.key"));
    std::fs::write(&own, certificate.pem()).unwrap();
    std::fs::write(&secret, key.serialize_pem()).unwrap();
    let server = Server::configured(&format!("tls {{ cert_file: {own:?}, key_file: {secret:?} }}"));
    let line = format!("account tls --tlsca {}", own.display());
    let shown = ok(&server, &line);
    assert!(
        shown.contains("SAN: 127.0.0.1") && shown.contains(certificate.pem().trim()),
        "{shown}"
    );
    assert!(fails(&server, &format!("{line} --expire-warn 100y")).contains("expires soon"));
    assert!(fails(&Server::start(), "account tls").contains("does not use TLS"));
}

#[test]
fn a_cluster_without_its_majority_is_rescued() {
    // Linux gives a bound port to nobody else, yet lets a server listen there, since this socket does not.
    let reserved = [(); 2].map(|()| {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        socket
    });
    let ports = reserved
        .each_ref()
        .map(|socket| socket.local_addr().unwrap().port());
    let config = |at: usize| {
        format!(
            "server_name: n{at}\naccounts {{ SYS {{ users: [ {{user: s, password: s}} ] }} }}\nsystem_account: SYS\n\
             cluster {{ name: C, listen: \"127.0.0.1:{}\", raft: \"127.0.0.1:-1\", routes: [\"nats://127.0.0.1:{}\", \"nats://127.0.0.1:{}\"] }}",
            ports[at], ports[0], ports[1]
        )
    };
    let servers = [0, 1].map(|at| Server::configured(&config(at)));
    let [stays, goes] = servers;
    let until = |line: &str, text: &str| {
        let end = Instant::now() + Duration::from_secs(30);
        loop {
            let said = run(&stays, &format!("--user s --password s {line}"));
            if said.out.contains(text) || said.err.contains(text) {
                return;
            }
            assert!(Instant::now() < end, "{line}: {said:?}");
        }
    };
    until("server cluster rescue", "no rescue is needed");
    drop(goes);
    until("server cluster rescue 1 -f", "requires a quorum of 1");
}
