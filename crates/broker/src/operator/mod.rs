//! Operator mode: reads configured JWTs, and ends imports when their activation expires. `natterjack-auth` decides
//! which JWTs are trusted.

mod change;
pub(crate) mod fetch;
mod jwt_store;
mod requests;
mod sync;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use natterjack_auth::account::Links;
use natterjack_auth::jwt::{AccountClaims, Claims, JwtError, OperatorClaims, Trust, decode, extract_token};
pub use natterjack_config::operator::Resolver;
use natterjack_config::operator::{Written, jetstream};
use natterjack_config::options::AccountJetStream;
use natterjack_config::{Options, StartError};
use natterjack_net::clock;
use natterjack_net::files::{FileError, read_text};
use natterjack_net::tls::Endpoint;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::active_config::{ActiveConfig, ReloadError};
use crate::broker::Broker;
use fetch::Fetches;
pub use fetch::ensure_account;
pub(crate) use fetch::{account as fetch, wait_for_fetch};
pub use jwt_store::StoreError;
pub(crate) use requests::subscribe;
pub use sync::sync_periodically;

/// Where accounts come from in operator mode.
#[derive(Debug, Default)]
pub struct OperatorState {
    /// The account resolver.
    pub resolver: OnceLock<Resolver>,
    /// TLS for an account server.
    pub resolver_tls: ArcSwapOption<Endpoint>,
    /// Account JWT fetches in progress.
    fetches: Fetches,
    /// Notified when the accounts have changed.
    pub(crate) accounts_changed: Notify,
}

/// Why the configured operators or their accounts cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum OperatorError {
    #[error("{place}: error parsing operator JWT: {error}")]
    File { place: String, error: FileError },
    #[error("{place}: error parsing operator JWT: {error}")]
    Jwt { place: String, error: JwtError },
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Trust(#[from] StartError),
}

/// Reads an operator JWT, given inline or as a file name. Returns it with its claims.
fn read_operator(configured: &Written) -> Result<(String, Claims<OperatorClaims>), OperatorError> {
    let place = || configured.place.clone();
    let text = match read_text(&configured.text) {
        Ok(text) => text,
        Err(_) if configured.text.starts_with("eyJ") => configured.text.clone(),
        Err(error) => {
            return Err(OperatorError::File {
                place: place(),
                error,
            });
        }
    };
    let token = extract_token(&text);
    let claims = decode(token).map_err(|error| OperatorError::Jwt {
        place: place(),
        error,
    })?;
    Ok((token.to_owned(), claims))
}

/// Loads the operators of `options` and their accounts.
///
/// # Errors
/// All errors, one per line.
pub fn load_accounts(options: &mut Options) -> Result<(), OperatorError> {
    let operators = options.operators.operators.iter().map(read_operator);
    let (tokens, operators) = operators.collect::<Result<(Vec<_>, Vec<_>), _>>()?;
    if let Some(folder) = options.operators.resolver.as_ref().and_then(Resolver::folder) {
        if folder.ttl_ns > 0 {
            jwt_store::expire(folder.dir.as_ref(), Duration::from_nanos(folder.ttl_ns));
        }
        let issued_s = |token: &str| decode::<AccountClaims>(token).map_or(0, |claims| claims.issued_s);
        let preload = &mut options.operators.preload;
        for (key, token) in jwt_store::tokens(folder.dir.as_ref())? {
            // The newer of two JWTs wins.
            if preload
                .get(&key)
                .is_none_or(|configured| issued_s(configured) <= issued_s(&token))
            {
                preload.insert(key, token);
            }
        }
    }
    options.trust(operators, clock::unix_s())?;
    // `trust` holds these JWTs, and the options are copied for each update of an account.
    options.operators.preload.clear();
    if let Some(trust) = &mut options.trust {
        Arc::make_mut(trust).note_operator_tokens(tokens);
    }
    Ok(())
}

/// Copies fetched accounts into the `options` of a reload, since no file holds them, or the cache has evicted theirs.
pub fn retain_fetched_accounts(broker: &Broker, options: &mut Options) {
    if !matches!(
        broker.operator.resolver.get(),
        Some(Resolver::Url(_) | Resolver::Cache(_))
    ) {
        return;
    }
    let before = broker.config.load().trust.clone();
    let (Some(before), Some(trust)) = (before, options.trust.as_deref()) else {
        return;
    };
    let mut trust = trust.clone();
    for tenant in before.tenants() {
        let (key, issued_s) = (&tenant.claims.subject, tenant.claims.issued_s);
        let configured = trust.tenant(key);
        if configured.is_none_or(|configured| configured.claims.issued_s < issued_s) {
            // Fails only if the operators changed, which `check_reload` rejects.
            let _admitted = trust.admit(key, &tenant.token);
        }
    }
    options.apply_trust(Arc::new(trust), clock::unix_s());
}

/// Stores preloaded accounts in the resolver's directory, if it has one.
///
/// # Errors
/// A JWT cannot be stored.
pub fn store_preloaded(trust: &Trust, resolver: &Resolver) -> Result<(), StoreError> {
    let Some(folder) = resolver.folder() else {
        return Ok(());
    };
    for tenant in trust.tenants() {
        let key = &tenant.claims.subject;
        if jwt_store::token(folder.dir.as_ref(), key).as_ref() != Some(&tenant.token) {
            if matches!(resolver, Resolver::Cache(_)) {
                jwt_store::evict_oldest(folder.dir.as_ref(), key, folder.limit);
            }
            jwt_store::save(folder.dir.as_ref(), key, &tenant.token, folder.limit)?;
        }
    }
    Ok(())
}

/// Checks that a reload changes neither operators nor the resolver, and stores new preloaded accounts.
///
/// # Errors
/// The reload is not supported; the text matches nats-server's.
pub fn check_reload(
    broker: &Broker,
    trust: Option<&Trust>,
    resolver: Option<&Resolver>,
) -> Result<(), ReloadError> {
    let before = broker.config.load().trust.clone();
    check_unchanged(before.as_deref(), broker.operator.resolver.get(), trust, resolver)?;
    let Some(trust) = trust else { return Ok(()) };
    // Skipped for a cache resolver, which would get back the accounts that it has evicted.
    let full = resolver.filter(|resolver| !matches!(resolver, Resolver::Cache(_)));
    full.map_or(Ok(()), |resolver| Ok(store_preloaded(trust, resolver)?))
}

/// Checks that two configurations have the same operators and resolver.
///
/// # Errors
/// The one that differs.
pub fn check_unchanged(
    before: Option<&Trust>,
    previous_resolver: Option<&Resolver>,
    trust: Option<&Trust>,
    resolver: Option<&Resolver>,
) -> Result<(), ReloadError> {
    let unsupported = |name, old: &dyn Debug, new: &dyn Debug| {
        Err(ReloadError::Unsupported {
            name,
            old: format!("{old:?}"),
            new: format!("{new:?}"),
        })
    };
    let is_same = match (before, trust) {
        (None, None) => true,
        (Some(before), Some(after)) => before.has_same_operators(after),
        _ => false,
    };
    if !is_same {
        let keys = |trust: Option<&Trust>| {
            let operators = trust.map_or(&[][..], Trust::operators).iter();
            operators
                .map(|operator| operator.subject.clone())
                .collect::<Vec<_>>()
        };
        return unsupported("TrustedOperators", &keys(before), &keys(trust));
    }
    if trust.is_some() && previous_resolver != resolver {
        return unsupported("AccountResolver", &previous_resolver, &resolver);
    }
    Ok(())
}

/// Fetches the JWT of the system account if it is missing.
pub fn fetch_system_account(broker: &Arc<Broker>) {
    let system = broker.system_account();
    let trust = broker.config.load().trust.clone();
    if trust.is_some_and(|trust| trust.tenant(system).is_none()) {
        drop(fetch(broker, system));
    }
}

/// JetStream limits of `account` by tier, if its JWT has them.
pub fn tiers(config: &ActiveConfig, account: &str) -> Option<BTreeMap<String, AccountJetStream>> {
    let tenant = config.trust.as_ref()?.tenant(account)?;
    let tiers = &tenant.claims.body.limits.tiers;
    let limits = tiers
        .iter()
        .map(|(tier, limits)| (tier.clone(), jetstream(limits)));
    (!tiers.is_empty()).then(|| limits.collect())
}

/// Removes imports as soon as their activation token expires.
pub async fn expire_imports(broker: Arc<Broker>) {
    loop {
        let changed = broker.operator.accounts_changed.notified();
        let now_s = clock::unix_s();
        let trust = broker.config.load().trust.clone();
        let next_s = trust.and_then(|trust| trust.drafts(now_s).changes_s);
        let Some(next_s) = next_s else {
            changed.await;
            continue;
        };
        let expiry = async {
            // The wall clock decides, which may lag behind the timer.
            while clock::unix_s() < next_s {
                let left_ns = next_s
                    .saturating_mul(1_000_000_000)
                    .saturating_sub(clock::wall().0);
                sleep(Duration::from_nanos(left_ns.unsigned_abs())).await;
            }
        };
        tokio::select! {
            () = changed => continue,
            () = expiry => {}
        }
        let _guard = broker.reload_lock.lock().await;
        if let Some(trust) = &broker.config.load().trust {
            let (links, _) = Links::gather(&trust.drafts(clock::unix_s()).drafts);
            broker.accounts.apply_imports(&links);
        }
    }
}
