//! Synchronises account JWTs in a cluster: each server asks the others periodically, and the newer JWT wins.

pub(super) use std::sync::Arc;
use std::time::Duration;

use natterjack_auth::jwt::{AccountClaims, Claims, decode};
use natterjack_config::operator::Folder;
use tokio::time::{MissedTickBehavior, interval};

use super::requests::{PACK, digest};
use super::{change, jwt_store};
use crate::broker::Broker;
use crate::router::dispatcher::Dispatcher;
use crate::router::message::Routed;
use crate::router::sub::{Service, Sub};

/// Prefix of the reply subjects for JWT requests to other servers.
const INBOX: &str = "_INBOX.CLAIMS.";

/// This server's reply subject.
pub(super) fn inbox(broker: &Broker) -> String {
    format!("{INBOX}{}", broker.id)
}

/// Whether `reply` is this server's own inbox, so that another server must respond.
pub(super) fn is_own_inbox(broker: &Broker, reply: &[u8]) -> bool {
    let rest = reply
        .strip_prefix(INBOX.as_bytes())
        .and_then(|rest| rest.strip_prefix(broker.id.as_bytes()));
    rest.is_some_and(|rest| matches!(rest, [] | [b'.', ..]))
}

/// Requests the other servers' JWTs at the sync interval of `folder`.
pub async fn sync_periodically(broker: Arc<Broker>, folder: Folder) {
    let Some(account) = broker.accounts.get(broker.system_account()) else {
        return;
    };
    let inbox = inbox(&broker);
    let handler = PackHandler(folder.clone());
    account.subscribe(&Sub::service(inbox.as_bytes(), Arc::new(handler)));
    let mut ticks = interval(Duration::from_nanos(folder.interval_ns.max(1)));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let local_digest = digest(&folder);
        let mut dispatcher = Dispatcher::new(&broker, &account);
        dispatcher.route(&Routed {
            subject: PACK.as_bytes(),
            reply: Some(inbox.as_bytes()),
            body: &local_digest,
            ..Routed::default()
        });
        dispatcher.flush();
    }
}

/// Receives `<key>|<JWT>` for each account of another server, and an empty message at the end.
#[derive(Debug)]
struct PackHandler(Folder);

impl Service for PackHandler {
    fn on_message(&self, message: &Routed<'_>, dispatcher: &mut Dispatcher) -> bool {
        let line = String::from_utf8_lossy(message.payload()).into_owned();
        let (broker, folder) = (Arc::clone(&dispatcher.broker), self.0.clone());
        // In a separate task, since it reads and writes files.
        tokio::spawn(async move {
            let Some((key, token)) = line.split_once('|') else {
                return;
            };
            if is_newer(&folder, key, token)
                && let Err(reason) =
                    change::update(&broker, &[(key.into(), token.into())], Some(&folder)).await
            {
                tracing::error!("Merging resulted in error: {reason}");
            }
        });
        true
    }
}

/// Whether `token` is newer than the stored JWT of the account `key`.
fn is_newer(folder: &Folder, key: &str, token: &str) -> bool {
    let issued_s = |token: &str| {
        let claims: Option<Claims<AccountClaims>> = decode(token).ok();
        claims.map(|claims| claims.issued_s)
    };
    let stored = jwt_store::token(folder.dir.as_ref(), key);
    issued_s(token) > stored.and_then(|stored| issued_s(&stored))
}
