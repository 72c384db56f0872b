//! Login with an access token of an OpenID Connect provider, checked as RFC 8725 advises.
//!
//! A token's `iss` selects its [`Provider`], which verifies the token with its [`KeySet`] and maps the claims to a user
//! by its rules. The server fetches the keys. It also supplies the signature primitives, through [`Issuers`], since
//! clients depend on this crate and choose their own cryptography.

mod claim;
mod discovery;
mod keys;
mod provider;
mod refusal;
mod rule;
mod template;
mod token;
mod url;

use std::sync::Arc;

pub use claim::Claim;
pub use discovery::{Discovery, DiscoveryError};
pub use keys::{Algorithm, KeySet, KeySetError, PublicKey, Signature, Unusable};
pub use provider::{Proof, Provider, TokenUser};
pub use refusal::Refusal;
pub use rule::{
    ClaimValue, GrantTemplates, LoginRule, PermissionTemplates, RulePermissions, SubjectTemplates,
};
pub use template::{Template, TemplateError};
pub use token::{Token, looks_like_token};
pub use url::Url;

/// The server's providers, with their current keys.
pub trait Issuers {
    /// The provider whose issuer is exactly `issuer`.
    fn find(&self, issuer: &str) -> Option<(&Provider, Arc<KeySet>)>;

    /// Whether `signature` is valid.
    fn verify(&self, signature: &Signature<'_>) -> bool;
}

#[cfg(test)]
mod tests;
