//! Applies changed account JWTs while the server runs, like a reload of the accounts alone. One change or reload runs
//! at a time.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_auth::jwt::Trust;
use natterjack_auth::nkey::is_account;
use natterjack_config::Settings;
use natterjack_config::operator::{Folder, Resolver};
use natterjack_config::options::Account;
use natterjack_proto::ServerError;

use super::folder;
use crate::conn::CloseReason;
use crate::server::Server;
use crate::{clock, reload};

/// Applies new account JWTs, given by account key, and stores them in `folder` if there is one. The first is the
/// requested account; errors in the others are only logged.
///
/// # Errors
/// The first JWT is invalid or cannot be stored.
pub(super) async fn update(
    server: &Arc<Server>,
    tokens: &[(String, String)],
    folder: Option<&Folder>,
) -> Result<(), String> {
    let _one_at_a_time = server.reloading.lock().await;
    let mut trust = trust(server);
    let is_cache = matches!(server.resolver.get(), Some(Resolver::Cache(_)));
    for (at, (key, token)) in tokens.iter().enumerate() {
        let mut taken = admit(&mut trust, key, token);
        if let (Ok(()), Some(folder)) = (&taken, folder) {
            if is_cache {
                folder::make_room(folder.dir.as_ref(), key, folder.limit);
            }
            taken = folder::save(folder.dir.as_ref(), key, token, folder.limit);
        }
        match taken {
            Err(why) if at == 0 => return Err(why),
            Err(why) => tracing::warn!("Account [{key}] has validation issues: {why}"),
            Ok(()) => {}
        }
    }
    put_in_force(server, trust);
    Ok(())
}

/// Applies `token`, unless it is not yet valid and the account already has a JWT: that would lock its clients out.
fn admit(trust: &mut Trust, key: &str, token: &str) -> Result<(), String> {
    let claims = trust.read(token).map_err(|issues| issues.join(", "))?.claims;
    if claims.subject == key && claims.not_before_s > clock::unix_s() && trust.tenant(key).is_some() {
        tracing::error!("Account [{key}] keeps its previous JWT: claim is not yet valid");
        return Ok(());
    }
    for error in claims.mapping_errors() {
        tracing::error!("Error adding subject mapping for account [{key}]: {error}");
    }
    trust.admit(key, token).map_err(|issues| issues.join(", "))
}

/// Removes accounts and disconnects their clients. Returns the errors.
pub(super) async fn delete(server: &Arc<Server>, keys: &[String], folder: &Folder) -> Vec<String> {
    let _one_at_a_time = server.reloading.lock().await;
    let mut trust = trust(server);
    let mut errors = Vec::new();
    for key in keys {
        match folder::remove(folder.dir.as_ref(), key, folder.hard_delete) {
            Ok(()) => {
                trust.dismiss(key);
            }
            Err(why) => errors.push(why),
        }
    }
    for conn in server.connections() {
        let account = conn.facts.lock().account.name.to_string();
        if keys.contains(&account) && trust.tenant(&account).is_none() {
            let error = ServerError::AccountAuthenticationExpired;
            reload::send_away(&conn, &error, CloseReason::AuthenticationExpired);
        }
    }
    put_in_force(server, trust);
    errors
}

fn trust(server: &Server) -> Trust {
    let trust = server.live.load().trust.clone();
    trust.map_or_else(Trust::default, |trust| (*trust).clone())
}

fn put_in_force(server: &Arc<Server>, trust: Trust) {
    let before = server.live.load_full();
    let mut settings = Settings::from(before.options.clone());
    settings.take_on(Arc::new(trust), clock::unix_s());
    for account in server.accounts.all() {
        let is_known = |known: &Account| *known.name == *account.name;
        // A removed account may have streams, which are suspended.
        let was_here = !account.is_placeholder.load(Ordering::Acquire);
        if was_here && is_account(&account.name) && !settings.options.accounts.iter().any(is_known) {
            settings.options.accounts.push(Account {
                name: account.name.to_string(),
                ..Account::default()
            });
        }
    }
    settings.remarks.iter().for_each(|line| tracing::warn!("{line}"));
    let live = before.with_options(settings.options).with_trust(settings.trust);
    reload::put_in_force(server, live, &settings.links);
    reload::tell_everybody(server);
}
