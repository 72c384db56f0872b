//! Encodes and signs JWTs. The caller supplies any timestamps in the claims.

use data_encoding::{BASE32_NOPAD, BASE64URL_NOPAD};
use nkeys::KeyPair;
use serde_json::{Map, Value};
use sha2::{Digest as _, Sha512_256};

const HEADER: &str = r#"{"typ":"JWT","alg":"ed25519-nkey"}"#;

/// Adds the issuer (`iss`) and an ID (`jti`) to `claims`, and signs them.
///
/// ```
/// use natterjack_auth::jwt::{encode, decode_any};
///
/// let key = nkeys::KeyPair::new_operator();
/// let claims = serde_json::json!({"sub": key.public_key(), "iat": 1, "nats": {"accounts": []}});
/// let token = encode(&key, claims.as_object().unwrap().clone()).unwrap();
/// assert_eq!(decode_any(&token).unwrap().issuer, key.public_key());
/// ```
///
/// # Errors
/// If `signer` has no private key.
pub fn encode(signer: &KeyPair, mut claims: Map<String, Value>) -> Result<String, nkeys::error::Error> {
    claims.insert("iss".into(), signer.public_key().into());
    let unnamed = Value::Object(claims.clone()).to_string();
    let id = BASE32_NOPAD.encode(&Sha512_256::digest(unnamed.as_bytes()));
    claims.insert("jti".into(), id.into());
    let claims = Value::Object(claims).to_string();
    let signed = format!(
        "{}.{}",
        BASE64URL_NOPAD.encode(HEADER.as_bytes()),
        BASE64URL_NOPAD.encode(claims.as_bytes())
    );
    let signature = signer.sign(signed.as_bytes())?;
    Ok(format!("{signed}.{}", BASE64URL_NOPAD.encode(&signature)))
}
