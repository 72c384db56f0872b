//! Which claims make a JWT invalid, and which are only ignored. The texts are those of nats-server 2.15.1.

use super::*;

fn issues(nats: Value) -> String {
    let added = Fixture::new(json!({})).add(&key(KeyPairType::Account, 6), nats);
    added.err().unwrap_or_default().join("; ")
}

/// An export or import of the service `a`, overridden by `fields`.
fn entry(fields: Value) -> Value {
    let exporter = key(KeyPairType::Account, 2).public_key();
    let mut entry = json!({"type": "service", "subject": "a", "account": exporter});
    entry
        .as_object_mut()
        .unwrap()
        .extend(fields.as_object().unwrap().clone());
    entry
}

/// Asserts that `found` contains `expected`, or that both are empty.
fn assert_issue(found: &str, expected: &str) {
    assert!(
        found.contains(expected) && found.is_empty() == expected.is_empty(),
        "{found:?} for {expected:?}"
    );
}

#[test]
fn exports_are_validated() {
    let latency = |results: &str| json!({"sampling": "HEADERS", "results": results});
    for (fields, expected) in [
        (json!({"subject": "a.>.b", "info_url": "https://example.com"}), ""),
        (json!({"service_latency": latency("r")}), ""),
        (
            json!({"service_latency": latency("r.*")}),
            "can not contain wildcards",
        ),
        (
            json!({"type": "stream", "service_latency": latency("r")}),
            "only permitted for services",
        ),
        (
            json!({"type": "stream", "response_type": "Stream"}),
            "for stream: \"Stream\"",
        ),
        (
            json!({"type": "stream", "allow_trace": true}),
            "only valid for service export",
        ),
        (
            json!({"type": "stream", "response_threshold": 1}),
            "only valid for services",
        ),
        (json!({"response_threshold": -1}), "negative response threshold"),
        (
            json!({"account_token_position": 1}),
            "only be used with wildcard subjects",
        ),
        (
            json!({"subject": "a.*", "account_token_position": 1}),
            "must match a *",
        ),
        (
            json!({"subject": "a.*", "account_token_position": 3}),
            "exceeds length",
        ),
        (json!({"info_url": "example.com"}), "no hostname or scheme"),
    ] {
        assert_issue(&issues(json!({"exports": [entry(fields)]})), expected);
    }
}

#[test]
fn imports_are_validated() {
    let [exporter, importer, other_account] = [2, 6, 7].map(|seed| key(KeyPairType::Account, seed));
    let activated = |by: &KeyPair, to: &KeyPair, subject: &str, kind: &str| {
        let nats = json!({"subject": subject, "kind": kind});
        json!({"token": token(by, &to.public_key(), "activation", nats, json!({"exp": 1}))})
    };
    for (fields, expected) in [
        (activated(&exporter, &importer, "*", "service"), ""),
        (
            activated(&other_account, &importer, "a", "service"),
            "doesn't match account for import",
        ),
        (
            activated(&exporter, &other_account, "a", "service"),
            "it is being included in",
        ),
        (
            activated(&exporter, &importer, "b", "service"),
            "import subject \"b\" doesn't match",
        ),
        (
            activated(&exporter, &importer, "a", "stream"),
            "mismatch between token import type",
        ),
        (json!({"token": "junk"}), "invalid activation token"),
        (json!({"subject": "a.*.*.>", "local_subject": "$KV.$2.$1.>"}), ""),
        (
            json!({"subject": "a.>", "local_subject": "b"}),
            "end or not end in >",
        ),
        (
            json!({"subject": "a.*", "local_subject": "b"}),
            "does not contain enough",
        ),
        (json!({"subject": "a.*", "local_subject": "b.$2"}), "Reference $2"),
        (
            json!({"to": "b", "local_subject": "c"}),
            "Local Subject replaces To",
        ),
        (
            json!({"type": "stream", "share": true}),
            "only valid for services",
        ),
        (json!({"allow_trace": true}), "only valid for stream import"),
        (json!({"account": ""}), "is not specified"),
    ] {
        assert_issue(&issues(json!({"imports": [entry(fields)]})), expected);
    }
    for (fields, expected) in [
        (
            json!({"subject": "b.*", "local_subject": "$1"}),
            "overlapping subject namespace",
        ),
        (json!({"account": other_account.public_key()}), ""),
        (json!({"type": "stream"}), ""),
    ] {
        assert_issue(
            &issues(json!({"imports": [entry(json!({})), entry(fields)]})),
            expected,
        );
    }
}

#[test]
fn an_invalid_mapping_does_not_disable_its_account() {
    let fixture = Fixture::new(json!({"mappings": {"a.*": [{"subject": "b.$2"}], "c": [{"subject": "d"}]}}));
    let tenant = fixture.user(json!({})).unwrap().tenant;
    assert_eq!(
        (tenant.mappings().len(), tenant.claims.mapping_errors().len()),
        (1, 1)
    );
}

#[test]
fn a_permission_that_matches_nothing_allows_nothing() {
    let fixture = Fixture::new(json!({}));
    let admission = fixture.user(json!({"pub": {"allow": ["a.>.b"]}})).unwrap();
    assert!(!admission.identity.permissions.unwrap().can_publish(b"a.x.b"));
    for entry in ["a..b", "a q", ""] {
        let refused = fixture.user(json!({"pub": {"deny": [entry]}}));
        assert!(matches!(refused, Err(Refusal::Invalid(_))), "{entry}");
    }
}

#[test]
fn a_token_position_replaces_the_activation() {
    let export = entry(json!({"subject": "a.*", "token_req": true, "account_token_position": 2}));
    let mut fixture = Fixture::new(json!({"exports": [export]}));
    let importer = key(KeyPairType::Account, 6);
    let own = format!("a.{}", importer.public_key());
    let imports = [own.as_str(), "a.other"].map(|subject| entry(json!({"subject": subject})));
    fixture.add(&importer, json!({"imports": imports})).unwrap();
    let (links, _) = Links::gather(&fixture.trust.drafts(NOW).drafts);
    let services = &links.of(&importer.public_key()).unwrap().services;
    assert_eq!(
        services
            .iter()
            .map(|service| &service.subject)
            .collect::<Vec<_>>(),
        [&own]
    );
}

#[test]
fn account_functions_are_resolved_with_the_accounts_key() {
    let fixture = Fixture::new(json!({
        "mappings": {"in.{{account-hash()}}": [{"subject": "out.{{account-hash()}}"}]},
        "exports": [
            {"type": "stream", "subject": "a.{{account-hash()}}"},
            {"type": "stream", "subject": "b.{{account-hash-import()}}"},
        ],
    }));
    let tenant = fixture.user(json!({})).unwrap().tenant;
    let hash = natterjack_subject::names::name_hash(&tenant.claims.subject, 8);
    assert!(tenant.mappings()[0].matches(format!("in.{hash}").as_bytes()));
    let exports = tenant.claims.body.exports.iter().map(|export| &export.subject);
    assert!(exports.eq([&format!("a.{hash}")]));
}
