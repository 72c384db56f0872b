//! Fails for an API call without a decision. The calls are read from the sources that declare them.

use std::collections::BTreeSet;

use natterjack_jsapi::ApiCall;

use super::user;
use crate::Caller;
use crate::entries::Entry;

const SUBJECTS: &str = include_str!("../../../jsapi/src/api/subjects.rs");
/// The files that name the extensions for clients, and the calls of the system account.
const EXTENSIONS: [&str; 4] = [
    include_str!("../../../jetstream-server/src/api/cluster/system.rs"),
    include_str!("../../../jsapi/src/extensions/incoming.rs"),
    include_str!("../../../jsapi/src/extensions/redrive.rs"),
    include_str!("../../../jsapi/src/extensions/tier.rs"),
];

/// The calls that a user with every grant may make, with `x` for each name.
const ALLOWED: [&str; 20] = [
    "INFO",
    "STREAM.NAMES",
    "STREAM.LIST",
    "STREAM.INFO.x",
    "STREAM.MSG.GET.x",
    "DIRECT.GET.x",
    "DIRECT.GET.x.x",
    "CONSUMER.CREATE.x",
    "CONSUMER.CREATE.x.x",
    "CONSUMER.DURABLE.CREATE.x.x",
    "CONSUMER.NAMES.x",
    "CONSUMER.LIST.x",
    "CONSUMER.INFO.x.x",
    "CONSUMER.EXPLAIN.x.x",
    "CONSUMER.MSG.NEXT.x.x",
    "CONSUMER.DELETE.x.x",
    "CONSUMER.PAUSE.x.x",
    "CONSUMER.RESET.x.x",
    "CONSUMER.UNPIN.x.x",
    "$KV.x.x",
];
const REFUSED: [&str; 26] = [
    "STREAM.CREATE.x",
    "STREAM.UPDATE.x",
    "STREAM.DELETE.x",
    "STREAM.PURGE.x",
    "STREAM.MSG.DELETE.x",
    "STREAM.SNAPSHOT.x",
    "STREAM.RESTORE.x",
    "STREAM.PEER.REMOVE.x",
    "STREAM.PEER.EVACUATE.x",
    "STREAM.CANCEL_MOVE.x",
    "STREAM.LEADER.STEPDOWN.x",
    "STREAM.TEMPLATE.CREATE.x",
    "STREAM.TEMPLATE.INFO.x",
    "STREAM.TEMPLATE.DELETE.x",
    "STREAM.TEMPLATE.NAMES",
    "CONSUMER.LEADER.STEPDOWN.x.x",
    "CONSUMER.PEER.REMOVE.x.x",
    "CONSUMER.PEER.EVACUATE.x.x",
    "STREAM.EXPLAIN.x",
    "STREAM.FILL.x",
    "STREAM.TIER.x",
    "STREAM.REDRIVE.x.x",
    "CONSUMER.UNBLOCK.x.x",
    "TIER.LIST",
    "TIER.SAVE",
    "TIER.RESTORE",
];

fn with_every_grant() -> Caller {
    let entries = [
        Entry::Only,
        Entry::Read("x", ">"),
        Entry::Consumer("x", "x"),
        Entry::Write("KV_x", "$KV.x.>"),
    ];
    user("anna", &entries, None)
}

/// The string literals of `source` that may be part of a call's subject.
fn literals(source: &str) -> impl Iterator<Item = &str> {
    let lines = source.lines().take_while(|line| *line != "#[cfg(test)]");
    let code = lines.filter(|line| !line.trim_start().starts_with("//"));
    let is_word = |text: &&str| {
        text.starts_with(char::is_uppercase)
            && text.chars().all(|c| c.is_ascii_uppercase() || "._".contains(c))
    };
    code.flat_map(|line| line.split('"').skip(1).step_by(2))
        .filter(is_word)
}

#[test]
fn every_call_has_a_decision_with_and_without_a_domain() {
    let caller = with_every_grant();
    for prefix in ["$JS.API.", "$JS.hub.API."] {
        for call in ALLOWED.iter().chain(&REFUSED) {
            let subject = format!("{prefix}{call}").into_bytes();
            assert_eq!(
                caller.check_subject(&subject).is_ok(),
                ALLOWED.contains(call),
                "{call}"
            );
            assert_eq!(caller.needs_header(&subject), !call.starts_with("$KV."), "{call}");
        }
    }
    let listed = ALLOWED.iter().chain(&REFUSED);
    let parsed: Vec<String> = listed
        .clone()
        .filter_map(|call| ApiCall::parse(call))
        .map(|call| format!("{call:?}"))
        .collect();
    let declaration = SUBJECTS
        .lines()
        .skip_while(|line| !line.starts_with("pub enum ApiCall"));
    let lines = declaration
        .take_while(|line| *line != "}")
        .map(|line| line.trim_matches([' ', ',', '{']));
    let variants: Vec<&str> = lines
        .filter(|line| line.starts_with(char::is_uppercase))
        .collect();
    assert!(variants.len() >= 42, "the declaration has moved");
    for variant in variants {
        assert!(
            parsed.iter().any(|call| call.split(' ').next() == Some(variant)),
            "{variant} has no row"
        );
    }
    let is_call = |text: &&str| {
        ["STREAM.", "CONSUMER.", "TIER."]
            .iter()
            .any(|group| text.starts_with(group))
    };
    let extensions: BTreeSet<&str> = EXTENSIONS
        .into_iter()
        .flat_map(literals)
        .filter(is_call)
        .collect();
    assert!(extensions.len() >= 6, "the extensions have moved: {extensions:?}");
    for extension in extensions {
        assert!(
            listed.clone().any(|call| call.starts_with(extension)),
            "{extension} has no row"
        );
    }
}

/// A new API subject that parses as an existing `ApiCall` must not be authorized by accident.
#[test]
fn no_other_combination_of_the_apis_words_is_allowed() {
    let sources = EXTENSIONS.into_iter().chain([SUBJECTS]);
    let words = sources.flat_map(literals).flat_map(|text| text.split('.'));
    let words: BTreeSet<&str> = words.filter(|word| !word.is_empty()).collect();
    let caller = with_every_grant();
    let (mut calls, mut allowed) = (vec![String::new()], BTreeSet::new());
    for _ in 0..3 {
        calls = calls
            .iter()
            .flat_map(|call| words.iter().map(move |word| format!("{call}.{word}")))
            .collect();
        for call in calls
            .iter()
            .flat_map(|call| ["", ".x", ".x.x"].map(|names| format!("{call}{names}")))
        {
            if caller.check_subject(format!("$JS.API{call}").as_bytes()).is_ok() {
                allowed.insert(call[1..].to_owned());
            }
        }
    }
    let expected = ALLOWED.into_iter().filter(|call| !call.starts_with("$KV."));
    assert_eq!(allowed, expected.map(str::to_owned).collect());
}

#[test]
fn the_rest_of_jetstreams_subjects_is_refused() {
    for subject in [
        "$JS.SNAPSHOT.RESTORE.x.x",
        "$JS.SNAPSHOT.API.INFO",
        "$JS.EVENT.API.INFO",
        "$JS.ACK.API.INFO",
        "$JS.ACK.x.x.1.1.1.1",
        "$JS.ACK.y.x.1.1.1.1.0",
        "$JS.ACK.x.x.y.x.1.1.1.1.0",
        "$JS.FC.x.x",
        "$JS.FC.x.x.y.x.x",
        "$JS.FC.x.x.x.x.x.x",
        "$JS.M.x",
        "$JS.API",
        "$JS.a.b.API.INFO",
        "$JS.API.STREAM.INFO.y",
        "$JS.API.$O.x.C.x",
        "$O.x.M.x",
        "$KV.y.x",
        "$KV.x.>",
        "$KV.x.a..b",
    ] {
        assert!(
            with_every_grant().check_subject(subject.as_bytes()).is_err(),
            "{subject}"
        );
    }
}
