//! Trusted proxies. A proxy signs the nonce sent to its client, and users can be required to connect through one.

use std::collections::BTreeSet;

use crate::User;
use crate::nkey;

/// Trusted proxies, and the clients that must come through one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Proxies {
    /// Public keys of the proxies.
    pub trusted: Vec<String>,
    /// Whether clients that use the token, or the single user of the `authorization` block, must connect through a
    /// proxy.
    pub is_required: bool,
    /// Other users, by name or nkey, that must connect through a proxy.
    pub users: BTreeSet<String>,
}

/// How a client reached the server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ProxyStatus {
    /// Directly, or through a proxy that did not sign.
    #[default]
    Direct,
    /// Through the trusted proxy with this key.
    Trusted(String),
    /// Through a proxy that is not trusted.
    Untrusted,
}

impl ProxyStatus {
    /// Whether the client connects through a trusted proxy.
    #[must_use]
    pub const fn is_trusted(&self) -> bool {
        matches!(self, Self::Trusted(_))
    }
}

impl Proxies {
    /// Finds the proxy that signed `nonce`. If there are no trusted proxies, signatures are ignored.
    #[must_use]
    pub fn status(&self, nonce: &str, signature: Option<&str>) -> ProxyStatus {
        let Some(signature) = signature.filter(|text| !text.is_empty() && !self.trusted.is_empty()) else {
            return ProxyStatus::Direct;
        };
        let mut keys = self.trusted.iter();
        keys.find(|key| nkey::has_signed(key, nonce, signature))
            .map_or(ProxyStatus::Untrusted, |key| ProxyStatus::Trusted(key.clone()))
    }

    /// Whether a client that claims to be `user`, or an unknown user, must come through a proxy.
    #[must_use]
    pub fn are_required(&self, user: Option<&User>) -> bool {
        let listed = |user: &User| self.users.contains(user.nkey.as_ref().unwrap_or(&user.name));
        user.map_or(self.is_required, listed)
    }
}

#[cfg(test)]
mod tests {
    use data_encoding::BASE64URL_NOPAD;
    use nkeys::{KeyPair, KeyPairType};

    use super::*;

    #[test]
    fn only_trusted_proxy_signatures_are_accepted() {
        let pair = |seed| KeyPair::new_from_raw(KeyPairType::Server, [seed; 32]).unwrap();
        let sign = |pair: &KeyPair| BASE64URL_NOPAD.encode(&pair.sign(b"nonce").unwrap());
        let (known, other) = (pair(1), pair(2));
        let proxies = Proxies {
            trusted: vec![pair(3).public_key(), known.public_key()],
            ..Proxies::default()
        };
        let signature = sign(&known);
        assert_eq!(
            proxies.status("nonce", Some(&signature)),
            ProxyStatus::Trusted(known.public_key())
        );
        for (nonce, signature) in [
            ("other", signature.as_str()),
            ("nonce", &sign(&other)),
            ("nonce", "?"),
        ] {
            assert_eq!(proxies.status(nonce, Some(signature)), ProxyStatus::Untrusted);
        }
        assert_eq!(proxies.status("nonce", None), ProxyStatus::Direct);
        assert_eq!(
            Proxies::default().status("nonce", Some(&signature)),
            ProxyStatus::Direct
        );
    }
}
