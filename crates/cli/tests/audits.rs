//! A deployment's monitoring data in one file, and what the checks find in it.

use crate::support::Server;
use crate::tool::{fails, json, ok};

const CONFIG: &str = "server_name: s1
jetstream: enabled
accounts {
  A { jetstream: enabled, users: [ { user: a, password: a } ] }
  SYS { users: [ { user: sys, password: sys } ] }
}
system_account: SYS
";

#[test]
fn an_archive_answers_in_place_of_servers() {
    let server = Server::configured(CONFIG);
    let folder = tempfile::tempdir().unwrap();
    let archive = folder.path().join("a.zip");
    let archive = archive.to_str().unwrap();
    let limits = "--metadata io.nats.monitor.enabled:true --metadata io.nats.monitor.msgs-critical:5";
    ok(
        &server,
        &format!("--user a --password a str add S --subjects s --max-msgs 10 --defaults {limits}"),
    );
    ok(&server, "--user a --password a pub s x --count 10 -q -J");

    // The metadata counts for a check by name, too.
    let found = json(
        &server,
        "--user a --password a server check stream --stream S --format json",
    );
    assert_eq!(found["status"], "OK", "{found}");

    let system = "--user sys --password sys";
    let said = ok(
        &server,
        &format!("{system} audit gather --no-server-profiles --output {archive}"),
    );
    assert!(said.contains("Captured 1 stream\n"), "{said}");

    // Another server, which knows nothing of all this.
    let server = Server::start();
    let report = json(&server, &format!("audit analyze {archive} --json"));
    let outcome = |code: &str| {
        let results = report["checks"].as_array().unwrap();
        let result = results
            .iter()
            .find(|result| result["check"]["code"] == code)
            .unwrap();
        result["outcome_string"].as_str().unwrap().to_owned()
    };
    assert_eq!(outcome("SERVER_001"), "PASS");
    assert_eq!(outcome("SERVER_007"), "PASS");
    // Ten of ten messages, and more than the metadata asks for.
    assert_eq!(outcome("JETSTREAM_003"), "WARN", "{report}");
    assert_eq!(outcome("JETSTREAM_004"), "PASS", "{report}");
    let text = ok(&server, &format!("audit analyze {archive}"));
    assert!(
        text.contains("[WARN] JETSTREAM_003") && text.contains("100.0% of messages limit (10/10)"),
        "{text}"
    );
    assert!(ok(&server, &format!("server list --archive {archive}")).contains("s1"));
    let refused = fails(&server, &format!("audit analyze {archive} --skip nope"));
    assert!(refused.contains("there is no such check"), "{refused}");
}

#[test]
fn checks_are_listed_with_their_thresholds() {
    let server = Server::start();
    assert!(ok(&server, "audit checks").contains("SERVER_003"));
    assert_eq!(json(&server, "audit checks --json")[0]["code"], "ACCOUNTS_001");
}
