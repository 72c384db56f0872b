//! Fuzz targets: any JWT or key that a client could send is parsed or rejected without a panic.

use nkeys::{KeyPair, KeyPairType};
use serde_json::{Map, Value};

use crate::jwt::{AccountClaims, Claims, Moment, OperatorClaims, Presented, Trust, UserClaims};
use crate::jwt::{decode, decode_any, encode, extract_token};
use crate::{creds, nkey};

/// The fixed current time, in Unix seconds.
const NOW: i64 = 1_800_000_000;

fn key(kind: KeyPairType) -> KeyPair {
    KeyPair::new_from_raw(kind, [1; 32]).expect("32 bytes make a key")
}

/// Decodes `input` as a JWT, without checking that its issuer is trusted.
pub fn token(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let text = extract_token(&text);
    if let Ok(claims) = decode_any(text) {
        assert!(nkey::is_public(&claims.issuer), "the issuer is a public key");
    }
    let _result = (
        decode::<OperatorClaims>(text),
        decode::<AccountClaims>(text),
        decode::<UserClaims>(text),
    );
}

/// Parses `input` as a public key and as a signature.
pub fn public_key(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let kinds = [
        nkey::is_user,
        nkey::is_account,
        nkey::is_operator,
        nkey::is_server,
    ]
    .map(|is| is(&text));
    assert!(
        kinds.iter().filter(|is_match| **is_match).count() <= 1,
        "a key is of one kind"
    );
    assert!(!nkey::has_signed(&text, "nonce", &text));
    let _result = nkey::is_curve(&text);
}

/// Parses `input` as a credentials file, and signs with its seed.
pub fn credentials(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    if let Ok((token, seed)) = creds::parse(&text) {
        assert!(!token.is_empty() && !seed.is_empty() && !seed.contains('\n'));
        if let Ok((key, signature)) = creds::sign(seed, "nonce") {
            assert!(
                nkey::has_signed(&key, "nonce", &signature),
                "the key belongs to the seed"
            );
        }
    }
    if let Err(error) = creds::sign(&text, "nonce") {
        let message = error.to_string();
        assert!(
            text.trim().len() < 20 || !message.contains(text.trim()),
            "errors must not contain the seed"
        );
    }
}

/// Uses `input` as the claims of an account and of one of its users, signs both with trusted keys, and logs the user
/// in.
pub fn claims(input: &[u8]) {
    let Ok(Value::Object(nats)) = serde_json::from_slice(input) else {
        return;
    };
    let (operator, account, user) = (
        key(KeyPairType::Operator),
        key(KeyPairType::Account),
        key(KeyPairType::User),
    );
    let sign = |signer: &KeyPair, subject: &KeyPair, kind: &str| {
        let mut nats = nats.clone();
        nats.insert("type".into(), kind.into());
        nats.insert("version".into(), 2.into());
        let mut claims = Map::new();
        claims.insert("sub".into(), subject.public_key().into());
        claims.insert("tags".into(), nats.get("tags").cloned().unwrap_or_default());
        claims.insert("nats".into(), nats.into());
        encode(signer, claims).expect("the signer has a private key")
    };
    let mut trust = Trust::in_keys(&[operator.public_key()]);
    let name = account.public_key();
    let token = sign(&operator, &account, "account");
    if let Ok(claims) = decode::<AccountClaims>(&token) {
        let _errors: (Vec<String>, Option<&str>) = (Claims::issues(&claims), claims.time_error(NOW));
    }
    let _result = trust.admit(&name, &token);
    let _links = trust.drafts(NOW);
    let token = sign(&account, &user, "user");
    let client = Presented {
        token: Some(&token),
        nonce: "nonce",
        kind: "STANDARD",
        ..Presented::default()
    };
    let _result = trust.enter(&client, &Moment::at(NOW, &|_| Some(1)));
}

/// Runs all targets.
pub fn fuzz_one(input: &[u8]) {
    token(input);
    public_key(input);
    credentials(input);
    claims(input);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn committed_corpus_passes() {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/corpus");
        let mut files = 0;
        for entry in std::fs::read_dir(folder).unwrap() {
            fuzz_one(&std::fs::read(entry.unwrap().path()).unwrap());
            files += 1;
        }
        assert!(files >= 8, "the corpus has {files} files");
    }

    /// Generates claims with real field names and arbitrary values.
    fn value() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            "[a>*.{}()$1]{0,12}".prop_map(Value::from),
            Just(Value::from("{{tag(a)}}.{{name()}}")),
            Just(Value::from("service")),
        ];
        let names = "limits|imports|exports|signing_keys|revocations|default_permissions|mappings|trace|pub|sub|allow|deny|\
                     resp|src|times|subject|account|token|type|to|local_subject|template|kind|authorization|tiered_limits|tags";
        leaf.prop_recursive(4, 40, 6, move |inner| {
            prop_oneof![
                proptest::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
                proptest::collection::vec((name(names), inner), 0..6)
                    .prop_map(|fields| Value::Object(fields.into_iter().collect())),
            ]
        })
    }

    fn name(names: &'static str) -> impl Strategy<Value = String> {
        let names: Vec<String> = names.split('|').map(ToOwned::to_owned).collect();
        proptest::sample::select(names)
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(input in proptest::collection::vec(any::<u8>(), 0..80)) {
            fuzz_one(&input);
        }

        #[test]
        fn almost_valid_tokens_do_not_panic(input in "eyJ[a-zA-Z0-9_-]{0,20}\\.[a-zA-Z0-9_-]{0,40}\\.[a-zA-Z0-9_-]{0,20}") {
            token(input.as_bytes());
        }

        #[test]
        fn almost_valid_keys_do_not_panic(input in "[OAUNX][A-Z2-7]{50,60}") {
            public_key(input.as_bytes());
        }

        #[test]
        fn almost_valid_credentials_do_not_panic(
            lines in proptest::collection::vec("(-----BEGIN NATS USER JWT-----|-----BEGIN USER NKEY SEED-----|------END|S[UAONX][A-Z2-7]{0,56}|eyJ|)\r?", 0..8)
        ) {
            credentials(lines.join("\n").as_bytes());
        }

        #[test]
        fn almost_valid_claims_do_not_panic(value in value()) {
            claims(value.to_string().as_bytes());
        }
    }
}
