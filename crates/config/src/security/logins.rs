//! Login settings beyond users and accounts: the auth callout, trusted proxies and admission limits.

use std::collections::BTreeMap;
use std::sync::Arc;

use natterjack_auth::account::SenderSubjects;
use natterjack_auth::jwt::callout::Callout;
use natterjack_auth::limits::Limits;
use natterjack_auth::proxy::Proxies;

use super::oidc::OidcProvider;
use super::protections::Protections;

/// The auth callout, trusted proxies and admission limits.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Logins {
    /// The auth callout service, if there is one.
    pub callout: Option<Arc<Callout>>,
    /// The identity providers whose tokens log clients in.
    pub oidc: Vec<OidcProvider>,
    /// Trusted proxies, and the clients that must come through one.
    pub proxies: Proxies,
    /// Whether `max_connections` is 0 or negative, which admits no client.
    pub refuses_clients: bool,
    /// The `limits` of configured users, by name or public key.
    pub user_limits: BTreeMap<String, Limits>,
    /// The subjects that get sender headers, by account: those in its `sender_header`, and those that an import
    /// connects to a listed subject of another account.
    pub sender_subjects: SenderSubjects,
    /// What a reload must not remove.
    pub protections: Protections,
}

/// Formats a list of keys as Go does.
fn format_keys(keys: &[&String]) -> String {
    let keys: Vec<String> = keys.iter().map(|key| format!("{key:?}")).collect();
    format!("[{}]", keys.join(" "))
}

impl Logins {
    /// Lists the changes of a reload to `new`, as lines for the log.
    #[must_use]
    pub fn changes(&self, new: &Self) -> Vec<String> {
        let missing = |from: &'_ Self, to: &Self| {
            let keys = from.proxies.trusted.iter();
            let keys: Vec<_> = keys.filter(|key| !to.proxies.trusted.contains(key)).collect();
            (!keys.is_empty()).then(|| format_keys(&keys))
        };
        let removed =
            missing(self, new).map(|keys| format!("Reloaded: proxies trusted keys {keys} were removed"));
        let added =
            missing(new, self).map(|keys| format!("Reloaded: proxies trusted keys {keys} were added"));
        let oidc = (self.oidc != new.oidc).then(|| "Reloaded: authorization oidc".to_owned());
        removed.into_iter().chain(added).chain(oidc).collect()
    }
}
