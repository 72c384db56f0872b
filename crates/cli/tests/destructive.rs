//! Every command that deletes data or cannot be undone says how much, and needs `--force` without a terminal.

use crate::support::Server;
use crate::tool::{fails, json, ok, run};

/// The last words of the commands that delete no data. Some overwrite a report that a flag names.
const HARMLESS: &str = "accounts add async backup balance batch cancel-move check checks completion connection connections consumer \
    consumer-check copy cpu create credential decode decrement dev doctor downgrade edit events explain export exporter \
    find gaps gateways gather gen generate get graph health history import increment info ipqueue jetstream \
    jetstream-health kick kv latency leafnodes list lookup ls man mappings mem message meta next passwd ping previous \
    profile pub publish push query raft replay reply report request requests restore routes rtt save search select serve server \
    servers show sign state statistics stats stream stream-check sub subjects subscribe subscriptions sync tls top trace \
    traffic unselect update validate variables verify view watch account";

/// Commands without `--force` that change only what the user names: a key's value, or a mapping in the local store.
const EXPLICIT: [&str; 2] = ["kv put", "auth account mappings rm"];

/// Commands with `--force` that the table below leaves out: they delete no messages, or need a cluster, a tier or dead letters.
const OTHERS: &str = "account backup, audit analyze, auth operator keys rm, auth account imports rm, \
    auth account exports rm, auth account keys rm, auth user add, auth user rm, auth user credential, auth operator backup, \
    auth nkey seal, auth nkey unseal, backup account, bench js pub async, bench js pub atomic, bench js pub fast, \
    bench js fetch, consumer redrive, consumer skip, consumer pause, consumer resume, consumer unpin, \
    consumer cluster step-down, consumer cluster evacuate, context rm, migrate, server cluster balance, \
    server cluster evacuate, server cluster step-down, server cluster peer-remove, server cluster rescue, \
    server config reload, stream gaps, stream tier, stream cluster step-down, stream cluster cancel-move, stream cluster evacuate, \
    tier restore";

/// Command lines, and what they say.
const LOSSES: &[(&str, &str)] = &[
    (
        "stream edit S --max-msgs 2",
        "deletes 3 messages beyond the message limit",
    ),
    (
        "stream edit S --max-msgs-per-subject 1",
        "deletes 3 messages beyond the limit per subject",
    ),
    ("stream edit S --max-bytes 1", "deletes at most 5 messages"),
    (
        "stream edit S --max-age 5m",
        "lets 5 messages expire within ten minutes",
    ),
    (
        "stream edit S --source W",
        "moves at most 1 message, and later ones, out of the work queue W",
    ),
    ("stream add M --mirror W --defaults", "out of the work queue W"),
    (
        "stream copy S N --subjects n --source W",
        "out of the work queue W",
    ),
    (
        "bench js consume --stream W --msgs 1",
        "deletes at most 1 message from the work queue",
    ),
    (
        "stream edit S --retention interest",
        "deletes at most 3 messages that no consumer still needs",
    ),
    (
        "stream edit S --deny-purge",
        "forbids purges, which cannot be allowed again",
    ),
    (
        "stream purge S --subject s.a",
        "deletes 3 messages of 5.\nnatterjack: to purge s.a from stream S",
    ),
    ("stream rm S", "deletes 5 messages and 1 consumer"),
    ("stream rmm S 1", "deletes 1 message"),
    ("stream seal S", "seals the stream for good"),
    ("stream template rm T", "deletes 1 stream with 1 message"),
    (
        "stream cluster peer-remove S n1",
        "deletes one copy of 5 messages",
    ),
    ("consumer rm I C", "deletes 2 messages from the interest stream"),
    (
        "consumer edit I C --filter i.a",
        "deletes at most 1 message from the interest stream",
    ),
    ("consumer reset I C --sequence 3", "skips at most 2 messages"),
    ("kv edit B --history 1", "deletes 2 messages"),
    ("kv del B", "deletes 4 messages"),
    ("kv del B a", "deletes the key's value"),
    ("kv purge B a", "deletes 2 messages of 4"),
    ("kv revert B a 1", "replaces 1 value"),
    ("kv compact B", "deletes 1 message of 1 deleted key"),
    ("object edit O --ttl 1ms", "deletes 2 messages older"),
    ("object put O FILE --name o", "deletes an object of 7 B"),
    ("object get O o -O FILE", "replaces a file of 7 B"),
    ("object del O o", "deletes an object of 7 B"),
    ("object del O", "deletes 2 messages"),
    ("object seal O", "seals the stream for good"),
    (
        "bench js pub sync x --create --stream S",
        "replaces the stream's subjects",
    ),
    ("bench js ordered --purge --stream S", "deletes 5 messages"),
    (
        "bench js consume --stream S --consumer C",
        "with 2 messages left to process",
    ),
    ("bench kv put --bucket B --purge", "deletes 4 messages"),
    (
        "server account purge A --user s --password s",
        "deletes 6 streams with 15 messages",
    ),
];

/// The commands that have no subcommands, and whether each takes `--force`.
fn commands() -> Vec<(String, bool)> {
    let mut all: Vec<(String, bool)> = Vec::new();
    for line in include_str!("../src/tree/commands.txt").lines().skip(1) {
        if !line.starts_with(' ') {
            let path = line.split(['(', '<', '[', '|']).next().unwrap().trim();
            all.retain(|(group, _)| !path.starts_with(&format!("{group} ")));
            all.push((path.to_owned(), false));
        } else if let Some((_, has_force)) = all.last_mut() {
            *has_force |= line.split([' ', '/', '^']).any(|flag| flag == "force");
        }
    }
    all
}

#[test]
fn every_command_is_known_to_be_harmless_or_to_ask() {
    let is_known = |(path, has_force): &(String, bool)| {
        if *has_force {
            let is_tested = LOSSES
                .iter()
                .any(|(line, _)| line.starts_with(&format!("{path} ")));
            is_tested || OTHERS.split(", ").any(|other| other == path)
        } else {
            EXPLICIT.contains(&path.as_str())
                || HARMLESS
                    .split(' ')
                    .any(|word| path.rsplit(' ').next() == Some(word))
        }
    };
    let unknown: Vec<_> = commands()
        .into_iter()
        .filter(|command| !is_known(command))
        .collect();
    assert!(
        unknown.is_empty(),
        "add these to a list in this file: {unknown:?}"
    );
}

#[test]
fn losses_are_counted_and_need_force() {
    let server = Server::configured(
        "system_account: SYS\nno_auth_user: a\n\
         accounts { SYS { users: [{user: s, password: s}] }, A { jetstream: enabled, users: [{user: a, password: a}] } }",
    );
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "content").unwrap();
    let with_file = |line: &str| line.replace("FILE", file.path().to_str().unwrap());
    let setup = "str add S --subjects s.* --defaults; con add S C --pull --filter s.b --defaults; pub -J s.a x --count 3; \
        pub -J s.b x --count 2; str add I --subjects i.* --retention interest --defaults; con add I C --pull --defaults; \
        pub -J i.a x; pub -J i.b x; str template add T --subjects t.* --defaults; pub -J t.a x; kv add B --history 5; \
        kv put B a 1; kv put B a 2; kv put B b 1; kv del B b -f; obj add O; obj put O FILE --name o; \
        str add W --subjects w --retention work --defaults; pub -J w x";
    for line in setup.split("; ") {
        ok(&server, &with_file(line));
    }
    let snapshot = || {
        ["S", "I", "W", "KV_B", "OBJ_O"].map(|name| {
            let info = json(&server, &format!("str info {name} -j"));
            (
                info["config"].clone(),
                info["state"]["messages"].clone(),
                info["state"]["last_seq"].clone(),
            )
        })
    };
    let before = snapshot();
    for (line, expected) in LOSSES {
        let error = fails(&server, &with_file(line));
        assert!(
            error.contains(expected) && error.contains("add --force"),
            "{line}: {error}"
        );
    }
    assert!(fails(&server, "str purge S --subject '' -f").contains("not a valid subject"));
    for line in [
        "kv del B '' -f",
        "obj del O '' -f",
        "str purge S --keep=-1 -f",
        "str purge S --seq=-1 -f",
        "str purge S --seq 0 -f",
    ] {
        fails(&server, line);
    }
    assert_eq!(snapshot(), before);

    let forced = run(&server, "str purge S --subject s.a -f");
    assert!(
        forced.err.contains("deletes 3 messages") && forced.out.contains("Purged 3 messages"),
        "{forced:?}"
    );
    ok(&server, "kv compact B -f");
    assert_eq!(json(&server, "str state KV_B -j")["state"]["messages"], 3);
}

#[test]
fn a_benchmark_reuses_only_what_a_benchmark_created() {
    let server = Server::start();
    let lines = [
        "bench js pub sync b --create --purge --msgs 1",
        "bench js consume --msgs 1",
        "bench kv put --msgs 1",
        "bench kv put --msgs 1 --purge",
    ];
    for line in lines.iter().chain(&lines) {
        ok(&server, line);
    }
    for line in [
        "str rm benchstream -f",
        "kv del benchbucket -f",
        "str add benchstream --subjects b --defaults",
        "con add benchstream nats-bench --pull --defaults",
        "pub -J b mine",
        "kv add benchbucket",
        "kv put benchbucket 0 mine",
    ] {
        ok(&server, line);
    }
    for line in lines
        .iter()
        .chain(&["bench js pub sync b --create", "bench js ordered --purge"])
    {
        assert!(fails(&server, line).contains("--force"), "{line}");
    }
    assert!(ok(&server, "str get benchstream 1").contains("mine"));
    assert_eq!(ok(&server, "kv get benchbucket 0 --raw"), "mine");
}
