//! What the commands report while a cluster loses its servers.

use std::time::{Duration, Instant};

use natterjack_launcher::free_ports;

use crate::support::Server;
use crate::tool::{Said, json, ok, run};

const SYSTEM: &str = "--user s --password s";

/// Starts the servers `n0`, `n1` and `n2`, each tagged with its name.
fn start_cluster() -> [Server; 3] {
    let ports = free_ports(3).unwrap();
    let routes: Vec<String> = ports
        .iter()
        .map(|port| format!("\"nats://127.0.0.1:{port}\""))
        .collect();
    [0, 1, 2].map(|at| {
        Server::configured(&format!(
            "server_name: n{at}\nserver_tags: [n{at}]\nsystem_account: SYS\nno_auth_user: a\n\
             accounts {{ SYS {{ users: [{{user: s, password: s}}] }}, A {{ jetstream: enabled, users: [{{user: a, password: a}}] }} }}\n\
             cluster {{ name: C, listen: \"127.0.0.1:{}\", raft: \"127.0.0.1:-1\", routes: [{}] }}",
            ports[at],
            routes.join(", ")
        ))
    })
}

/// Repeats `line` until it prints all of `parts`.
pub(crate) fn until(server: &Server, line: &str, parts: &[&str]) -> Said {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let said = run(server, &format!("{line} --timeout 2s"));
        if parts
            .iter()
            .all(|part| said.out.contains(part) || said.err.contains(part))
        {
            return said;
        }
        assert!(Instant::now() < deadline, "{line}: no {parts:?} in {said:?}");
        // Leaves the CPU to the servers between attempts.
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn check_healthy(server: &Server) {
    until(
        server,
        "str add ALL --subjects all --replicas 3 --defaults",
        &["was created"],
    );
    until(
        server,
        "str add LONE --subjects lone --tag n2 --defaults",
        &["was created"],
    );
    until(server, "kv add B --tags n2", &["Leader: n2"]);
    until(
        server,
        "con add ALL C --pull --defaults",
        &["Information for Consumer"],
    );
    until(server, "doctor", &[" 0 findings"]);
    until(server, &format!("doctor {SYSTEM}"), &[" 0 findings"]);
    until(server, &format!("server report routes {SYSTEM}"), &["│ Remote "]);
    let line = format!("server cluster step-down {SYSTEM}");
    let said = until(server, &line, &["stepped down", "RAFT Meta Group Information"]);
    assert!(!said.out.contains('{'), "{said:?}");
}

fn check_one_server_down(server: &Server) {
    let said = until(
        server,
        "doctor",
        &["server n2: offline", "stream LONE", "stream ALL: server n2"],
    );
    assert_eq!(said.code, 1);
    until(
        server,
        &format!("doctor {SYSTEM}"),
        &["server n2: offline", "stream ALL of account A"],
    );
    for line in ["str ls", "str report", "str find --empty"] {
        let said = until(server, line, &["Inaccessible Streams", "ALL"]);
        let rows: Vec<&str> = said.out.lines().filter(|row| row.contains("LONE")).collect();
        assert!(matches!(rows[..], [row] if row.contains("offline")), "{said:?}");
    }
    let report = json(server, "str report --json");
    let lone = report
        .as_array()
        .unwrap()
        .iter()
        .find(|row| row["stream"] == "LONE");
    assert!(
        lone.is_some_and(|row| row["messages"].is_null() && row["offline"].is_string()),
        "{report}"
    );
    until(server, "kv ls", &["Inaccessible Buckets", "│ B "]);
    assert_eq!(ok(server, "kv ls --names"), "B\n");
    until(server, "server check jetstream", &["3 unhealthy streams"]);
    until(
        server,
        "pub -J lone x",
        &["stream LONE is offline or has no leader"],
    );
    until(
        server,
        &format!("server report health {SYSTEM}"),
        &["│ n2 ", "offline"],
    );
    until(server, &format!("server ls {SYSTEM}"), &["server n2 is offline"]);
}

fn check_quorum_lost(server: &Server) {
    until(
        server,
        "doctor",
        &[
            "warn meta leader",
            "lost its quorum",
            "not run: JetStream is not available",
        ],
    );
    until(
        server,
        &format!("doctor {SYSTEM}"),
        &["with 1 of 3 servers online", "warn unavailable streams"],
    );
    until(server, "pub -J all x", &["not stored", "quorum"]);
    until(server, "con ls ALL", &["Inaccessible Consumers"]);
    until(
        server,
        &format!("server report jetstream {SYSTEM}"),
        &["No Leader"],
    );
}

#[test]
#[ignore = "slow"]
fn failures_are_reported_as_what_they_are() {
    let [first, second, third] = start_cluster();
    check_healthy(&first);
    drop(third);
    check_one_server_down(&first);
    drop(second);
    check_quorum_lost(&first);
}
