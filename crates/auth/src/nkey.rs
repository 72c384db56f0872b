//! Nkeys: public keys, signatures and encryption. Wraps the `nkeys` crate; the caller supplies the entropy.

use data_encoding::{BASE64, BASE64URL_NOPAD};
use nkeys::{KeyPair, KeyPairType, XKey};

/// Derives a server's public key (`N…`) from 32 random bytes.
///
/// # Errors
/// If `nkeys` rejects the entropy.
pub fn server_id(entropy: [u8; 32]) -> Result<String, nkeys::error::Error> {
    Ok(KeyPair::new_from_raw(KeyPairType::Server, entropy)?.public_key())
}

/// The public curve key `X…` of a server, from 32 random bytes.
#[must_use]
pub fn server_xkey(entropy: [u8; 32]) -> String {
    XKey::new_from_raw(entropy).public_key()
}

/// Nonce for a client to sign, from 11 random bytes: 15 characters.
#[must_use]
pub fn nonce(entropy: [u8; 11]) -> String {
    BASE64URL_NOPAD.encode(&entropy)
}

/// A server's private keys, generated at each start: a signing key and a curve key for encryption.
pub struct ServerKeys {
    pair: KeyPair,
    curve: XKey,
}

impl std::fmt::Debug for ServerKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServerKeys")
            .field("id", &self.id())
            .finish_non_exhaustive()
    }
}

impl ServerKeys {
    /// Derives the keys from random bytes.
    ///
    /// # Errors
    /// If `nkeys` rejects the entropy.
    pub fn new(entropy: [u8; 32], curve_entropy: [u8; 32]) -> Result<Self, nkeys::error::Error> {
        Ok(Self {
            pair: KeyPair::new_from_raw(KeyPairType::Server, entropy)?,
            curve: XKey::new_from_raw(curve_entropy),
        })
    }

    /// The public key `N…`.
    #[must_use]
    pub fn id(&self) -> String {
        self.pair.public_key()
    }

    /// The public curve key `X…`.
    #[must_use]
    pub fn xkey(&self) -> String {
        self.curve.public_key()
    }

    pub(crate) const fn pair(&self) -> &KeyPair {
        &self.pair
    }

    /// Encrypts `text` for the owner of the public curve key `to`.
    pub(crate) fn seal(
        &self,
        text: &[u8],
        to: &str,
        entropy: [u8; 24],
    ) -> Result<Vec<u8>, nkeys::error::Error> {
        let to = XKey::from_public_key(to)?;
        self.curve.seal_with_nonce(text, &to, entropy.into())
    }

    /// Decrypts a message that the owner of the public curve key `from` encrypted for this server.
    pub(crate) fn open(&self, sealed: &[u8], from: &str) -> Result<Vec<u8>, nkeys::error::Error> {
        self.curve.open(sealed, &XKey::from_public_key(from)?)
    }
}

/// Derives a user's public key (`U…`) from 32 random bytes.
///
/// # Errors
/// If `nkeys` rejects the entropy.
pub(crate) fn user_key(entropy: [u8; 32]) -> Result<String, nkeys::error::Error> {
    Ok(KeyPair::new_from_raw(KeyPairType::User, entropy)?.public_key())
}

fn has_key_type(key: &str, kind: KeyPairType) -> bool {
    KeyPair::from_public_key(key).is_ok_and(|pair| pair.key_pair_type() == kind)
}

/// Whether `key` is a public key of any kind.
#[must_use]
pub fn is_public(key: &str) -> bool {
    KeyPair::from_public_key(key).is_ok()
}

/// Whether `key` is the public key of a user.
#[must_use]
pub fn is_user(key: &str) -> bool {
    has_key_type(key, KeyPairType::User)
}

/// Whether `key` is the public key of an operator.
#[must_use]
pub fn is_operator(key: &str) -> bool {
    has_key_type(key, KeyPairType::Operator)
}

/// Whether `key` is the public key of an account.
#[must_use]
pub fn is_account(key: &str) -> bool {
    has_key_type(key, KeyPairType::Account)
}

/// Whether `key` is the public key of a server.
#[must_use]
pub fn is_server(key: &str) -> bool {
    has_key_type(key, KeyPairType::Server)
}

/// Whether `key` is a public curve key.
#[must_use]
pub fn is_curve(key: &str) -> bool {
    XKey::from_public_key(key).is_ok()
}

/// Whether `signature`, in standard or URL-safe base64, is a valid signature of `nonce` by `key`.
#[must_use]
pub fn has_signed(key: &str, nonce: &str, signature: &str) -> bool {
    let signature = BASE64URL_NOPAD
        .decode(signature.as_bytes())
        .or_else(|_| BASE64.decode(signature.as_bytes()));
    let (Ok(signature), Ok(pair)) = (signature, KeyPair::from_public_key(key)) else {
        return false;
    };
    pair.verify(nonce.as_bytes(), &signature).is_ok()
}

#[cfg(test)]
mod tests {
    #[test]
    fn users_have_keys_of_their_own_kind() {
        let key = "UDXU4RCSJNZOIQHZNWXHXORDPRTGNJAHAHFRGZNEEJCPQTT2M7NLCNF4";
        assert!(super::is_user(key) && !super::is_user(&key[..55]) && !super::is_user(""));
        assert!(!super::is_user(&super::server_id([7; 32]).unwrap()));
        let account = "ADLGEVANYDKDQ6WYXPNBEGVUURXZY4LLLK5BJPOUDN6NGNXLNH4ATPWR";
        assert!(super::is_account(account) && !super::is_account(key));
        assert_eq!(super::nonce([255; 11]).len(), 15);
    }

    #[test]
    fn ids_have_the_form_of_keys() {
        let id = super::server_id([7; 32]).unwrap();
        assert!(id.starts_with('N') && id.len() == 56, "{id}");
        let key = super::server_xkey([7; 32]);
        assert!(key.starts_with('X') && key.len() == 56, "{key}");
    }
}
