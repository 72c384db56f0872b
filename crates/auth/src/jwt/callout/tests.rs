//! Tests of callout requests and responses, with a mock service.

use data_encoding::BASE64URL_NOPAD;
use nkeys::{KeyPair, KeyPairType, XKey};

use super::*;
use crate::jwt::{Trust, decode_any};
use crate::permissions::{GrantKind, Grants};

const NOW: i64 = 1_800_000_000;

fn key(kind: KeyPairType, seed: u8) -> KeyPair {
    KeyPair::new_from_raw(kind, [seed; 32]).unwrap()
}

fn keys() -> ServerKeys {
    ServerKeys::new([1; 32], [2; 32]).unwrap()
}

fn sign(signer: &KeyPair, claims: Value) -> String {
    let Value::Object(claims) = claims else {
        panic!("claims are an object")
    };
    encode(signer, claims).unwrap()
}

/// A mock callout response, with the user JWT inside it.
struct MockResponse {
    signer: KeyPair,
    /// Overrides for the response's claims.
    response: Value,
    /// Overrides for the user's top-level claims.
    user: Value,
    /// Overrides for the user's `nats` claims.
    rights: Value,
}

impl Default for MockResponse {
    fn default() -> Self {
        Self {
            signer: key(KeyPairType::Account, 3),
            response: json!({}),
            user: json!({}),
            rights: json!({}),
        }
    }
}

fn merge(into: &mut Value, more: &Value) {
    let more = more.as_object().unwrap().clone();
    into.as_object_mut().unwrap().extend(more);
}

impl MockResponse {
    fn encode(&self, exchange: &Exchange) -> String {
        let mut nats = json!({"type": "user", "version": 2, "subs": -1, "data": -1, "payload": -1});
        merge(&mut nats, &self.rights);
        let mut user = json!({"sub": exchange.user, "aud": "APP", "name": "bob", "iat": NOW, "nats": nats});
        merge(&mut user, &self.user);
        let mut nats =
            json!({"type": "authorization_response", "version": 2, "jwt": sign(&self.signer, user)});
        let mut response = json!({"sub": exchange.user, "aud": keys().id(), "iat": NOW});
        for (name, value) in self.response.as_object().unwrap() {
            let into = if ["sub", "aud", "exp", "nbf"].contains(&name.as_str()) {
                &mut response
            } else {
                &mut nats
            };
            into[name] = value.clone();
        }
        response["nats"] = nats;
        sign(&self.signer, response)
    }
}

fn configured(xkey: Option<String>) -> Service {
    Service::Configured(Arc::new(Callout {
        issuer: key(KeyPairType::Account, 3).public_key(),
        account: "AUTH".into(),
        xkey,
        ..Callout::default()
    }))
}

fn verify(
    exchange: &Exchange,
    answer: &[u8],
    find: &dyn Fn(&str) -> Option<TargetAccount>,
) -> Result<Approval, String> {
    let client = Presented {
        kind: "STANDARD",
        ..Presented::default()
    };
    exchange.verify_response(&keys(), answer, &client, &Moment::at(NOW, &|_| Some(0)), find)
}

fn app(name: &str) -> Option<TargetAccount> {
    (name == "APP").then(TargetAccount::default)
}

#[test]
fn a_response_is_valid_only_between_nbf_and_exp() {
    let exchange = Exchange::new(configured(None), [7; 32]).unwrap();
    for (response, issue) in [
        (json!({"nbf": NOW, "exp": NOW}), None),
        (json!({"exp": NOW - 1}), Some("claim is expired")),
        (json!({"nbf": NOW + 1}), Some("claim is not yet valid")),
    ] {
        let answer = MockResponse {
            response,
            ..MockResponse::default()
        };
        let refusal = verify(&exchange, answer.encode(&exchange).as_bytes(), &app).err();
        let expected = issue.map(|issue| format!("Authorization response had validation errors: {issue}"));
        assert_eq!(refusal, expected);
    }
}

#[test]
fn an_approval_has_the_limits_of_its_jwt() {
    let exchange = Exchange::new(configured(None), [7; 32]).unwrap();
    for (rights, limits) in [
        (json!({"subs": 2, "payload": 100}), (Some(2), Some(100))),
        (json!({"subs": -1, "payload": -1}), (None, None)),
        (json!({"subs": null, "payload": null}), (None, None)),
    ] {
        let answer = MockResponse {
            rights,
            ..MockResponse::default()
        };
        let approval = verify(&exchange, answer.encode(&exchange).as_bytes(), &app).unwrap();
        assert_eq!((approval.max_subscriptions, approval.max_payload), limits);
    }
}

#[test]
fn the_service_identifies_clients() {
    let exchange = Exchange::new(configured(None), [7; 32]).unwrap();
    let answer = MockResponse {
        rights: json!({"pub": {"allow": ["a.>"]}}),
        user: json!({"exp": NOW + 5}),
        ..MockResponse::default()
    };
    let approval = verify(&exchange, answer.encode(&exchange).as_bytes(), &app).unwrap();
    let identity = &approval.identity;
    assert_eq!(
        (identity.user.as_deref(), identity.account.as_str()),
        (Some("bob"), "APP")
    );
    assert!(!identity.permissions.as_ref().unwrap().can_publish(b"b"));
    assert_eq!(approval.expires.map(|expiry| expiry.at_s), Some(NOW + 5));
    assert!(approval.is_current(&configured(None), Some(&TargetAccount::default())));
    assert!(!approval.is_current(&configured(None), None));
}

#[test]
fn a_user_without_permissions_gets_the_default_grants_of_its_account() {
    let exchange = Exchange::new(configured(None), [7; 32]).unwrap();
    let target = |filter: &str| {
        let mut grants = Grants::default();
        grants.add(GrantKind::Read, "S", filter);
        TargetAccount {
            default_permissions: Some(Arc::new(Permissions::default().with_grants(grants))),
            ..TargetAccount::default()
        }
    };
    let answer = MockResponse::default().encode(&exchange);
    let approval = verify(&exchange, answer.as_bytes(), &|_| Some(target("s.>"))).unwrap();
    assert_eq!(approval.identity.permissions, target("s.>").default_permissions);
    assert!(approval.is_current(&configured(None), Some(&target("s.>"))));
    assert!(!approval.is_current(&configured(None), Some(&target("s.a"))));
}

#[test]
fn invalid_responses_get_nats_server_error_texts() {
    let exchange = Exchange::new(configured(None), [7; 32]).unwrap();
    let other = key(KeyPairType::Account, 9);
    let other_user = key(KeyPairType::User, 8).public_key();
    let with = |response: Value, user: Value, rights: Value| MockResponse {
        response,
        user,
        rights,
        ..MockResponse::default()
    };
    let none = || json!({});
    for (answer, expected) in [
        (
            with(json!({"jwt": "", "error": "nope"}), none(), none()),
            "Auth callout service returned an error: nope",
        ),
        (
            with(json!({"sub": other_user}), none(), none()),
            "Auth callout violation: auth callout response is not for expected user",
        ),
        (
            with(
                json!({"aud": key(KeyPairType::Server, 5).public_key()}),
                none(),
                none(),
            ),
            "Auth callout violation: auth callout response is not for server",
        ),
        (
            with(json!({"error": "x"}), none(), none()),
            "Authorization response had validation errors: Only Error or Jwt can be set",
        ),
        (
            with(none(), json!({"aud": "NO"}), none()),
            "No valid account \"NO\" for auth callout response on account \"AUTH\": account missing",
        ),
        (
            with(none(), json!({"exp": NOW - 1}), none()),
            "Error validating user JWT: claim is expired",
        ),
        (
            with(none(), none(), json!({"issuer_account": other.public_key()})),
            "Error non operator mode account \"AUTH\": attempted to use issuer_account",
        ),
        (
            with(none(), none(), json!({"allowed_connection_types": ["MQTT"]})),
            "Authorized user on account \"AUTH\" using invalid connection type",
        ),
        (
            with(none(), none(), json!({"proxy_required": true})),
            "Proxy connection required",
        ),
        (
            MockResponse {
                signer: other,
                ..MockResponse::default()
            },
            "Auth callout signing key is unknown",
        ),
    ] {
        let refused = verify(&exchange, answer.encode(&exchange).as_bytes(), &app);
        assert_eq!(refused.unwrap_err(), expected);
    }
    assert_eq!(
        verify(&exchange, b"", &app).unwrap_err(),
        "Auth callout violation: \"no reason supplied\" on account \"AUTH\""
    );
}

#[test]
fn a_response_cannot_be_replayed() {
    let new_exchange = |seed| Exchange::new(configured(None), [seed; 32]).unwrap();
    let answer = MockResponse::default().encode(&new_exchange(7));
    assert!(verify(&new_exchange(7), answer.as_bytes(), &app).is_ok());
    assert!(verify(&new_exchange(8), answer.as_bytes(), &app).is_err());
}

#[test]
fn callout_requests_can_be_encrypted() {
    let curve = XKey::new_from_raw([4; 32]);
    let exchange = Exchange::new(configured(Some(curve.public_key())), [7; 32]).unwrap();
    let fields = json!({"server_id": {"id": keys().id()}, "connect_opts": {"pass": "secret"}});
    let fields = fields.as_object().unwrap().clone();
    let request = exchange.request(&keys(), fields, NOW, NOW + 1, [6; 24]).unwrap();
    let server = XKey::from_public_key(&request.xkey.unwrap()).unwrap();
    let opened = curve.open(&request.body, &server).unwrap();
    let claims = decode_any(std::str::from_utf8(&opened).unwrap()).unwrap();
    assert_eq!(claims.issuer, keys().id());
    assert_eq!(claims.body["connect_opts"]["pass"], "secret");
    assert_eq!(claims.body["server_id"]["xkey"], server.public_key());
    let answer = MockResponse::default().encode(&exchange);
    let sealed = curve
        .seal_with_nonce(answer.as_bytes(), &server, [5; 24].into())
        .unwrap();
    assert!(verify(&exchange, &sealed, &app).is_ok());
    assert!(verify(&exchange, answer.as_bytes(), &app).is_ok());
    let error = verify(&exchange, &sealed[..40], &app).unwrap_err();
    assert!(
        error.starts_with("Error decrypting auth callout response on account \"AUTH\": "),
        "{error}"
    );
}

#[test]
fn an_account_callout_is_limited_to_allowed_accounts() {
    let (operator, auth) = (key(KeyPairType::Operator, 1), key(KeyPairType::Account, 3));
    let (allowed, forbidden) = (key(KeyPairType::Account, 4), key(KeyPairType::Account, 5));
    let mut trust = Trust::in_keys(&[operator.public_key()]);
    let limits = json!({"imports": -1, "exports": -1, "conn": -1, "wildcards": true});
    for account in [&auth, &allowed, &forbidden] {
        let authorization = json!({
            "auth_users": [key(KeyPairType::User, 6).public_key()],
            "allowed_accounts": [allowed.public_key()],
        });
        let nats = json!({"type": "account", "version": 2, "limits": limits, "authorization": authorization});
        let claims = json!({"sub": account.public_key(), "iat": NOW, "nats": nats});
        trust
            .admit(&account.public_key(), &sign(&operator, claims))
            .unwrap();
    }
    let service = Service::OfAccount(Arc::clone(trust.tenant(&auth.public_key()).unwrap()));
    let exchange = Exchange::new(service, [7; 32]).unwrap();
    let find = |name: &str| {
        let tenant = trust.tenant(name)?;
        Some(TargetAccount {
            tenant: Some(Arc::clone(tenant)),
            ..TargetAccount::default()
        })
    };
    for (signer, expected) in [(&auth, true), (&allowed, true), (&forbidden, false)] {
        let user = json!({"type": "user", "version": 2, "subs": -1, "data": -1, "payload": -1});
        let user = sign(signer, json!({"sub": exchange.user, "iat": NOW, "nats": user}));
        let nats = json!({"type": "authorization_response", "version": 2, "jwt": user});
        let answer = sign(
            &auth,
            json!({"sub": exchange.user, "aud": keys().id(), "iat": NOW, "nats": nats}),
        );
        let result = verify(&exchange, answer.as_bytes(), &find);
        assert_eq!(result.is_ok(), expected, "{result:?}");
        if let Ok(approval) = result {
            assert_eq!(approval.identity.account, signer.public_key());
        }
    }
}

#[test]
fn auth_users_bypass_the_callout() {
    let user = |name: &str, account: &str| User {
        name: name.into(),
        account: account.into(),
        ..User::default()
    };
    let callout = Callout {
        auth_users: ["auth".to_owned()].into(),
        allowed_accounts: ["A".to_owned()].into(),
        ..Callout::default()
    };
    for (user, expected) in [
        (Some(user("auth", "AUTH")), Decider::Directory),
        (Some(user("a", "A")), Decider::Service),
        (Some(user("g", GLOBAL_ACCOUNT)), Decider::Service),
        (Some(user("b", "B")), Decider::DirectoryFirst),
        (None, Decider::Service),
    ] {
        assert_eq!(callout.decider(user.as_ref()), expected, "{user:?}");
    }
    let permissions = deny_callout_requests(None);
    assert!(!permissions.can_publish(SUBJECT.as_bytes()) && permissions.can_publish(b"a"));
}

#[test]
fn a_malformed_response_is_refused() {
    let text = format!(
        "{}.{}.x",
        BASE64URL_NOPAD.encode(b"{}"),
        BASE64URL_NOPAD.encode(b"{}")
    );
    let exchange = Exchange::new(configured(None), [7; 32]).unwrap();
    assert!(verify(&exchange, text.as_bytes(), &app).is_err());
}
