//! Measurements, services, traces, and what needs no server.

use std::io::Write as _;
use std::net::TcpStream;

use crate::support::Server;
use crate::tool::{Running, command, fails, json, ok, said, start};

#[test]
#[ignore = "slow"]
fn benchmarks_count_their_messages() {
    let server = Server::start();
    let measured = |line: &str| json(&server, &format!("bench {line} --json"))["messages"].clone();
    assert_eq!(measured("pub b --msgs 2000 --clients 2"), 2000);
    assert_eq!(
        measured("js pub async bench --create --msgs 1000 --batch 100"),
        1000
    );
    assert_eq!(measured("js pub sync bench --msgs 20"), 20);
    for read in [
        "js fetch",
        "js consume --clients 2",
        "js ordered",
        "js get sync",
        "js get batch",
    ] {
        assert_eq!(measured(&format!("{read} --msgs 500")), 500, "{read}");
    }
    assert_eq!(
        measured("js pub atomic batches --create --stream batches --msgs 100 --batch 50"),
        100
    );
    ok(&server, "str purge benchstream --seq 11 -f");
    assert_eq!(measured("js get sync --msgs 100"), 100);
    let begun = std::time::Instant::now();
    assert_eq!(measured("pub b --throughput 20000 --duration 500ms"), 10_000);
    // A wait of a millisecond for each message would take ten seconds.
    assert!(begun.elapsed() < std::time::Duration::from_secs(8));
    assert_eq!(
        measured("js pub fast fast --create --stream fast --msgs 1000"),
        1000
    );
    assert_eq!(json(&server, "str info fast -j")["state"]["messages"], 1000);
    assert_eq!(measured("kv put --msgs 20"), 20);
    assert_eq!(measured("kv get --msgs 20"), 20);
    let text = ok(&server, "bench pub b --msgs 1000 --clients 2 --size 1KB");
    assert!(
        text.contains("NATS Core NATS publisher aggregated stats: ") && text.contains("[2] "),
        "{text}"
    );
    assert!(fails(&server, "bench pub b --size 1GB").contains("no server accepts more"));
    assert!(fails(&server, "bench js fetch --stream nobody --msgs 1").contains("stream not found"));
}

#[test]
fn services_are_found_and_asked() {
    let server = Server::start();
    assert!(fails(&server, "service ls --timeout 200ms").contains("no service responded"));
    let service = start(&server, "service serve greeter");
    assert_eq!(json(&server, "service ls --json")[0]["name"], "greeter");
    assert!(ok(&server, "service info greeter").contains("Subject: greeter.echo"));
    assert_eq!(ok(&server, "service request greeter echo hello --raw"), "hello\n");
    assert_eq!(json(&server, "service stats greeter --json")[0]["requests"], 1);
    assert!(fails(&server, "service request greeter nothing x").contains("no endpoint"));
    drop(service);
}

#[test]
fn a_message_is_traced() {
    let server = Server::start();
    ok(&server, "str add S --subjects s --defaults");
    let trace = ok(&server, "trace s x");
    assert!(
        trace.contains("--J JetStream action:\"stored\" stream:\"S\"") && trace.contains("Egress Count: 1"),
        "{trace}"
    );
    assert_eq!(json(&server, "str info S -j")["state"]["messages"], 0);
    assert!(ok(&server, "trace nobody x").contains("No active interest"));
}

#[test]
fn latency_is_measured() {
    let server = Server::start();
    let report = json(
        &server,
        &format!(
            "latency --server-b {} --duration 100ms --rate 500 --json",
            server.url()
        ),
    );
    assert_eq!(report["messages"], 50);
}

#[test]
#[ignore = "slow"]
fn shells_and_manuals_know_the_commands() {
    let server = Server::start();
    for shell in ["bash", "zsh", "fish"] {
        assert!(
            ok(&server, &format!("completion {shell}")).contains("consumer"),
            "{shell}"
        );
    }
    let dir = tempfile::tempdir().unwrap();
    ok(&server, &format!("man {}", dir.path().display()));
    assert!(dir.path().join("natterjack-stream-add.1").is_file());
}

#[test]
#[ignore = "needs nats-server"]
fn users_of_an_operator_log_in() {
    let dir = tempfile::tempdir().unwrap();
    let plain = Server::start();
    let run = |server: &Server, line: &str| {
        let mut command = command(server, &line.split(' ').collect::<Vec<_>>());
        command.env("XDG_DATA_HOME", dir.path());
        let said = said(command);
        assert_eq!(said.code, 0, "{line}: {said:?}");
        said.out
    };
    run(&plain, "auth operator add OP");
    run(&plain, "auth account add ACC --jetstream --defaults");
    let creds = dir.path().join("joe.creds");
    run(
        &plain,
        &format!(
            "auth user add joe ACC --pub-deny secret --credential {}",
            creds.display()
        ),
    );
    let seed = run(&plain, "auth nkey gen user");
    assert!(seed.starts_with("SU"));
    assert!(run(&plain, &format!("auth nkey show {}", seed.trim())).starts_with('U'));
    let stores = dir.path().join("nats/nsc/stores/OP");
    let preload = ["ACC", "SYSTEM"].map(|name| {
        let account = run(&plain, &format!("auth account info {name} --json"));
        let account: serde_json::Value = serde_json::from_str(&account).unwrap();
        let token = std::fs::read_to_string(stores.join(format!("accounts/{name}/{name}.jwt"))).unwrap();
        format!("{}: {token}", account["sub"].as_str().unwrap())
    });
    let operator = stores.join("OP.jwt");
    let config = format!(
        "operator: {}\nresolver: MEMORY\nresolver_preload: {{\n{}\n}}\n",
        operator.display(),
        preload.join("\n")
    );
    let server = Server::nats_server(&config);
    assert!(fails(&server, "pub a b").contains("Authorization Violation"));
    run(&server, &format!("pub a b --creds {}", creds.display()));
    let refused = fails(&server, &format!("pub secret b --creds {}", creds.display()));
    assert!(refused.contains("Permissions Violation"), "{refused}");
}

#[test]
fn traffic_is_counted_each_second() {
    let server = Server::start();
    let mut traffic = Running::new(&server, "traffic -j");
    let is_seen = (0..20).any(|_| {
        ok(&server, "pub a b");
        let second: serde_json::Value = serde_json::from_str(&traffic.line()).unwrap();
        second["General Traffic"]["rest"] != 0
    });
    assert!(is_seen);
    traffic.terminate();
}

#[test]
fn servers_for_trying_things_out() {
    let nowhere = Server::start();
    for (line, servers, signal) in [("dev", 1, "TERM"), ("dev --cluster 3", 3, "HUP")] {
        let mut dev = Running::new(&nowhere, line);
        let urls = std::iter::repeat_with(|| dev.line())
            .find_map(|line| Some(line.split_once("NATS_URL=")?.1.to_owned()));
        let urls = urls.unwrap();
        assert_eq!(urls.split(',').count(), servers);
        let (first, last) = (urls.split(',').next().unwrap(), urls.rsplit(',').next().unwrap());
        let mut after = |label: &str| {
            let mut lines = std::iter::repeat_with(|| dev.line()).take(5);
            lines
                .find_map(|line| Some(line.split_once(label)?.1.trim().to_owned()))
                .unwrap()
        };
        let (console, list) = (after("http://"), after("natterjack"));
        let mut page = TcpStream::connect(console.strip_suffix("/ui").unwrap()).unwrap();
        page.write_all(b"GET /ui/messages HTTP/1.0\r\n\r\n").unwrap();
        let page = std::io::read_to_string(page).unwrap();
        assert!(page.replace(' ', "").contains(r#""available":true"#), "{page}");
        let listed = json(&nowhere, &format!("{list} {servers} --json --server {last}"));
        assert_eq!(listed.as_array().unwrap().len(), servers, "{listed}");
        // At once, and through the server that started last.
        ok(
            &nowhere,
            &format!("str add S --subjects s --replicas {servers} --defaults --server {last}"),
        );
        let names = ok(&nowhere, &format!("str ls --names --server {last}"));
        assert_eq!(names.trim(), "S", "{line} leaves no stream of its own");
        let mut greetings = Running::new(&nowhere, &format!("sub greet --count 1 --server {first}"));
        // Interest crosses to the other server a little later.
        let arrived = (0..500).any(|_| {
            ok(&nowhere, &format!("pub greet hi --server {last}"));
            greetings.has_ended()
        });
        assert!(arrived, "{line}");
        dev.end_with(signal);
        for url in urls.split(',') {
            let address = url.trim_start_matches("nats://");
            assert!(TcpStream::connect(address).is_err(), "{url} outlives SIG{signal}");
        }
    }
}
