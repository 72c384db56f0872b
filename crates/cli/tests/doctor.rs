//! `doctor` on a single server.

use crate::cluster::until;
use crate::support::Server;
use crate::tool::{json, ok, run};

#[test]
fn the_first_example_of_the_readme_runs_and_is_healthy() {
    let server = Server::start();
    // The first block starts the server, and the second uses it.
    let example = include_str!("../README.md").split("```").nth(3).unwrap();
    let lines: Vec<&str> = example
        .lines()
        .filter_map(|line| line.strip_prefix("$ natterjack "))
        .collect();
    assert!(lines.len() > 3, "{example}");
    for line in lines {
        ok(&server, line);
    }
    assert_eq!(json(&server, "doctor --json"), serde_json::json!([]));
    let all = ok(&server, "doctor --all");
    for part in [
        "ok   unavailable streams",
        "skip server health: a system account user",
        " checks, 0 findings",
    ] {
        assert!(all.contains(part), "{part}: {all}");
    }
}

#[test]
#[ignore = "slow"]
fn following_every_remedy_keeps_the_messages() {
    let server = Server::start();
    ok(
        &server,
        "str add JOBS --subjects 'jobs.*' --retention work --defaults",
    );
    ok(
        &server,
        "con add JOBS push --target out --filter jobs.a --ack explicit --defaults",
    );
    ok(
        &server,
        "con add JOBS pull --pull --filter jobs.b --max-pending 1 --defaults",
    );
    ok(&server, "pub -J jobs.a x --count 3");
    ok(&server, "pub -J jobs.b x --count 3");
    ok(&server, "con next JOBS pull --no-ack");
    ok(&server, "con pause JOBS pull 1h");
    // A message must have waited for some seconds before its consumer counts as stalled.
    let said = until(
        &server,
        "doctor --json",
        &["no_subscriber", "max_ack_pending", "consumer_paused"],
    );
    let findings: Vec<serde_json::Value> = serde_json::from_str(&said.out).unwrap();
    assert_eq!((said.code, findings.len()), (1, 3), "{said:?}");
    for finding in findings {
        let mend = finding["mend"].as_str().unwrap();
        let (command, comment) = mend.split_once("   # ").unwrap_or((mend, ""));
        assert_eq!(
            command.contains("resume"),
            comment.starts_with("changes"),
            "{mend}"
        );
        ok(&server, command.trim_start_matches("natterjack "));
    }
    assert_eq!(json(&server, "str state JOBS -j")["state"]["messages"], 6);
}

#[test]
fn checks_that_the_user_may_not_run_are_skipped() {
    let user = "{user: joe, password: x, permissions: {publish: {deny: [\"$JS.>\"]}}}";
    let server = Server::configured(&format!("authorization {{ users: [{user}] }}"));
    let said = run(&server, "doctor --all --user joe --password x --timeout 1s");
    for part in [
        "skip paused consumers: this user may not use the JetStream API",
        " 0 findings",
        "Most checks could not run",
    ] {
        assert!(said.out.contains(part), "{part}: {said:?}");
    }
    assert_eq!(said.code, 1);
}
