//! Applies changed account JWTs while the server runs, like a reload of the accounts alone. One change or reload runs
//! at a time.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_auth::jwt::Trust;
use natterjack_auth::nkey::is_account;
use natterjack_config::operator::{Folder, Resolver};
use natterjack_config::options::Account;
use natterjack_net::clock;
use natterjack_proto::ServerError;

use super::{StoreError, jwt_store};
use crate::active_config::activation;
use crate::broker::Broker;
use crate::conn::CloseReason;

/// Why an account JWT is not applied.
#[derive(Debug, thiserror::Error)]
pub(super) enum UpdateError {
    #[error("{}", .0.join(", "))]
    Invalid(Vec<String>),
    #[error(transparent)]
    Store(StoreError),
}

/// Applies new account JWTs, given by account key, and stores them in `folder` if there is one. The first is the
/// requested account; errors in the others are only logged.
///
/// # Errors
/// The first JWT is invalid or cannot be stored.
pub(super) async fn update(
    broker: &Arc<Broker>,
    tokens: &[(String, String)],
    folder: Option<&Folder>,
) -> Result<(), UpdateError> {
    let _guard = broker.reload_lock.lock().await;
    let mut trust = current_trust(broker);
    let is_cache = matches!(broker.operator.resolver.get(), Some(Resolver::Cache(_)));
    for (at, (key, token)) in tokens.iter().enumerate() {
        let mut result = apply_jwt(&mut trust, key, token);
        if let (Ok(()), Some(folder)) = (&result, folder) {
            if is_cache {
                jwt_store::evict_oldest(folder.dir.as_ref(), key, folder.limit);
            }
            result =
                jwt_store::save(folder.dir.as_ref(), key, token, folder.limit).map_err(UpdateError::Store);
        }
        match result {
            Err(reason) if at == 0 => return Err(reason),
            Err(reason) => tracing::warn!("Account [{key}] has validation issues: {reason}"),
            Ok(()) => {}
        }
    }
    activate(broker, trust);
    Ok(())
}

/// Applies `token`, unless it is not yet valid and the account already has a JWT: that would lock its clients out.
fn apply_jwt(trust: &mut Trust, key: &str, token: &str) -> Result<(), UpdateError> {
    let claims = trust.read(token).map_err(UpdateError::Invalid)?.claims;
    if claims.subject == key && claims.not_before_s > clock::unix_s() && trust.tenant(key).is_some() {
        tracing::error!("Account [{key}] keeps its previous JWT: claim is not yet valid");
        return Ok(());
    }
    for error in claims.mapping_errors() {
        tracing::error!("Error adding subject mapping for account [{key}]: {error}");
    }
    trust.admit(key, token).map_err(UpdateError::Invalid)
}

/// Removes accounts and disconnects their clients. Returns the errors.
pub(super) async fn delete(broker: &Arc<Broker>, keys: &[String], folder: &Folder) -> Vec<String> {
    let _guard = broker.reload_lock.lock().await;
    let mut trust = current_trust(broker);
    let mut errors = Vec::new();
    for key in keys {
        match jwt_store::remove(folder.dir.as_ref(), key, folder.hard_delete) {
            Ok(()) => {
                trust.remove_account(key);
            }
            Err(reason) => errors.push(reason.to_string()),
        }
    }
    for conn in broker.connections() {
        let account = conn.state.lock().account.name.to_string();
        if keys.contains(&account) && trust.tenant(&account).is_none() {
            let error = ServerError::AccountAuthenticationExpired;
            activation::close_with_error(&conn, &error, CloseReason::AuthenticationExpired);
        }
    }
    activate(broker, trust);
    errors
}

fn current_trust(broker: &Broker) -> Trust {
    let trust = broker.config.load().trust.clone();
    trust.map_or_else(Trust::default, |trust| (*trust).clone())
}

fn activate(broker: &Arc<Broker>, trust: Trust) {
    let before = broker.config.load_full();
    let mut options = before.options.clone();
    options.apply_trust(Arc::new(trust), clock::unix_s());
    for account in broker.accounts.all() {
        let is_known = |known: &Account| *known.name == *account.name;
        // A removed account may have streams, which are suspended.
        let was_configured = !account.is_placeholder.load(Ordering::Acquire);
        if was_configured && is_account(&account.name) && !options.accounts.iter().any(is_known) {
            options.accounts.push(Account {
                name: account.name.to_string(),
                ..Account::default()
            });
        }
    }
    options
        .remarks
        .drain(..)
        .for_each(|line| tracing::warn!("{line}"));
    activation::activate(broker, before.with_options(options));
    activation::revalidate_connections(broker);
}
