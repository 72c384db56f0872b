//! Checks the defaults, examples and reload classes in the tables against the parser and the reload checks.

use std::collections::HashSet;

use natterjack_conf::NoSource;

use super::tls::ocsp;
use super::*;
use crate::tests::parse;
use crate::{Options, Protections, changes};

/// Loads the options from `text`, without what describes the file itself.
fn options(text: &str) -> Options {
    let mut options =
        parse(text, "m.conf", &mut NoSource).unwrap_or_else(|errors| panic!("{text}: {errors:?}"));
    options.config_digest.clear();
    options.config_file = None;
    options.logins.protections = Protections::default();
    options
}

/// Checks a table by substituting each of its keys for the `…` in `place`.
fn check<T>(section: &Section<T>, place: &str) {
    let within = |entry: &str| options(&place.replace('…', entry));
    let base = within("");
    let mut seen = HashSet::new();
    for key in section.keys {
        let name = key.names[0];
        assert!(
            key.names.iter().all(|name| seen.insert(*name)),
            "{name} is declared twice"
        );
        assert!(key.about.ends_with('.'), "{name}: {}", key.about);
        if !key.default.is_empty() {
            let same = within(&format!("{name}: {}", key.default));
            assert_eq!(same, base, "{name}: {} is not the default", key.default);
        }
        // Their values are in the environment.
        if key.example.starts_with('$') {
            continue;
        }
        for spelling in key.names {
            within(&format!("{spelling}: {}", key.example));
        }
        let other = within(&format!("{name}: {}", key.example));
        if key.example == "[]" {
            // Entries of `imports` and `exports` need a second account: see `options_carry_imports`.
            assert_eq!(other, base, "{name}");
        } else if !key.about.starts_with("No effect") && key.example != "\"\"" {
            assert_ne!(other, base, "{name}: {}", key.example);
        }
        let changed = changes(&base, &other);
        let is_reloadable = match &key.reload {
            Reload::Live | Reload::Logged(_) => true,
            Reload::Custom("only if JetStream is off") => !base.jetstream.enabled,
            Reload::Restart(..) | Reload::Custom(_) => false,
            Reload::Unsupported => {
                assert!(!other.unsupported.is_empty(), "{name} is supported");
                continue;
            }
        };
        assert_eq!(changed.is_ok(), is_reloadable, "{name}: {changed:?}");
    }
}

#[test]
fn tables_agree_with_the_server() {
    for section in &server::SECTIONS {
        check(section, "debug: false\n…");
    }
    let accounts = "accounts { A { users: [ { user: a, password: b } ], _ } }";
    let user = "authorization { users: [ { user: a, password: b, … } ] }";
    check(&access::AUTHORIZATION, "authorization { … }");
    check(&access::USER, user);
    check_section(&access::limits::BLOCK, &user.replace('…', "limits: { … }"));
    check_section(&access::TOP, "debug: false\n…");
    check(&access::PERMISSIONS, &user.replace('…', "permissions: { … }"));
    let answers = "permissions: { allow_responses: { … } }";
    check(&access::RESPONSES, &user.replace('…', answers));
    check(&access::ACCOUNT, &accounts.replace('_', "…"));
    check(&access::ACCOUNT_LIMITS, &accounts.replace('_', "limits { … }"));
    check(
        &access::ACCOUNT_JETSTREAM,
        &accounts.replace('_', "jetstream { … }"),
    );
    check(&jetstream::BLOCK, "jetstream { … }");
    check(&jetstream::LIMITS, "jetstream { limits { … } }");
    check(&jetstream::BATCH, "jetstream { limits { batch { … } } }");
}

/// Like [`check`], for the sections that [`changes`] does not compare.
fn check_section<T>(section: &Section<T>, place: &str) {
    let within = |entry: &str| options(&place.replace('…', entry));
    let base = within("");
    for key in section.keys {
        let name = key.names[0];
        assert!(key.about.ends_with('.'), "{name}: {}", key.about);
        if !key.default.is_empty() {
            let same = within(&format!("{name}: {}", key.default));
            assert_eq!(same, base, "{name}: {} is not the default", key.default);
        }
        let other = |name: &str| within(&format!("{name}: {}", key.example));
        let changes = key
            .names
            .iter()
            .filter(|_| key.example != "false" && name != "cert_store");
        for spelling in changes {
            let is_other = other(spelling) != base;
            assert_eq!(is_other, !key.about.starts_with("No effect"), "{spelling}");
        }
        if matches!(key.reload, Reload::Unsupported) {
            continue;
        }
        let changed = base.encryption.changes(&other(name).encryption);
        assert_eq!(
            changed.is_ok(),
            matches!(key.reload, Reload::Live),
            "{name}: {changed:?}"
        );
    }
}

#[test]
fn keys_of_tls_do_what_their_tables_say() {
    check_section(&tls::TOP, "debug: false\n…");
    // Skip `cert_file` and `key_file`, which are refused without each other.
    let keys = Section {
        title: "",
        place: "",
        about: "",
        keys: &tls::BLOCK.keys[2..],
    };
    check_section(&keys, "tls { … }");
}

#[test]
fn keys_of_ocsp_do_what_their_tables_say() {
    check_section(&ocsp::STAPLING, "ocsp { … }");
    check_section(&ocsp::CACHE, "ocsp_cache { … }");
    check_section(&ocsp::PEER, "tls { ocsp_peer { … } }");
}

#[test]
fn invalid_ocsp_gets_nats_server_error_texts() {
    let peer = "1:6: m.conf:1:18: error parsing tls peer config,";
    for (text, expected) in [
        (
            "ocsp: foo",
            "1:0: error parsing ocsp config: unsupported type string".to_owned(),
        ),
        (
            "ocsp { mode: foo }",
            "1:7: error parsing ocsp config: unsupported ocsp mode string".into(),
        ),
        (
            "ocsp { mode: 1 }",
            "1:0: interface conversion: interface {} is int64, not string \
             (expected a string in \"mode\" on line 1, found an integer: put it in quotes)"
                .into(),
        ),
        (
            "ocsp { x: 1 }",
            "1:7: error parsing ocsp config: unsupported field string".into(),
        ),
        (
            "ocsp_cache: local",
            "1:0: error parsing tags: unsupported type string".into(),
        ),
        (
            "ocsp_cache { type: foo }",
            "1:13: error parsing OCSP peer cache config, unknown type [foo]".into(),
        ),
        (
            "ocsp_cache { x: 1 }",
            "1:13: error parsing OCSP peer cache config, unknown field [\"x\"]".into(),
        ),
        (
            "tls { ocsp_peer: 1 }",
            "1:6: error parsing ocsp peer config: unsupported type map[string]interface {}".into(),
        ),
        (
            "tls { ocsp_peer { verify: 1 } }",
            format!("{peer} unknown field [\"verify\"]"),
        ),
        (
            "tls { ocsp_peer { x: 1 } }",
            format!("{peer} unknown field [\"x\"]"),
        ),
        (
            "tls { ocsp_peer { allowed_clockskew: 3x } }",
            format!("{peer} conversion error: unexpected type"),
        ),
        (
            "tls { ocsp_peer { ca_timeout: \"3x\" } }",
            format!("{peer} conversion error: time: unknown unit \"x\" in duration \"3x\""),
        ),
    ] {
        let errors = parse(text, "m.conf", &mut NoSource).unwrap_err();
        assert_eq!(errors, [format!("m.conf:{expected}")], "{text}");
    }
}

/// `UPDATE=1` writes the page.
#[test]
fn the_reference_is_that_of_the_tables() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../server/docs/configuration.md");
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(path, reference()).unwrap();
    }
    let written = std::fs::read_to_string(path).unwrap();
    assert!(
        written == reference(),
        "regenerate the page: UPDATE=1 cargo test -p natterjack-config reference"
    );
}

#[test]
fn keys_of_callout_and_proxies_do_what_their_tables_say() {
    let known = "accounts { APP {} }\n";
    check_section(&logins::PROXIES, &format!("{known}proxies {{ … }}"));
    // Skip the required keys, which are always present.
    let keys = |keys| Section {
        title: "",
        place: "",
        about: "",
        keys,
    };
    let needed = "issuer: ADLGEVANYDKDQ6WYXPNBEGVUURXZY4LLLK5BJPOUDN6NGNXLNH4ATPWR, auth_users: [ a ]";
    let place = format!("{known}authorization {{ auth_callout {{ {needed}, … }} }}");
    check_section(&keys(&logins::CALLOUT.keys[1..2]), &place);
    check_section(&keys(&logins::CALLOUT.keys[3..]), &place);
}

#[test]
fn keys_of_oidc_do_what_their_tables_say() {
    let provider = "name: a, issuer: \"https://example.com\", audience: a, rules: [ { account: \"$G\"\n% } ]";
    let place = format!("accounts {{ APP {{}} }}\nauthorization {{ oidc: [ {{ {provider}\n& }} ] }}");
    check_section(&access::oidc::PROVIDER, &place.replace('%', "").replace('&', "…"));
    check_section(&access::oidc::RULE, &place.replace('%', "…").replace('&', ""));
}

#[test]
fn invalid_callouts_get_nats_server_error_texts() {
    for (text, expected) in [
        (
            "authorization { auth_callout { auth_users: [ a ] } }",
            "m.conf:1:31: Authorization callouts require an issuer to be specified",
        ),
        (
            "authorization { auth_callout { issuer: x } }",
            "m.conf:1:31: Expected callout user to be a valid public account nkey, got \"x\"",
        ),
        (
            "authorization { auth_callout { xkey: x } }",
            "m.conf:1:31: Expected callout xkey to be a valid public xkey, got \"x\"",
        ),
        (
            "proxies { trusted: [ { key: x } ] }",
            "m.conf:1:23: invalid proxy key \"x\"",
        ),
    ] {
        let errors = parse(text, "m.conf", &mut NoSource).unwrap_err();
        assert_eq!(errors, [expected], "{text}");
    }
}

#[test]
fn keys_of_websockets_do_what_their_tables_say() {
    for (section, place) in [
        (&websocket::BLOCK, "websocket { port: 1\n… }"),
        (&websocket::LOGIN, "websocket { port: 1, authorization { … } }"),
    ] {
        let within = |entry: &str| options(&place.replace('…', entry)).websocket;
        let base = within("");
        for key in section.keys {
            let name = key.names[0];
            assert!(key.about.ends_with('.'), "{name}: {}", key.about);
            // The base configuration already sets the port, since the block is ignored without one.
            if name == "port" {
                continue;
            }
            if !key.default.is_empty() {
                assert_eq!(within(&format!("{name}: {}", key.default)), base, "{name}");
            }
            for spelling in key.names {
                assert_ne!(
                    within(&format!("{spelling}: {}", key.example)),
                    base,
                    "{spelling}"
                );
            }
        }
    }
}

#[test]
fn keys_of_operator_mode_are_read() {
    for key in operator::TOP.keys {
        // JWTs and keys in the examples are truncated.
        if key.example.contains('…') {
            continue;
        }
        for spelling in key.names {
            let read = options(&format!("{spelling}: {}", key.example));
            assert_ne!(read.operators, Options::default().operators, "{spelling}");
            assert_eq!(read.unsupported, [], "{spelling}");
        }
    }
}

#[test]
fn invalid_operator_mode_gets_nats_server_error_texts() {
    for (text, expected) in [
        (
            "operator: 5",
            "1:0: error parsing operators: unsupported type int64",
        ),
        (
            "trusted_keys: x",
            "1:0: trust key \"x\" required to be a valid public operator nkey",
        ),
        (
            "resolver_preload: { A: 5 }",
            "1:20: preload map value should be a string JWT",
        ),
        ("resolver_preload: { A: x }", "1:20: invalid account JWT"),
        (
            "resolver: FOO",
            "1:0: error parsing account resolver, should be MEM or  URL(\"url\") or a map containing dir and type \
             state=[FULL|CACHE])",
        ),
    ] {
        let errors = parse(text, "m.conf", &mut NoSource).unwrap_err();
        assert_eq!(errors, [format!("m.conf:{expected}")], "{text}");
    }
}

#[test]
fn keys_of_clusters_leaf_nodes_and_gateways_are_read() {
    fn check<T>(section: &Section<T>, place: &str) {
        let within = |entry: &str| options(&place.replace('…', entry));
        let base = within("");
        for key in section.keys {
            let name = key.names[0];
            assert!(key.about.ends_with('.'), "{name}: {}", key.about);
            if !key.default.is_empty() {
                let same = within(&format!("{name}: {}", key.default));
                assert_eq!(same, base, "{name}: {} is not the default", key.default);
            }
            for spelling in key.names {
                let other = within(&format!("{spelling}: {}", key.example));
                let is_dropped = key.about.starts_with("No effect");
                assert_eq!(other == base, is_dropped, "{spelling}");
            }
        }
    }
    check(&cluster::BLOCK, "cluster { … }");
    check(&gateways::BLOCK, "gateway { name: A, port: 1, … }");
    check(
        &gateways::REMOTE,
        "gateway { name: A, port: 1, gateways: [ { … } ] }",
    );
    check(&leafnodes::BLOCK, "leafnodes { … }");
    check(&leafnodes::REMOTE, "leafnodes { remotes: [ { … } ] }");
}

#[test]
fn keys_of_the_log_and_console_do_what_their_tables_say() {
    let base = options("debug: false").presentation;
    for key in presentation::TOP.keys.iter().chain(presentation::REPORTS.keys) {
        let name = key.names[0];
        assert_eq!(options(&format!("{name}: {}", key.default)).presentation, base);
        let other = options(&format!("{name}: {}", key.example));
        assert_eq!(other.unsupported, []);
        let line = format!("Reloaded: {name} = {}", key.example);
        assert_eq!(base.changes(&other.presentation), [line]);
    }
    let errors = parse("log_format: xml", "m.conf", &mut NoSource);
    assert_eq!(
        errors.unwrap_err(),
        ["m.conf:1:0: log_format must be 'text' or 'json'"]
    );
}
