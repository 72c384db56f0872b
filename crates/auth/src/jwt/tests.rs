//! Tests of operator mode, with keys and JWTs generated in the test.

use data_encoding::BASE64URL_NOPAD;
use nkeys::{KeyPair, KeyPairType};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::account::Links;

mod validation;

/// The Unix time at which all tests run.
const NOW: i64 = 1_800_000_000;

fn key(kind: KeyPairType, seed: u8) -> KeyPair {
    KeyPair::new_from_raw(kind, [seed; 32]).unwrap()
}

fn sign(signer: &KeyPair, header: &Value, claims: &Value, only_claims: bool) -> String {
    let part = |value: &Value| BASE64URL_NOPAD.encode(value.to_string().as_bytes());
    let (header, claims) = (part(header), part(claims));
    let signed = format!("{header}.{claims}");
    let signed_part = if only_claims { &claims } else { &signed };
    let signature = signer.sign(signed_part.as_bytes()).unwrap();
    format!("{signed}.{}", BASE64URL_NOPAD.encode(&signature))
}

/// Makes a JWT for `subject`, signed by `signer`; `more` overrides the common claims.
fn token(signer: &KeyPair, subject: &str, kind: &str, nats: Value, more: Value) -> String {
    let mut claims = json!({"iss": signer.public_key(), "sub": subject, "name": "bob", "iat": NOW - 10});
    claims
        .as_object_mut()
        .unwrap()
        .extend(more.as_object().unwrap().clone());
    claims["nats"] = nats;
    claims["nats"]["type"] = kind.into();
    claims["nats"]["version"] = 2.into();
    sign(
        signer,
        &json!({"typ": "JWT", "alg": "ed25519-nkey"}),
        &claims,
        false,
    )
}

fn limits() -> Value {
    json!({"subs": -1, "data": -1, "payload": -1, "imports": -1, "exports": -1, "wildcards": true, "conn": -1, "leaf": -1})
}

/// An operator with one account, whose claims the test chooses.
struct Fixture {
    operator: KeyPair,
    account: KeyPair,
    user: KeyPair,
    trust: Trust,
}

impl Fixture {
    fn new(account: Value) -> Self {
        let operator = key(KeyPairType::Operator, 1);
        let claims = token(
            &operator,
            &operator.public_key(),
            "operator",
            json!({}),
            json!({}),
        );
        let mut fixture = Self {
            trust: Trust::in_operators(vec![decode(&claims).unwrap()]),
            operator,
            account: key(KeyPairType::Account, 2),
            user: key(KeyPairType::User, 3),
        };
        fixture.add(&key(KeyPairType::Account, 2), account).unwrap();
        fixture
    }

    fn add(&mut self, account: &KeyPair, mut nats: Value) -> Result<(), Vec<String>> {
        if nats["limits"].is_null() {
            nats["limits"] = limits();
        }
        let name = json!({"name": "ACC", "tags": ["region:eu", "region:us"]});
        let token = token(&self.operator, &account.public_key(), "account", nats, name);
        self.trust.admit(&account.public_key(), &token)
    }

    fn login(&self, token: &str) -> Result<Admission, Refusal> {
        self.login_at(token, NOW)
    }

    fn login_at(&self, token: &str, now: i64) -> Result<Admission, Refusal> {
        let signature = BASE64URL_NOPAD.encode(&self.user.sign(b"nonce").unwrap());
        let client = Presented {
            token: Some(token),
            signature: Some(&signature),
            nonce: "nonce",
            kind: "STANDARD",
            address: Some("10.1.2.3".parse().unwrap()),
            is_proxied: false,
        };
        let noon = |zone: &str| (zone != "Nowhere").then_some(12 * 3600);
        self.trust.login(&client, &Moment::at(now, &noon))
    }

    /// Logs in a user issued by the account's own key.
    fn user(&self, nats: Value) -> Result<Admission, Refusal> {
        self.issued_by(&self.account, nats, json!({}))
    }

    fn issued_by(&self, signer: &KeyPair, nats: Value, more: Value) -> Result<Admission, Refusal> {
        self.login(&token(signer, &self.user.public_key(), "user", nats, more))
    }
}

#[test]
fn users_of_trusted_accounts_log_in() {
    let fixture = Fixture::new(json!({}));
    let admission = fixture
        .user(json!({"subs": 5, "payload": -1, "pub": {"allow": ["a.>"]}}))
        .unwrap();
    assert_eq!(admission.identity.user, Some(fixture.user.public_key()));
    assert_eq!(admission.identity.account, fixture.account.public_key());
    assert_eq!(
        (admission.max_subscriptions, admission.max_payload),
        (Some(5), None)
    );
    let permissions = admission.identity.permissions.unwrap();
    assert!(permissions.can_publish(b"a.b") && !permissions.can_publish(b"b"));
    assert_eq!(admission.expires, None);
    // An omitted subscription limit is 0, which allows no subscriptions.
    assert_eq!(fixture.user(json!({})).unwrap().max_subscriptions, Some(0));
}

#[test]
fn untrusted_issuers_are_refused() {
    let fixture = Fixture::new(json!({}));
    let untrusted = key(KeyPairType::Account, 9);
    assert_eq!(
        fixture.issued_by(&untrusted, json!({}), json!({})).unwrap_err(),
        Refusal::Account(untrusted.public_key())
    );
    let account = json!({"issuer_account": fixture.account.public_key()});
    assert_eq!(
        fixture
            .issued_by(&untrusted, account.clone(), json!({}))
            .unwrap_err(),
        Refusal::Issuer
    );
    let by_operator = fixture.issued_by(&fixture.operator, account, json!({}));
    assert!(
        matches!(by_operator, Err(Refusal::Token(JwtError::Issuer(_)))),
        "{by_operator:?}"
    );
    let other = token(
        &fixture.account,
        &key(KeyPairType::User, 8).public_key(),
        "user",
        json!({}),
        json!({}),
    );
    assert_eq!(fixture.login(&other).unwrap_err(), Refusal::Signature);
    // An account of another operator, and a self-signed account.
    for signer in [&key(KeyPairType::Operator, 7), &untrusted] {
        let token = token(
            signer,
            &untrusted.public_key(),
            "account",
            json!({"limits": limits()}),
            json!({}),
        );
        let error = fixture.trust.read(&token).unwrap_err();
        assert_eq!(error, ["Account JWT not signed by trusted operator"]);
    }
}

#[test]
fn changed_tokens_are_refused() {
    let fixture = Fixture::new(json!({}));
    let good = token(
        &fixture.account,
        &fixture.user.public_key(),
        "user",
        json!({}),
        json!({}),
    );
    assert!(fixture.login(&good).is_ok());
    let parts: Vec<&str> = good.split('.').collect();
    let claims = BASE64URL_NOPAD.decode(parts[1].as_bytes()).unwrap();
    let changed = String::from_utf8(claims).unwrap().replace("bob", "eve");
    let forged = format!(
        "{}.{}.{}",
        parts[0],
        BASE64URL_NOPAD.encode(changed.as_bytes()),
        parts[2]
    );
    assert_eq!(
        fixture.login(&forged).unwrap_err(),
        Refusal::Token(JwtError::Signature(2))
    );
    let nothing = json!({"typ": "JWT", "alg": "none"});
    let none = sign(&fixture.account, &nothing, &json!({}), false);
    assert_eq!(
        decode::<UserClaims>(&none),
        Err(JwtError::Algorithm("none".into()))
    );
    assert_eq!(decode::<UserClaims>("a.b"), Err(JwtError::Parts));
    assert_eq!(decode::<UserClaims>("a.b.c.d"), Err(JwtError::Parts));
    assert_eq!(decode::<AccountClaims>(&good), Err(JwtError::Kind("account")));
    // An issuer key that is too short must be refused without a panic.
    let short = json!({"iss": "AAAA", "sub": "U", "nats": {"type": "user", "version": 2}});
    let short = sign(
        &fixture.account,
        &json!({"typ": "jwt", "alg": "Ed25519"}),
        &short,
        false,
    );
    assert_eq!(decode::<UserClaims>(&short), Err(JwtError::Signature(2)));
}

#[test]
fn version_1_tokens_are_accepted() {
    let fixture = Fixture::new(json!({}));
    let signing = &fixture.account;
    let claims = json!({
        "iss": signing.public_key(), "sub": fixture.user.public_key(), "type": "user",
        "issuer_account": signing.public_key(), "nats": {"src": "10.0.0.0/8, 11.0.0.0/8", "pub": null},
    });
    let old = sign(signing, &json!({"typ": "jwt", "alg": "ed25519"}), &claims, true);
    let admission = fixture.login(&old).unwrap();
    assert_eq!(admission.identity.account, signing.public_key());
    assert_eq!((admission.max_subscriptions, admission.max_payload), (None, None));
}

#[test]
fn expiry_and_connection_limits_are_enforced() {
    let fixture = Fixture::new(json!({}));
    let by_time = |more| fixture.issued_by(&fixture.account, json!({}), more);
    let expires = by_time(json!({"exp": NOW + 5})).unwrap().expires.unwrap();
    assert_eq!((expires.at_s, expires.of_account), (NOW + 5, false));
    assert!(matches!(
        by_time(json!({"exp": NOW - 1})),
        Err(Refusal::Invalid(_))
    ));
    assert!(matches!(
        by_time(json!({"nbf": NOW + 1})),
        Err(Refusal::Invalid(_))
    ));
    let hours = |start: &str, end: &str| json!({"times": [{"start": start, "end": end}], "times_location": "Europe/Berlin"});
    let noon = fixture
        .user(hours("11:00:00", "12:00:07"))
        .unwrap()
        .expires
        .unwrap();
    assert_eq!(noon.at_s, NOW + 7);
    assert_eq!(
        fixture.user(hours("13:00:00", "14:00:00")).unwrap_err(),
        Refusal::Times
    );
    let nowhere = fixture.user(json!({"times_location": "Nowhere"}));
    assert!(matches!(nowhere, Err(Refusal::Invalid(_))));
    assert!(fixture.user(json!({"src": ["10.0.0.0/8"]})).is_ok());
    assert_eq!(
        fixture.user(json!({"src": ["11.0.0.0/8"]})).unwrap_err(),
        Refusal::Source("10.1.2.3".into())
    );
    assert!(matches!(
        fixture.user(json!({"src": ["10.1.2.3"]})),
        Err(Refusal::Invalid(_))
    ));
    let kinds = |kinds: Value| fixture.user(json!({"allowed_connection_types": kinds}));
    assert!(kinds(json!(["FOO", "standard"])).is_ok());
    assert_eq!(kinds(json!(["FOO"])).unwrap_err(), Refusal::Kind);
    assert_eq!(
        fixture.user(json!({"proxy_required": true})).unwrap_err(),
        Refusal::Proxy
    );
}

#[test]
fn accounts_expire_with_their_users() {
    let mut fixture = Fixture::new(json!({}));
    let nats = json!({"limits": limits()});
    let key = fixture.account.public_key();
    let expires = json!({"exp": NOW + 5});
    let account_jwt = token(&fixture.operator, &key, "account", nats, expires);
    fixture.trust.admit(&key, &account_jwt).unwrap();
    let expiry = fixture.user(json!({})).unwrap().expires.unwrap();
    assert_eq!((expiry.at_s, expiry.of_account), (NOW + 5, true));
    let user = token(
        &fixture.account,
        &fixture.user.public_key(),
        "user",
        json!({}),
        json!({}),
    );
    assert_eq!(
        fixture.login_at(&user, NOW + 5).unwrap_err(),
        Refusal::AccountExpired(fixture.account.public_key())
    );
}

#[test]
fn accounts_revoke_users() {
    let (user, all) = (key(KeyPairType::User, 3).public_key(), "*".to_owned());
    for (who, until, is_revoked) in [
        (&user, NOW - 10, true),
        (&user, NOW - 11, false),
        (&all, NOW, true),
    ] {
        let fixture = Fixture::new(json!({"revocations": {who: until}}));
        assert_eq!(
            fixture.user(json!({})).err(),
            is_revoked.then_some(Refusal::Revoked),
            "{who} {until}"
        );
    }
}

#[test]
fn bearer_tokens_need_no_signature_unless_disallowed() {
    let bearer = |fixture: &Fixture| {
        let token = token(
            &fixture.account,
            &fixture.user.public_key(),
            "user",
            json!({"bearer_token": true}),
            json!({}),
        );
        let client = Presented {
            token: Some(&token),
            kind: "STANDARD",
            ..Presented::default()
        };
        fixture.trust.login(&client, &Moment::at(NOW, &|_| None)).err()
    };
    assert_eq!(bearer(&Fixture::new(json!({}))), None);
    let mut strict = limits();
    strict["disallow_bearer"] = true.into();
    assert_eq!(
        bearer(&Fixture::new(json!({"limits": strict}))),
        Some(Refusal::Bearer)
    );
}

#[test]
fn templates_are_expanded() {
    let signing = key(KeyPairType::Account, 4);
    let with = |template: Value, user: Value| {
        let scope =
            json!({"kind": "user_scope", "key": signing.public_key(), "role": "r", "template": template});
        let fixture = Fixture::new(json!({"signing_keys": [scope]}));
        let mut nats = json!({"issuer_account": fixture.account.public_key()});
        nats.as_object_mut()
            .unwrap()
            .extend(user.as_object().unwrap().clone());
        fixture.issued_by(&signing, nats, json!({"tags": ["dept:x", "dept:y"]}))
    };
    let can = |template: Value, subject: &str| {
        let admission = with(template, json!({})).unwrap();
        admission
            .identity
            .permissions
            .unwrap()
            .can_publish(subject.as_bytes())
    };
    let allow = |subject: &str| json!({"pub": {"allow": [subject, "z"]}});
    assert!(can(allow("a.{{name()}}.>"), "a.bob.c") && !can(allow("a.{{name()}}.>"), "a.eve.c"));
    assert!(can(allow("a.x{{ NAME() }}"), "a.xbob"));
    assert!(can(
        allow("{{account-name()}}.{{tag(Dept)}}.{{account-tag(region)}}"),
        "ACC.y.us"
    ));
    assert!(!can(allow("a.{{tag(none)}}"), "a.x") && can(allow("a.{{tag(none)}}"), "z"));
    assert!(
        !can(json!({"pub": {"allow": ["a.{{tag(none)}}"]}}), "z"),
        "an allow list that expands to nothing allows nothing"
    );
    let twice = || allow("{{tag(dept)}}.{{tag(dept)}}");
    assert!(can(twice(), "x.x") && can(twice(), "y.y") && !can(twice(), "x.y"));
    let denied = json!({"pub": {"deny": ["a.{{tag(none)}}"]}});
    assert_eq!(with(denied, json!({})).unwrap_err(), Refusal::Template);
    assert_eq!(
        with(allow("{{other()}}"), json!({})).unwrap_err(),
        Refusal::Template
    );
    let huge = ["{{tag(dept)}}"; 13].join(".");
    assert_eq!(with(allow(&huge), json!({})).unwrap_err(), Refusal::Template);
    assert_eq!(with(json!({}), json!({"subs": -1})).unwrap_err(), Refusal::Scoped);
    assert_eq!(
        with(json!({"payload": 7}), json!({})).unwrap().max_payload,
        Some(7)
    );
    assert_eq!(with(json!({}), json!({})).unwrap().max_payload, None);
}

#[test]
fn strict_operators_require_signing_keys() {
    let (operator, signing) = (key(KeyPairType::Operator, 1), key(KeyPairType::Operator, 5));
    let nats = json!({"strict_signing_key_usage": true, "signing_keys": [signing.public_key()]});
    let claims = decode(&token(
        &operator,
        &operator.public_key(),
        "operator",
        nats,
        json!({}),
    ))
    .unwrap();
    let mut trust = Trust::in_operators(vec![claims]);
    let account = key(KeyPairType::Account, 2).public_key();
    let by = |signer| {
        token(
            signer,
            &account,
            "account",
            json!({"limits": limits()}),
            json!({}),
        )
    };
    assert!(trust.read(&by(&operator)).is_err());
    trust.admit(&account, &by(&signing)).unwrap();
    let fixture = Fixture {
        trust,
        ..Fixture::new(json!({}))
    };
    assert_eq!(fixture.user(json!({})).unwrap_err(), Refusal::Issuer);
}

#[test]
fn private_exports_need_a_token_of_the_exporter() {
    let (exporter, importer) = (key(KeyPairType::Account, 2), key(KeyPairType::Account, 6));
    let activation = |subject: &str, more: Value| {
        let nats = json!({"subject": subject, "kind": "service"});
        token(&exporter, &importer.public_key(), "activation", nats, more)
    };
    let links = |token: &str, revoked: i64| {
        let export =
            json!({"subject": "svc.*", "type": "service", "token_req": true, "revocations": {"*": revoked}});
        let mut fixture = Fixture::new(json!({"exports": [export]}));
        let import = json!({
            "subject": "svc.a", "local_subject": "my.a", "type": "service", "account": exporter.public_key(), "token": token,
        });
        fixture.add(&importer, json!({"imports": [import]})).unwrap();
        let drafts = fixture.trust.drafts(NOW);
        let (links, errors) = Links::gather(&drafts.drafts);
        assert_eq!(errors, Vec::<String>::new());
        let services = links
            .of(&importer.public_key())
            .map_or(0, |linked| linked.services.len());
        (services, drafts.refused.len(), drafts.changes_s)
    };
    assert_eq!(
        links(&activation("svc.a", json!({"exp": NOW + 3})), 0),
        (1, 0, Some(NOW + 3))
    );
    assert_eq!(links(&activation("svc.>", json!({})), 0), (1, 0, None));
    assert_eq!(links(&activation("svc.a", json!({"exp": NOW})), 0), (0, 1, None));
    let first_version = json!({
        "iss": exporter.public_key(), "sub": importer.public_key(), "iat": NOW, "type": "activation",
        "nats": {"subject": "svc.a", "type": "service"},
    });
    let first_version = sign(
        &exporter,
        &json!({"typ": "jwt", "alg": "ed25519"}),
        &first_version,
        true,
    );
    assert_eq!(links(&first_version, 0), (1, 0, None));
    assert_eq!(
        links(&activation("svc.a", json!({"exp": NOW - 3})), 0),
        (0, 1, None)
    );
    assert_eq!(links(&activation("svc.a", json!({})), NOW), (0, 1, None));
    assert_eq!(links("", 0), (0, 1, None));
}

#[test]
fn invalid_account_claims_are_refused() {
    let wrong = |nats: Value| {
        Fixture::new(json!({}))
            .add(&key(KeyPairType::Account, 2), nats)
            .unwrap_err()
    };
    let mut few = limits();
    few["exports"] = 0.into();
    assert_eq!(
        wrong(json!({"limits": few, "exports": [{"subject": "a", "type": "stream"}]})),
        ["the account contains more exports than allowed by the operator"]
    );
    assert_eq!(
        wrong(json!({"mappings": {"a": [{"subject": "b", "weight": 70}, {"subject": "c", "weight": 70}]}}))
            .len(),
        1
    );
    assert_eq!(
        wrong(json!({"exports": [{"subject": "a..b", "type": "stream"}]})).len(),
        1
    );
    assert_eq!(
        wrong(json!({"exports": [{"subject": "a"}]})),
        ["invalid export type: \"unknown\""]
    );
    assert_eq!(wrong(json!({"exports": [null]})).len(), 1);
    assert_eq!(wrong(json!({"signing_keys": ["x"]})).len(), 1);
}

#[test]
fn an_export_within_another_of_its_kind_is_refused() {
    let issues = |exports: &[(&str, &str)]| {
        let export = |(kind, subject): &(&str, &str)| json!({"subject": subject, "type": kind});
        let nats = json!({"limits": limits(), "exports": exports.iter().map(export).collect::<Vec<_>>()});
        let added = Fixture::new(json!({})).add(&key(KeyPairType::Account, 2), nats);
        added.err().unwrap_or_default()
    };
    for kind in ["stream", "service"] {
        for (wide, narrow) in [
            ("a", "a"),
            ("a.*", "a.b"),
            ("a.>", "a.b.c"),
            (">", "a.>"),
            ("*.*", "a.>"),
        ] {
            let refusal = [format!(
                "{kind} export subject {wide:?} already exports {narrow:?}"
            )];
            assert_eq!(issues(&[(kind, wide), (kind, narrow)]), refusal);
            assert_eq!(issues(&[(kind, narrow), (kind, wide)]), refusal);
        }
        for (one, other) in [("a.*", "*.b"), ("a", "a.>"), ("a.*", "a.b.c")] {
            assert!(issues(&[(kind, one), (kind, other)]).is_empty(), "{one} {other}");
        }
    }
    assert!(issues(&[("stream", "a.>"), ("service", "a.b")]).is_empty());
}

#[test]
fn operators_assert_a_minimum_server_version() {
    let claims = |version: &str| {
        let operator = key(KeyPairType::Operator, 1);
        let nats = json!({"assert_server_version": version});
        decode::<OperatorClaims>(&token(
            &operator,
            &operator.public_key(),
            "operator",
            nats,
            json!({}),
        ))
        .unwrap()
    };
    for good in ["", "1.99.99", "2.15.1", "2.9.0"] {
        assert_eq!(claims(good).check_version("2.15.1"), Ok(()), "{good}");
    }
    let error = claims("2.99.0").check_version("2.15.1").unwrap_err();
    assert!(
        error.ends_with("expected minor version 99 > server minor version 15"),
        "{error}"
    );
    for bad in ["x", "2", "2.1.1.1", "2.-1.0"] {
        assert!(claims(bad).check_version("2.15.1").is_err(), "{bad}");
    }
}

#[test]
fn an_account_is_known_by_its_own_key() {
    let mut fixture = Fixture::new(json!({}));
    let key = fixture.account.public_key();
    let token = fixture.trust.tenant(&key).unwrap().token.clone();
    let error = fixture.trust.admit("other", &token).unwrap_err();
    assert_eq!(error, ["subject does not match jwt content"]);
    assert!(fixture.trust.remove_account(&key) && !fixture.trust.remove_account(&key));
    assert_eq!(
        fixture.user(json!({})).unwrap_err(),
        Refusal::Account(fixture.account.public_key())
    );
}

#[test]
fn tokens_are_found_in_files_with_comments() {
    assert_eq!(
        extract_token("-----BEGIN NATS USER JWT-----\neyJabc\n------END"),
        "eyJabc"
    );
    assert_eq!(extract_token(" x \n"), "x");
}

fn anything() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        "[a-z.*> {}()$0-9-]{0,12}".prop_map(Value::from),
    ];
    leaf.prop_recursive(3, 24, 4, |inner| {
        let name = prop::sample::select(vec![
            "pub",
            "sub",
            "allow",
            "deny",
            "resp",
            "src",
            "times",
            "start",
            "limits",
            "exports",
            "imports",
            "subject",
            "type",
            "signing_keys",
            "kind",
            "template",
            "mappings",
            "revocations",
            "subs",
            "trace",
            "tiered_limits",
        ]);
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            prop::collection::hash_map(name, inner, 0..6).prop_map(|map| map
                .into_iter()
                .map(|(k, v)| (k.to_owned(), v))
                .collect::<serde_json::Map<_, _>>()
                .into()),
        ]
    })
}

proptest! {
    #[test]
    fn arbitrary_claims_do_not_panic(nats in anything(), text in ".{0,80}") {
        let fixture = Fixture::new(json!({}));
        let nats = if nats.is_object() { nats } else { json!({"pub": nats}) };
        let _result = fixture.user(nats.clone());
        let _result = fixture.login(&text);
        let mut fixture = fixture;
        let _result = fixture.add(&key(KeyPairType::Account, 6), nats);
        let _result = Links::gather(&fixture.trust.drafts(NOW).drafts);
    }
}
