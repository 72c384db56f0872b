//! Backups, made and restored here and by the official tool, which `NATS_CLI` names.

use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::Server;
use crate::tool::{fails, json, ok, run};

fn fill(server: &Server) {
    ok(server, "str add S --subjects 's.*' --max-age 1y --defaults");
    ok(server, "con add S C --pull --defaults");
    ok(server, "pub -J s.{{Count}} payload --count 50 -q");
}

fn check(server: &Server) {
    let info = json(server, "str info S -j");
    assert_eq!(
        (&info["state"]["messages"], &info["state"]["consumer_count"]),
        (&50.into(), &1.into())
    );
    assert_eq!(info["config"]["max_age"], 31_536_000_000_000_000u64);
    assert!(ok(server, "str get S 50").contains("s.50"));
}

#[test]
fn a_stream_is_restored_from_its_backup() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().join("backup");
    let target = target.display();
    fill(&server);
    ok(&server, &format!("str backup S {target}"));
    assert!(fails(&server, &format!("backup stream S {target}")).contains("already"));
    assert!(fails(&server, &format!("str restore {target}")).contains("already in use"));
    ok(&server, "str rm S -f");
    ok(&server, &format!("backup restore stream {target}"));
    check(&server);
    ok(&server, &format!("account backup {target}-all -f"));
    ok(&server, "str rm S -f");
    ok(&server, &format!("account restore {target}-all"));
    check(&server);
}

#[test]
fn the_restore_of_an_account_can_be_continued() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let restore = format!("backup restore account {}", dir.path().display());
    for name in ["A", "B", "C", "D"] {
        ok(&server, &format!("str add {name} --subjects {name} --defaults"));
        ok(&server, &format!("pub -J {name} x --count 2"));
    }
    ok(&server, &format!("backup account {}", dir.path().display()));
    // A remains, clients have created B and D anew and used only B, and the backup of C is damaged.
    for line in [
        "str rm B -f",
        "str rm C -f",
        "str rm D -f",
        "str add B --subjects B --defaults",
        "pub -J B y --count 3",
        "str add D --subjects D --defaults",
    ] {
        ok(&server, line);
    }
    let archive = dir.path().join("C/stream.arc.s2");
    let intact = std::fs::read(&archive).unwrap();
    std::fs::write(&archive, &intact[..intact.len() / 2]).unwrap();
    let first = run(&server, &restore);
    let lines: Vec<&str> = first.out.lines().collect();
    let expected = [
        "A: already there",
        "another stream B exists",
        "C: failed",
        "D: restored 2 messages",
    ];
    assert!(
        lines.len() == 4 && lines.iter().zip(expected).all(|(line, part)| line.contains(part)),
        "{first:?}"
    );
    assert!(first.code == 1 && first.err.contains("2 failed"), "{first:?}");

    std::fs::write(&archive, intact).unwrap();
    ok(&server, "str rm B -f");
    assert!(ok(&server, &restore).ends_with("2 streams restored, 2 already there\n"));
    assert_eq!(json(&server, "str state C -j")["state"]["messages"], 2);
}

#[test]
fn a_restore_names_what_is_missing() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let restore = format!("backup restore account {}", dir.path().display());
    fill(&server);
    ok(&server, "str add A --subjects A --defaults");
    ok(&server, &format!("backup account {}", dir.path().display()));
    std::fs::remove_dir_all(dir.path().join("A")).unwrap();
    ok(&server, "str rm S -f");
    let error = fails(&server, &restore);
    assert!(
        error.contains("1 stream restored") && error.contains("1 stream (A)"),
        "{error}"
    );
    check(&server);

    ok(&server, "str rmm S 7 -f");
    ok(&server, "con rm S C -f");
    let again = run(&server, &restore);
    for difference in [
        "consumers missing or offline: C",
        "1 message missing, from sequence 7",
    ] {
        assert!(again.out.contains(difference), "{again:?}");
    }
}

#[tokio::test]
async fn an_interrupted_restore_continues_at_once_and_sources_repeat_nothing() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let messages = |count: u64| {
        let deadline = Instant::now() + Duration::from_secs(30);
        while !run(&server, "str get COPY -S s.last")
            .out
            .contains(&format!("number{count}"))
        {
            assert!(Instant::now() < deadline, "message {count} was not copied");
        }
        json(&server, "str state COPY -j")["state"]["messages"].clone()
    };
    fill(&server);
    ok(&server, "str add COPY --source S --defaults");
    ok(&server, "pub -J s.last number51");
    assert_eq!(messages(51), 51);
    ok(&server, &format!("backup account {}", dir.path().display()));
    ok(&server, "str rm COPY -f");
    ok(&server, "str rm S -f");
    // A restore that sends no chunk keeps the name for some seconds.
    let client = natterjack_client::connect(server.url()).await.unwrap();
    let begun = client
        .request("$JS.API.STREAM.RESTORE.S", r#"{"config": {"name": "S"}}"#)
        .await
        .unwrap();
    assert!(String::from_utf8_lossy(begun.payload()).contains("deliver_subject"));
    ok(
        &server,
        &format!("backup restore account {}", dir.path().display()),
    );
    ok(&server, "pub -J s.last number52");
    assert_eq!(messages(52), 52);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_restore_fails_if_its_server_stops_before_the_response() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    fill(&server);
    ok(&server, &format!("backup stream S {}", dir.path().display()));
    let client = natterjack_client::connect(server.url()).await.unwrap();
    let mut requests = client.subscribe("mock.>").await.unwrap();
    client.flush().await.unwrap();
    let stopping = tokio::spawn(async move {
        while let Some(request) = requests
            .next()
            .await
            .filter(|request| !request.payload().is_empty())
        {
            let response = r#"{"deliver_subject": "mock.chunks"}"#;
            client.publish(request.reply().unwrap(), response).await.unwrap();
        }
        client.close().await;
    });
    let error = fails(
        &server,
        &format!(
            "backup restore stream {} --js-api-prefix mock",
            dir.path().display()
        ),
    );
    assert!(
        error.contains("the server that took the archive has stopped"),
        "{error}"
    );
    stopping.await.unwrap();
}

#[test]
#[ignore = "needs the nats CLI"]
fn backups_are_exchanged_with_the_official_tool() {
    let official = natterjack_launcher::nats_cli().unwrap();
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let run = |line: &[&str]| {
        let output = Command::new(&official)
            .args(["--no-context", "--server", &server.url()])
            .args(line)
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{line:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    };
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    fill(&server);
    run(&["backup", "stream", "S", &path("theirs"), "--no-progress"]);
    ok(&server, &format!("backup stream S {}", path("ours")));
    ok(&server, "str rm S -f");
    ok(&server, &format!("backup restore stream {}", path("theirs")));
    check(&server);
    ok(&server, "str rm S -f");
    run(&["backup", "restore", "stream", &path("ours"), "--no-progress"]);
    check(&server);
}

#[test]
fn a_backup_is_read_and_edited_without_a_server() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().display();
    let state = || {
        ok(&server, "str rm S -f");
        ok(&server, &format!("backup restore stream {at}/copy"));
        std::fs::remove_dir_all(dir.path().join("copy")).unwrap();
        let info = json(&server, "str info S -j");
        ["messages", "first_seq", "last_seq", "consumer_count"]
            .map(|key| info["state"][key].as_u64().unwrap())
    };
    fill(&server);
    ok(&server, &format!("backup stream S {at}/full"));
    let valid = ok(&server, &format!("backup validate {at}/full"));
    let wanted = "OK: 53 entries, 1 consumer, 50 messages, 50 subjects, sequences 1 to 50\n";
    assert!(valid.ends_with(wanted), "{valid}");
    let info = json(&server, &format!("backup info {at}/full --subjects -j"));
    assert_eq!(
        (&info["messages"], &info["subjects"]["s.7"]),
        (&50.into(), &1.into())
    );
    assert!(ok(&server, &format!("backup info {at}/full")).contains("Stream S"));

    ok(
        &server,
        &format!("backup edit {at}/full {at}/copy --subject s.7 --subject s.9 --exclude-subject s.9"),
    );
    assert!(fails(&server, &format!("backup edit {at}/full {at}/copy")).contains("not empty"));
    assert_eq!(state(), [1, 7, 50, 1]);
    ok(
        &server,
        &format!("backup edit {at}/full {at}/copy --first-seq 41 --payload-match load --renumber"),
    );
    assert_eq!(state(), [10, 1, 10, 0]);
    let dry = ok(
        &server,
        &format!("backup edit {at}/full {at}/copy --last-seq 5 --dry-run"),
    );
    assert!(
        dry.contains("Nothing Was Written") && !dir.path().join("copy").exists(),
        "{dry}"
    );

    let archive = dir.path().join("full/stream.arc.s2");
    let bytes = std::fs::read(&archive).unwrap();
    std::fs::write(&archive, &bytes[..bytes.len() / 2]).unwrap();
    assert!(fails(&server, &format!("backup validate {at}/full")).contains("corrupt"));
}

#[test]
fn an_archive_of_another_backup_is_not_valid() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().display();
    for name in ["A", "B"] {
        ok(&server, &format!("str add {name} --subjects {name} --defaults"));
        ok(&server, &format!("pub -J {name} x"));
        ok(&server, &format!("backup stream {name} {at}/{name}"));
    }
    let [from, to] = ["A", "B"].map(|name| dir.path().join(name).join("stream.arc.s2"));
    std::fs::copy(from, to).unwrap();
    ok(&server, &format!("backup validate {at}/A"));
    let error = fails(&server, &format!("backup validate {at}/B"));
    assert!(error.contains("is from another backup"), "{error}");
}

#[test]
fn names_in_a_backup_are_hidden_and_found_again() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().display();
    fill(&server);
    ok(&server, &format!("backup stream S {at}/full"));
    ok(&server, &format!("backup edit {at}/full {at}/shared --obfuscate"));
    let info = json(&server, &format!("backup info {at}/shared --subjects -j"));
    let name = info["config"]["name"].as_str().unwrap().to_owned();
    let subject = info["subjects"].as_object().unwrap().keys().next().unwrap();
    assert!(name.len() == 16 && !subject.starts_with("s."), "{info}");
    let found = ok(
        &server,
        &format!("backup lookup {at}/shared.keys.json {name} {subject}"),
    );
    assert!(found.starts_with("S\ns."), "{found}");
    ok(
        &server,
        &format!("backup edit {at}/full {at}/some --obfuscate --subject s.7 --payload-match load"),
    );
    let meta = std::fs::read_to_string(dir.path().join("some/backup.json")).unwrap();
    assert!(!meta.contains("s.7") && !meta.contains("=load"), "{meta}");
    // The same key gives the same names.
    ok(
        &server,
        &format!("backup edit {at}/full {at}/again --obfuscate --obfuscation-key {at}/shared.keys.json"),
    );
    let again = json(&server, &format!("backup info {at}/again -j"));
    assert_eq!(again["config"]["name"], name.as_str());
    ok(&server, &format!("backup restore stream {at}/shared"));
    assert_eq!(
        json(&server, &format!("str info {name} -j"))["state"]["messages"],
        50
    );
}

#[test]
#[ignore = "needs the nats CLI"]
fn the_official_tool_reads_an_obfuscated_backup() {
    let official = natterjack_launcher::nats_cli().unwrap();
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().display();
    fill(&server);
    ok(&server, &format!("backup stream S {at}/full"));
    ok(&server, &format!("backup edit {at}/full {at}/shared --obfuscate"));
    let info = json(&server, &format!("backup info {at}/shared -j"));
    let name = info["config"]["name"].as_str().unwrap().to_owned();
    let folder = dir.path().join("shared");
    for line in [
        vec!["backup", "validate", folder.to_str().unwrap(), "--no-progress"],
        vec!["backup", "lookup", &format!("{at}/shared.keys.json"), &name],
    ] {
        let said = Command::new(&official).args(&line).output().unwrap();
        let out = String::from_utf8_lossy(&said.stdout).into_owned();
        assert!(
            said.status.success() && (out.contains("OK") || out == "S\n"),
            "{line:?}: {said:?}"
        );
    }
}

#[test]
fn values_of_a_bucket_are_all_that_a_compact_backup_has() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().display();
    ok(&server, "kv add B --history 5");
    for line in [
        "kv put B a 1",
        "kv put B a 2",
        "kv put B b 1",
        "kv del B b -f",
        "kv put B c 1",
    ] {
        ok(&server, line);
    }
    ok(&server, &format!("backup stream KV_B {at}/full"));
    ok(&server, &format!("backup edit {at}/full {at}/small --kv-compact"));
    assert_eq!(
        json(&server, &format!("backup info {at}/small -j"))["messages"],
        2
    );
    ok(
        &server,
        &format!("backup edit {at}/full {at}/last --last-per-subject 1"),
    );
    assert_eq!(json(&server, &format!("backup info {at}/last -j"))["messages"], 3);
}

#[test]
fn received_messages_become_a_backup() {
    let server = Server::start();
    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().display();
    fill(&server);
    ok(
        &server,
        &format!("sub --stream S --all --terminate-at-end --backup {at}/S -q"),
    );
    ok(&server, "str rm S -f");
    ok(&server, &format!("backup restore stream {at}/S"));
    let info = json(&server, "str info S -j");
    assert_eq!(
        (&info["state"]["messages"], &info["state"]["last_seq"]),
        (&50.into(), &50.into())
    );
    assert!(fails(&server, "sub x -q").contains("--backup"));
}
