//! Parses credentials (`.creds`) files, which hold a user JWT and an nkey seed. Does no I/O.

use data_encoding::BASE64URL_NOPAD;
use nkeys::KeyPair;

/// Why credentials are unusable. The messages never contain secrets.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CredsError {
    /// The text has no JWT.
    #[error("no user JWT in the credentials")]
    NoToken,
    /// The text has no seed.
    #[error("no nkey seed in the credentials")]
    NoSeed,
    /// The seed is invalid.
    #[error("invalid nkey seed: {0}")]
    Seed(String),
}

/// Extracts the JWT and the seed from the contents of a credentials file.
///
/// # Errors
/// [`CredsError`] when either is missing.
pub fn parse(text: &str) -> Result<(&str, &str), CredsError> {
    let block = |name: &str| {
        let mut lines = text.lines().map(str::trim);
        lines.find(|line| line.starts_with("-----BEGIN") && line.contains(name))?;
        lines
            .find(|line| !line.is_empty())
            .filter(|line| !line.starts_with("---"))
    };
    let jwt = block("USER JWT").ok_or(CredsError::NoToken)?;
    let seed = block("NKEY SEED").ok_or(CredsError::NoSeed)?;
    Ok((jwt, seed))
}

/// Signs `nonce` with `seed`. Returns the public key and the base64 signature.
///
/// # Errors
/// [`CredsError::Seed`] if `seed` is invalid.
pub fn sign(seed: &str, nonce: &str) -> Result<(String, String), CredsError> {
    let invalid_seed = |error: nkeys::error::Error| CredsError::Seed(error.to_string());
    let pair = KeyPair::from_seed(seed.trim()).map_err(invalid_seed)?;
    let signature = pair.sign(nonce.as_bytes()).map_err(invalid_seed)?;
    Ok((pair.public_key(), BASE64URL_NOPAD.encode(&signature)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_hold_a_jwt_and_a_seed() {
        let text = "-----BEGIN NATS USER JWT-----\neyJ0.e30.x\n------END NATS USER JWT------\n\n*** IMPORTANT ***\n\n-----BEGIN USER NKEY SEED-----\r\nSUA\r\n------END USER NKEY SEED------\n";
        assert_eq!(parse(text), Ok(("eyJ0.e30.x", "SUA")));
        let half = text.split("***").next().unwrap_or_default();
        assert_eq!(parse(half), Err(CredsError::NoSeed));
        let empty = "-----BEGIN NATS USER JWT-----\n------END NATS USER JWT------\n";
        assert_eq!(parse(empty), Err(CredsError::NoToken));
    }

    #[test]
    fn signatures_verify_only_for_their_nonce() {
        let seed = "SUACH75SWCM5D2JMJM6EKLR2WDARVGZT4QC6LX3AGHSWOMVAKERABBBRWM";
        let (key, signature) = sign(seed, "nonce").unwrap();
        assert!(crate::nkey::has_signed(&key, "nonce", &signature));
        assert!(!crate::nkey::has_signed(&key, "other", &signature));
        assert!(sign("SUA", "nonce").is_err());
    }
}
