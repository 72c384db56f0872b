//! Disconnects a leaf node whose token has expired or was revoked.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use natterjack_auth::jwt::{Admission, Moment, Refusal};
use natterjack_proto::ServerError;
use tokio::time::timeout;

use super::login::presented;
use crate::admission::{deny_callout_subject, expired, time_left};
use crate::clock;
use crate::conn::{CloseReason, Conn};
use crate::server::Server;
use crate::server_link::say;

/// Longest wait between two looks at the clock, which may be set meanwhile.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The error for the leaf node, and the reason for the log.
type End = (ServerError, CloseReason);

/// Closes `conn` once its token is no longer valid; `nonce` is the one that it signed. Never returns.
pub(super) async fn watch(server: &Server, conn: &Conn, nonce: &str) -> Infallible {
    let (error, reason) = end(server, conn, nonce).await;
    say(conn, format!("-ERR '{}'\r\n", error.text()).as_bytes());
    conn.close(reason);
    pending().await
}

async fn end(server: &Server, conn: &Conn, nonce: &str) -> End {
    let (mut known, approval) = {
        let facts = conn.facts.lock();
        (facts.admission.clone(), facts.approval.clone())
    };
    let approved_until = approval.and_then(|approval| approval.expires);
    if known.is_none() && approved_until.is_none() {
        return pending().await;
    }
    loop {
        let changed = server.accounts_changed.notified();
        known = match known.map(|known| renewed(server, conn, nonce, known)).transpose() {
            Ok(admission) => admission,
            Err(end) => return end,
        };
        let expires = known.as_ref().map_or(approved_until, |known| known.expires);
        match expires.map_or(Ok(WAIT_MAX), |expiry| time_left(expiry).ok_or(expiry)) {
            Ok(left) => drop(timeout(left.min(WAIT_MAX), changed).await),
            Err(expiry) => return (expired(expiry), CloseReason::AuthenticationExpired),
        }
    }
}

/// Checks the token again if its account has changed since `known` was made.
fn renewed(server: &Server, conn: &Conn, nonce: &str, known: Arc<Admission>) -> Result<Arc<Admission>, End> {
    let live = server.live.load();
    let Some(trust) = live.trust.as_ref().filter(|trust| !trust.stands_by(&known)) else {
        return Ok(known);
    };
    let client = conn.facts.lock().connect.clone();
    let presented = presented(conn, &client, nonce);
    // A leaf node learns its permissions at the login only, so it has to connect again for new ones.
    let is_same = |fresh: &Admission| {
        known.has_same_scope(fresh) && known.identity.permissions == fresh.identity.permissions
    };
    let fresh = trust.login(&presented, &Moment::at(clock::unix_s(), &clock::second_of_day));
    match fresh.map(deny_callout_subject) {
        Ok(admission) if is_same(&admission) => Ok(Arc::new(admission)),
        Err(Refusal::Revoked) => Err((
            ServerError::UserAuthenticationRevoked,
            CloseReason::CredentialsRevoked,
        )),
        Err(Refusal::AccountExpired(_)) => Err((
            ServerError::AccountAuthenticationExpired,
            CloseReason::AuthenticationExpired,
        )),
        _ => Err((
            ServerError::AuthorizationViolation,
            CloseReason::AuthenticationFailure,
        )),
    }
}
