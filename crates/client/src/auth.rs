//! Client authentication: password, token, nkey, credentials file or callback. Credentials files are reread on every
//! connect, so that rotated credentials take effect.

use std::fmt;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use natterjack_auth::creds;
use natterjack_proto::Connect;

use crate::net::address::Credentials;

/// The client's credentials could not be loaded or used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct AuthError(String);

impl AuthError {
    /// Creates an error with the given message.
    pub fn new(text: impl fmt::Display) -> Self {
        Self(text.to_string())
    }
}

/// Credentials returned by an authentication callback.
#[derive(Clone, Default)]
pub struct Auth {
    /// User name.
    pub username: Option<String>,
    /// Password.
    pub password: Option<String>,
    /// Token.
    pub token: Option<String>,
    /// Public user key.
    pub nkey: Option<String>,
    /// User JWT.
    pub jwt: Option<String>,
    /// Signature of the server's nonce.
    pub signature: Option<Vec<u8>>,
}

impl Auth {
    /// Creates empty credentials.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }
}

impl fmt::Debug for Auth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Auth")
            .field("username", &self.username)
            .field("nkey", &self.nkey)
            .finish_non_exhaustive()
    }
}

type AuthFuture = Pin<Box<dyn Future<Output = Result<Auth, AuthError>> + Send>>;

/// How the client signs the server's nonce. Independent of user, password and token.
#[derive(Clone, Default)]
pub(crate) enum Signer {
    /// No signature.
    #[default]
    None,
    /// With the seed of an nkey.
    Seed(String),
    /// With a user JWT and that user's seed.
    Jwt { jwt: String, seed: String },
    /// With a credentials file, reread on every connect.
    File(PathBuf),
    /// With credentials from a callback.
    Callback(Arc<dyn Fn(Vec<u8>) -> AuthFuture + Send + Sync>),
}

impl fmt::Debug for Signer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("None"),
            Self::Seed(_) => f.write_str("Seed([hidden])"),
            Self::Jwt { .. } => f.write_str("Jwt([hidden])"),
            Self::File(path) => f.debug_tuple("File").field(path).finish(),
            Self::Callback(_) => f.write_str("Callback"),
        }
    }
}

impl Signer {
    pub(crate) fn callback<F, Fut>(callback: F) -> Self
    where
        F: Fn(Vec<u8>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Auth, AuthError>> + Send + 'static,
    {
        Self::Callback(Arc::new(move |nonce| Box::pin(callback(nonce))))
    }

    /// Signs `nonce` and fills in the authentication fields of `connect`.
    pub(crate) async fn sign(&self, nonce: &str, connect: &mut Connect) -> Result<(), AuthError> {
        match self {
            Self::None => Ok(()),
            Self::Seed(seed) => {
                let (key, signature) = sign_nonce(seed, nonce)?;
                connect.nkey = Some(key);
                connect.sig = Some(signature);
                Ok(())
            }
            Self::Jwt { jwt, seed } => with_jwt(jwt, seed, nonce, connect),
            Self::File(path) => {
                let (jwt, seed) = read_file(path)?;
                with_jwt(&jwt, &seed, nonce, connect)
            }
            Self::Callback(callback) => {
                let auth = callback(nonce.as_bytes().to_vec()).await?;
                connect.user = auth.username.or_else(|| connect.user.take());
                connect.pass = auth.password.or_else(|| connect.pass.take());
                connect.auth_token = auth.token.or_else(|| connect.auth_token.take());
                connect.nkey = auth.nkey;
                connect.jwt = auth.jwt;
                connect.sig = auth.signature.map(|bytes| URL_SAFE_NO_PAD.encode(bytes));
                Ok(())
            }
        }
    }
}

fn with_jwt(jwt: &str, seed: &str, nonce: &str, connect: &mut Connect) -> Result<(), AuthError> {
    connect.sig = Some(sign_nonce(seed, nonce)?.1);
    connect.jwt = Some(jwt.to_owned());
    Ok(())
}

/// Returns the public key of `seed` and its signature of `nonce`.
fn sign_nonce(seed: &str, nonce: &str) -> Result<(String, String), AuthError> {
    creds::sign(seed, nonce).map_err(AuthError::new)
}

fn read_file(path: &Path) -> Result<(String, String), AuthError> {
    let text = natterjack_files::read_text(path)
        .map_err(|error| AuthError(format!("cannot read credentials {}: {error}", path.display())))?;
    parse(&text).map_err(|error| AuthError(format!("{}: {error}", path.display())))
}

/// Extracts the JWT and seed from the contents of a credentials file.
pub(crate) fn parse(text: &str) -> Result<(String, String), AuthError> {
    let (jwt, seed) = creds::parse(text).map_err(AuthError::new)?;
    Ok((jwt.to_owned(), seed.to_owned()))
}

/// Sets the user, password and token fields of `connect`.
pub(crate) fn set_credentials(credentials: &Credentials, connect: &mut Connect) {
    connect.user.clone_from(&credentials.user);
    connect.pass.clone_from(&credentials.password);
    connect.auth_token.clone_from(&credentials.token);
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEED: &str = "SUACH75SWCM5D2JMJM6EKLR2WDARVGZT4QC6LX3AGHSWOMVAKERABBBRWM";

    #[tokio::test]
    async fn seed_signs_the_nonce() {
        let mut connect = Connect::default();
        Signer::Seed(SEED.into())
            .sign("nonce", &mut connect)
            .await
            .unwrap();
        let (key, signature) = (connect.nkey.unwrap(), connect.sig.unwrap());
        assert!(natterjack_auth::nkey::has_signed(&key, "nonce", &signature));
        let result = Signer::Seed("SUX".into())
            .sign("nonce", &mut Connect::default())
            .await;
        assert!(!result.unwrap_err().to_string().contains("SUX"));
    }
}
