//! Operators, accounts and users by JWT, with keys made for the test.
//! Never asks a server whether a token is good.

use data_encoding::BASE64URL_NOPAD;
use natterjack_tests::Outcome;
use nkeys::KeyPair;
use serde_json::{Value, json};
use std::time::{SystemTime, UNIX_EPOCH};

/// An operator that vouches for accounts, with a system account.
#[derive(Debug)]
pub(crate) struct Operator {
    /// Its key.
    pub(crate) key: KeyPair,
    /// Key of the system account.
    pub(crate) system: KeyPair,
}

/// Seconds since 1970.
pub(crate) fn unix_s() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |now| i64::try_from(now.as_secs()).unwrap_or(i64::MAX))
}

/// Puts `more` over the fields of `object`.
fn merge(object: &mut Value, more: Value) {
    if let (Value::Object(object), Value::Object(more)) = (object, more) {
        object.extend(more);
    }
}

/// Makes a token of `signer` about the key `subject`; `claims` are put over those that all tokens have.
pub(crate) fn token(
    signer: &KeyPair,
    subject: &str,
    kind: &str,
    nats: Value,
    claims: Value,
) -> Outcome<String> {
    let mut all =
        json!({"iss": signer.public_key(), "sub": subject, "name": kind, "iat": unix_s(), "nats": nats});
    merge(&mut all, claims);
    merge(&mut all["nats"], json!({"type": kind, "version": 2}));
    let part = |value: &Value| BASE64URL_NOPAD.encode(value.to_string().as_bytes());
    let signed = format!(
        "{}.{}",
        part(&json!({"typ": "JWT", "alg": "ed25519-nkey"})),
        part(&all)
    );
    let signature = signer.sign(signed.as_bytes())?;
    Ok(format!("{signed}.{}", BASE64URL_NOPAD.encode(&signature)))
}

/// The token of the user `key`, which `account` issues.
pub(crate) fn user(account: &KeyPair, key: &KeyPair, nats: Value, claims: Value) -> Outcome<String> {
    let mut all = json!({"subs": -1, "data": -1, "payload": -1});
    merge(&mut all, nats);
    token(account, &key.public_key(), "user", all, claims)
}

/// A new user of `account` as a credentials file has it.
pub(crate) fn credentials(account: &KeyPair, nats: Value) -> Outcome<String> {
    let key = KeyPair::new_user();
    let (token, seed) = (user(account, &key, nats, json!({}))?, key.seed()?);
    Ok(format!(
        "-----BEGIN NATS USER JWT-----\n{token}\n------END NATS USER JWT------\n\n\
         -----BEGIN USER NKEY SEED-----\n{seed}\n------END USER NKEY SEED------\n"
    ))
}

impl Default for Operator {
    fn default() -> Self {
        Self {
            key: KeyPair::new_operator(),
            system: KeyPair::new_account(),
        }
    }
}

impl Operator {
    /// Its own token: the same text each time, since a reload that brings another one is refused.
    pub(crate) fn token(&self) -> Outcome<String> {
        let nats = json!({"system_account": self.system.public_key()});
        let claims = json!({"iat": 1_700_000_000});
        token(&self.key, &self.key.public_key(), "operator", nats, claims)
    }

    /// The token of an account without limits but with those of `nats`.
    pub(crate) fn account(&self, account: &KeyPair, mut nats: Value) -> Outcome<String> {
        let mut limits = json!({
            "subs": -1, "data": -1, "payload": -1, "imports": -1, "exports": -1, "wildcards": true, "conn": -1, "leaf": -1,
        });
        merge(&mut limits, nats["limits"].take());
        nats["limits"] = limits;
        token(&self.key, &account.public_key(), "account", nats, json!({}))
    }

    /// A user of the system account, as a credentials file has it.
    pub(crate) fn administrator(&self) -> Outcome<String> {
        credentials(&self.system, json!({}))
    }

    /// A configuration with these accounts in memory.
    pub(crate) fn config(&self, accounts: &[(&KeyPair, &str)]) -> Outcome<String> {
        let system = self.account(&self.system, json!({}))?;
        let all = accounts.iter().copied().chain([(&self.system, system.as_str())]);
        let listed: Vec<_> = all
            .map(|(key, token)| format!("{}: \"{token}\"", key.public_key()))
            .collect();
        Ok(format!(
            "operator: \"{}\"\nresolver: MEMORY\nresolver_preload: {{ {} }}\n",
            self.token()?,
            listed.join(", ")
        ))
    }
}
