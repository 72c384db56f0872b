//! Tests of import validation, and of subject translation between accounts.

use std::slice::from_ref;

use proptest::prelude::*;

use super::*;

/// `A` exports, `B` imports.
fn check(exports: Vec<Export>, imports: Vec<Import>) -> Result<Links, String> {
    let (mut a, mut b) = (Draft::new("A"), Draft::new("B"));
    a.exports = exports;
    b.imports = imports;
    Links::check(&[a, b, Draft::new("C")]).map_err(|errors| errors.join("\n"))
}

fn allowed(export: &Export, accounts: &[&str], token_position: usize) -> Export {
    Export {
        accounts: accounts.iter().map(|&name| name.to_owned()).collect(),
        token_position,
        ..export.clone()
    }
}

/// The tests of `natterjack-config` compare all error texts with nats-server's.
#[test]
fn only_exports_allow_imports() {
    let (x, wildcard) = (Export::stream("x"), Export::service("x.*"));
    let stream = |subject: &str, to: &str| vec![Import::stream("A", subject, to)];
    let request = |subject: &str| vec![Import::service("A", subject, "")];
    let denied = |exports: &[Export], imports: Vec<Import>, reason: &str| {
        let text = check(exports.to_vec(), imports).unwrap_err();
        assert!(text.ends_with(reason), "{text}");
    };
    let unauthorized = "import not authorized";
    denied(&[], stream("x", ""), unauthorized);
    denied(from_ref(&x), request("x"), unauthorized);
    denied(from_ref(&x), stream("x.y", ""), unauthorized);
    denied(&[allowed(&x, &["C"], 0)], stream("x", ""), unauthorized);
    // Repeating the export must not make it public.
    denied(
        &[allowed(&x, &["C"], 0), x.clone()],
        stream("x", ""),
        unauthorized,
    );
    denied(&[allowed(&wildcard, &[], 2)], request("x.C"), unauthorized);
    denied(&[allowed(&wildcard, &[], 2)], request("x.*"), unauthorized);
    denied(
        &[allowed(&wildcard, &[], 1)],
        Vec::new(),
        "sublist: invalid subject",
    );
    let unused = "not using all of the token wildcard(s) in y.$2";
    denied(&[Export::stream("x.*.*")], stream("x.*.*", "y.$2"), unused);
    assert!(check(vec![allowed(&wildcard, &["C"], 2)], request("x.B")).is_ok());
    assert!(check(vec![allowed(&x, &["B"], 0)], stream("x", "")).is_ok());
}

#[test]
fn cycles_are_refused_and_diamonds_are_not() {
    let account = |name: &str, from: &[&str]| {
        let mut draft = Draft::new(name);
        draft.exports = vec![Export::service("h.*"), Export::stream("h.*")];
        draft.imports = from.iter().map(|from| Import::service(from, "h.*", "")).collect();
        draft
    };
    let check = |drafts: &[Draft]| Links::check(drafts).map_err(|errors| errors.join("\n"));
    let cycle = "Error adding service import \"h.*\": import forms a cycle";
    let three = [account("A", &["C"]), account("B", &["A"]), account("C", &["B"])];
    assert_eq!(check(&three).unwrap_err(), cycle);
    let diamond = [
        account("A", &["B", "C"]),
        account("B", &["D"]),
        account("C", &["D"]),
        account("D", &["E"]),
        account("E", &[]),
    ];
    assert!(check(&diamond).is_ok());
}

#[test]
fn a_cycle_of_streams_is_found_by_their_exported_subjects() {
    let account = |name: &str, export: &str, import: Import| {
        let mut draft = Draft::new(name);
        (draft.exports, draft.imports) = (vec![Export::stream(export)], vec![import]);
        draft
    };
    let mut drafts = [
        account("X", "news.*", Import::stream("Y", "local", "news.local")),
        account("Y", "local", Import::stream("X", "news.*", "$1")),
    ];
    for _ in 0..2 {
        assert!(Links::check(&drafts).unwrap_err()[0].ends_with("import forms a cycle"));
        drafts.reverse();
    }
}

#[test]
fn subscriptions_are_translated_to_exporter_subjects() {
    let import = |subject: &str, to: &str, prefix: &str| {
        let import = Import {
            prefix: prefix.into(),
            ..Import::stream("A", subject, to)
        };
        let links = check(vec![Export::stream(">")], vec![import]).unwrap();
        links.of("B").unwrap().streams[0].clone()
    };
    for (import, filter, expected) in [
        (import("s.*", "", "p"), "p.s.*", Some("s.*")),
        (import("s.*", "", "p"), "p.s.a", Some("s.a")),
        (import("s.*", "", "p"), ">", Some("s.*")),
        (import("s.*", "", "p"), "p.*.a", Some("s.a")),
        (import("s.*", "", "p"), "s.a", None),
        (import("e.>", "", ""), "e.x.y", Some("e.x.y")),
        (import("e.>", "", ""), "*.x.*", Some("e.x.*")),
        (import("e.>", "f.g.>", ""), "f.*.x.>", Some("e.x.>")),
        (import("one", "uno", ""), "uno", Some("one")),
        (import("one", "uno", ""), "one", None),
        (import("t.*.*.*", "u.$2.$3.$1", ""), "u.b.*.a", Some("t.a.b.*")),
    ] {
        let found = import.wanted(filter.as_bytes());
        assert_eq!(
            found.as_deref(),
            expected.map(str::as_bytes),
            "{import:?} {filter}"
        );
    }
    assert_eq!(&*import("t.*.*", "u.$2.$1", "").local_subject(b"t.a.b"), b"u.b.a");
    assert_eq!(&*import("one", "uno", "").local_subject(b"one"), b"uno");
}

fn subject() -> impl Strategy<Value = String> {
    let token = prop_oneof![3 => Just("a"), 3 => Just("b"), 2 => Just("*")];
    (proptest::collection::vec(token, 1..4), any::<bool>()).prop_map(|(mut tokens, rest)| {
        if rest && tokens.len() > 1 {
            tokens.pop();
            tokens.push(">");
        }
        tokens.join(".")
    })
}

fn literal() -> impl Strategy<Value = String> {
    proptest::collection::vec(prop_oneof![Just("a"), Just("b")], 1..4).prop_map(|tokens| tokens.join("."))
}

proptest! {
    /// An exporter's message reaches an importer's subscription exactly when its translated subject matches, and only
    /// if an export covers it.
    #[test]
    fn imports_carry_what_exports_allow(
        exports in proptest::collection::vec((subject(), any::<bool>()), 0..4),
        imported in subject(),
        prefix in prop_oneof![Just(""), Just("p")],
        filter in subject(),
        message in literal(),
    ) {
        let offered: Vec<_> = exports
            .iter()
            .map(|(subject, private)| allowed(&Export::stream(subject), if *private { &["C"] } else { &[] }, 0))
            .collect();
        let import = Import { prefix: prefix.into(), ..Import::stream("A", &imported, "") };
        let Ok(links) = check(offered, vec![import]) else { return Ok(()) };
        let import = &links.of("B").unwrap().streams[0];
        let matches = |literal: &[u8], filter: &str| natterjack_subject::matches(literal, filter.as_bytes());
        let filter = if prefix.is_empty() { filter } else { format!("p.{filter}") };
        let expected = import.wanted(filter.as_bytes());
        let is_carried = expected.is_some_and(|expected| natterjack_subject::matches(message.as_bytes(), &expected));
        let is_imported = matches(message.as_bytes(), &imported);
        let local = import.local_subject(message.as_bytes());
        prop_assert_eq!(is_carried, is_imported && matches(&local, &filter));
        let is_offered = exports.iter().any(|(subject, private)| !private && matches(message.as_bytes(), subject));
        prop_assert!(!is_carried || is_offered);
    }
}
