//! Tiered storage, with a folder as the bucket.

use std::path::Path;

use super::ordering::{assert_has, wait_until};
use crate::support::Server;
use crate::tool::{fails, json, ok, run, start};

fn server(bucket: &Path) -> Server {
    let tier = format!(r#"url: "file://{}", upload_interval: "100ms""#, bucket.display());
    Server::configured(&format!(
        "jetstream {{ tiers {{ cold {{ {tier} }} }} }}\nstream_policies: [{{ stream: \"P*\", tier: cold }}]"
    ))
}

fn wait_for(server: &Server, stream: &str, field: &str, value: u64) {
    wait_until(&format!("{field} of {stream}"), || {
        json(server, &format!("str tier {stream} -j"))[field] == value
    });
}

#[test]
fn streams_are_saved_listed_and_restored() {
    let bucket = tempfile::tempdir().unwrap();
    let old = server(bucket.path());
    ok(
        &old,
        "str add S --subjects s --tier cold --local-bytes 64k --defaults",
    );
    ok(&old, "kv add B --tier cold");
    ok(&old, "pub -J s x --count 3");
    ok(&old, "kv put B key value");
    ok(&old, "str edit S --metadata team=shop --local-age 1w");
    wait_for(&old, "S", "local_age_limit", 7 * 86_400 * 1_000_000_000);
    assert_eq!(json(&old, "tier save cold S -j")[0]["saved_seq"], 3);
    wait_for(&old, "KV_B", "saved_seq", 1);
    assert_has(
        &ok(&old, "str info S"),
        &["Tier: cold", "Saved Sequence: 3", "Local Size Limit: 64 KiB"],
    );
    drop(old);

    let new = server(bucket.path());
    let saved = json(&new, "tier ls cold -j");
    assert_eq!(
        (&saved[1]["stream"], &saved[1]["saved_seq"]),
        (&"S".into(), &3.into())
    );
    assert_has(&fails(&new, "tier restore cold ''"), &["the stream is empty"]);
    assert_has(&fails(&new, "tier restore warm"), &["warm"]);
    let restored = ok(
        &new,
        &format!("tier restore cold S --id {}", saved[1]["id"].as_str().unwrap()),
    );
    assert!(
        restored.contains(" S ") && !restored.contains("KV_B"),
        "{restored}"
    );
    assert_eq!(json(&new, "str state S -j")["state"]["messages"], 3);
    assert_eq!(json(&new, "str tier S -j")["inherited"], true);
    assert_has(
        &fails(&new, "tier restore cold --max-bytes 100"),
        &["beyond 100 B", "--force"],
    );
    assert_has(
        &ok(
            &new,
            "tier restore cold --take-over --max-bytes 1MB --cluster west --tag ssd -f",
        ),
        &["already there", " restored "],
    );
    assert!(json(&new, "str tier S -j")["inherited"].is_null());
    let config = json(&new, "str info KV_B -j")["config"].take();
    assert_eq!(config["max_bytes"], 1 << 20);
    assert_eq!(
        config["placement"],
        serde_json::json!({"cluster": "west", "tags": ["ssd"]})
    );
    assert_eq!(ok(&new, "kv get B key --raw"), "value");
}

#[test]
fn a_restore_without_lost_messages_says_what_it_lacks() {
    let bucket = tempfile::tempdir().unwrap();
    let old = server(bucket.path());
    ok(&old, "str add P --subjects p --defaults");
    ok(&old, "pub -J p x --count 3");
    let saved = json(&old, "tier save cold -j");
    drop(old);
    let folder = bucket.path().join("$G/P").join(saved[0]["id"].as_str().unwrap());
    for entry in std::fs::read_dir(folder).unwrap().map(Result::unwrap) {
        if entry.file_name() != "head" {
            std::fs::write(entry.path(), "").unwrap();
        }
    }
    let mut new = server(bucket.path());
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| fails(&new, "tier restore cold"));
        wait_until("the loss", || {
            run(&new, "str tier P").out.contains("Lost Messages")
        });
        ok(&new, "str tier P --drop-lost -f");
        assert_has(&waiting.join().unwrap(), &["$G > P lacks 3 saved messages"]);
    });
    new.restart();
    assert_has(
        &fails(&new, "tier restore cold"),
        &["$G > P lacks 3 saved messages"],
    );
    ok(&new, "pub -J p x");
}

/// Saves `count` pieces of the stream `P`, and damages a message in the last. Returns that piece and its intact content.
fn save_damaged(bucket: &Path, flags: &str, count: usize) -> (std::path::PathBuf, Vec<u8>) {
    let old = server(bucket);
    ok(&old, &format!("str add P --subjects p {flags} --defaults"));
    for _ in 0..count {
        ok(&old, "pub -J p payload");
        ok(&old, "tier save cold");
    }
    let status = json(&old, "str tier P -j");
    drop(old);
    let objects = std::fs::read_dir(bucket.join("$G/P").join(status["id"].as_str().unwrap())).unwrap();
    let pieces = objects.map(|entry| entry.unwrap().path());
    let piece = pieces.filter(|path| path.extension().is_some()).max().unwrap();
    let intact = std::fs::read(&piece).unwrap();
    let mut damaged = intact.clone();
    damaged[20] ^= 1;
    std::fs::write(&piece, damaged).unwrap();
    (piece, intact)
}

fn drill_server(bucket: &Path) -> Server {
    let tier = format!(r#"url: "file://{}", read_only: true"#, bucket.display());
    Server::configured(&format!("jetstream {{ tiers {{ cold {{ {tier} }} }} }}"))
}

#[test]
fn a_restore_finds_a_corrupt_offloaded_message() {
    let bucket = tempfile::tempdir().unwrap();
    let (piece, intact) = save_damaged(bucket.path(), "--local-age 1h", 6);
    let reason = ["at least 1 of its offloaded messages"];
    assert_has(
        &fails(&drill_server(bucket.path()), "tier restore cold P"),
        &reason,
    );
    let mut new = server(bucket.path());
    assert_has(&run(&new, "tier restore cold --no-verify").err, &["not verified"]);
    assert_has(&fails(&new, "tier restore cold"), &reason);
    std::fs::write(piece, intact).unwrap();
    new.restart();
    ok(&new, "tier restore cold");
}

#[test]
fn a_restore_counts_the_offloaded_messages_that_were_dropped() {
    let bucket = tempfile::tempdir().unwrap();
    save_damaged(bucket.path(), "--local-age 1h", 2);
    let new = server(bucket.path());
    assert_has(&fails(&new, "tier restore cold"), &["--drop-lost"]);
    ok(&new, "str tier P --drop-lost -f");
    assert_has(
        &fails(&new, "tier restore cold"),
        &["$G > P lacks 1 saved message"],
    );
}

#[test]
#[ignore = "slow"]
fn a_drill_fails_on_a_corrupt_piece() {
    let bucket = tempfile::tempdir().unwrap();
    save_damaged(bucket.path(), "", 1);
    let said = fails(&drill_server(bucket.path()), "tier restore cold");
    assert_has(&said, &["is missing or corrupt"]);
}

#[test]
fn a_restore_from_the_wrong_folder_fails() {
    let bucket = tempfile::tempdir().unwrap();
    let server = server(bucket.path());
    ok(&server, "str add P --subjects p --defaults");
    ok(&server, "tier save cold");
    assert_has(&fails(&server, "tier restore cold"), &["nothing was restored"]);
}

#[test]
fn a_save_names_the_streams_without_a_tier() {
    let bucket = tempfile::tempdir().unwrap();
    let server = server(bucket.path());
    ok(&server, "str add POLICED --subjects p --defaults");
    ok(
        &server,
        "str add PHANTOM --subjects m --storage memory --defaults",
    );
    ok(&server, "str add LOCAL --subjects l --defaults");
    let said = run(&server, "tier save cold");
    assert_has(&said.out, &["POLICED"]);
    assert_has(&said.err, &["not saved", "$G > LOCAL", "$G > PHANTOM"]);
    assert!(!said.err.contains("POLICED"), "{}", said.err);
}

#[test]
fn a_repeated_drill_fails_if_the_tier_has_moved_on() {
    let bucket = tempfile::tempdir().unwrap();
    let live = server(bucket.path());
    let drill = drill_server(bucket.path());
    let publish_and_save = || {
        ok(&live, "pub -J p x");
        ok(&live, "tier save cold");
    };
    ok(&live, "str add POLICED --subjects p --defaults");
    publish_and_save();
    ok(&drill, "tier restore cold");
    assert_has(&ok(&drill, "tier restore cold"), &["already there"]);
    publish_and_save();
    assert_has(
        &fails(&drill, "tier restore cold"),
        &["a later state", "$G > POLICED"],
    );
    ok(&drill, "str rm POLICED -f");
    ok(&drill, "tier restore cold");
    assert_eq!(json(&drill, "str state POLICED -j")["state"]["messages"], 2);
}

#[test]
fn losing_the_backup_needs_force() {
    let bucket = tempfile::tempdir().unwrap();
    let server = server(bucket.path());
    ok(&server, "str add POLICED --subjects p --defaults");
    ok(&server, "obj add O --tier cold --local-age 1h");
    ok(&server, "pub -J p x");
    wait_for(&server, "POLICED", "saved_seq", 1);
    for line in [
        "str rm POLICED",
        "str edit POLICED --tier none",
        "obj edit O --tier none",
        "obj del O",
    ] {
        assert_has(&fails(&server, line), &["backup in the tier cold", "add --force"]);
    }
    assert_has(
        &fails(&server, "obj edit O --tier '' -f"),
        &["--tier: expected a value"],
    );
    ok(&server, "obj edit O --tier none -f");
    wait_until("no tier", || {
        run(&server, "str tier OBJ_O").err.contains("has no tier")
    });
}

#[test]
#[ignore = "slow"]
fn an_unreachable_message_is_not_taken_for_missing() {
    let dir = tempfile::tempdir().unwrap();
    let (bucket, away, file) = (
        dir.path().join("bucket"),
        dir.path().join("away"),
        dir.path().join("file"),
    );
    let server = server(&bucket);
    std::fs::write(&file, "content").unwrap();
    ok(&server, "kv add B --tier cold --local-age 1ms");
    ok(&server, "obj add O --tier cold --local-age 1ms");
    ok(&server, "kv put B key value");
    ok(&server, &format!("obj put O {} --name o", file.display()));
    wait_for(&server, "KV_B", "first_local_seq", 2);
    wait_for(&server, "OBJ_O", "first_local_seq", 3);
    std::fs::rename(&bucket, &away).unwrap();
    let get_object = format!("obj get O o -f -O {}", file.display());
    let lines = [
        "kv get B key",
        "kv history B key",
        "kv ls B",
        "obj ls O",
        &get_object,
        "str get KV_B 1",
        "str view KV_B",
    ];
    std::thread::scope(|scope| {
        for line in lines {
            let server = &server;
            scope.spawn(move || {
                assert_has(
                    &fails(server, &format!("{line} --timeout 30s")),
                    &["tier is unavailable"],
                )
            });
        }
    });
    std::fs::rename(&away, &bucket).unwrap();
    wait_until("the object", || run(&server, &get_object).code == 0);

    let status = json(&server, "str tier KV_B -j");
    let folder = bucket.join("$G/KV_B").join(status["id"].as_str().unwrap());
    assert_has(
        &fails(&server, "str tier KV_B --drop-lost"),
        &["deletes 0 messages", "add --force"],
    );
    for entry in std::fs::read_dir(folder).unwrap().map(Result::unwrap) {
        if entry.file_name() != "head" {
            std::fs::remove_file(entry.path()).unwrap();
        }
    }
    ok(&server, "str tier KV_B --drop-lost -f");
    assert_has(&fails(&server, "kv get B key"), &["key not found"]);
}

#[test]
#[ignore = "needs nats-server"]
fn nats_server_is_not_given_a_tier_silently() {
    let server = Server::nats_server("");
    ok(&server, "str add S --subjects s --defaults");
    for line in [
        "str edit S --tier cold",
        "kv add B --tier cold",
        "str tier S",
        "tier ls cold",
    ] {
        assert_has(&fails(&server, line), &["needs Natterjack"]);
    }
}

#[test]
#[ignore = "slow"]
fn a_listing_may_take_longer_than_other_requests() {
    let (folder, server) = (tempfile::tempdir().unwrap(), Server::start());
    let script = folder.path().join("list");
    std::fs::write(&script, r#"sleep 6; echo '{"streams":[{"stream":"LATE"}]}'"#).unwrap();
    let command = format!("reply slow.TIER.LIST --command 'sh {}'", script.display());
    let _responder = start(&server, &command);
    assert_has(&ok(&server, "tier ls cold --js-api-prefix slow"), &["LATE"]);
    let hurried = fails(&server, "tier ls cold --js-api-prefix slow --timeout 100ms");
    assert_has(&hurried, &["a longer --timeout"]);
}
