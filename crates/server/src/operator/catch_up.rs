//! Synchronises account JWTs in a cluster: each server asks the others periodically, and the newer JWT wins.

use std::sync::Arc;
use std::time::Duration;

use natterjack_auth::jwt::{AccountClaims, Claims, decode};
use natterjack_config::operator::Folder;
use tokio::time::{MissedTickBehavior, interval};

use super::requests::{PACK, digest};
use super::{change, folder};
use crate::router::lane::Lane;
use crate::router::message::Routed;
use crate::router::sub::{Service, Sub};
use crate::server::Server;

/// Prefix of the reply subjects for JWT requests to other servers.
const INBOX: &str = "_INBOX.CLAIMS.";

/// Reply subject of `server`.
pub(super) fn inbox(server: &Server) -> String {
    format!("{INBOX}{}", server.id)
}

/// Whether `reply` is `server`'s own inbox, so that another server must respond.
pub(super) fn is_own(server: &Server, reply: &[u8]) -> bool {
    let rest = reply
        .strip_prefix(INBOX.as_bytes())
        .and_then(|rest| rest.strip_prefix(server.id.as_bytes()));
    rest.is_some_and(|rest| matches!(rest, [] | [b'.', ..]))
}

/// Requests the other servers' JWTs at the sync interval of `folder`.
pub(crate) async fn catch_up(server: Arc<Server>, folder: Folder) {
    let Some(account) = server.accounts.get(server.system_account()) else {
        return;
    };
    let inbox = inbox(&server);
    let answers = Answers(folder.clone());
    account.subscribe(&Sub::service(inbox.as_bytes(), Arc::new(answers)));
    let mut ticks = interval(Duration::from_nanos(folder.interval_ns.max(1)));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let own = digest(&folder);
        let mut lane = Lane::new(&server, &account);
        lane.route(&Routed {
            subject: PACK.as_bytes(),
            reply: Some(inbox.as_bytes()),
            body: &own,
            ..Routed::default()
        });
        lane.flush();
    }
}

/// Receives `<key>|<JWT>` for each account of another server, and an empty message at the end.
#[derive(Debug)]
struct Answers(Folder);

impl Service for Answers {
    fn on_message(&self, message: &Routed<'_>, lane: &mut Lane) -> bool {
        let line = String::from_utf8_lossy(message.payload()).into_owned();
        let (server, folder) = (Arc::clone(&lane.server), self.0.clone());
        // In a separate task, since it reads and writes files.
        tokio::spawn(async move {
            let Some((key, token)) = line.split_once('|') else {
                return;
            };
            if is_news(&folder, key, token)
                && let Err(why) = change::update(&server, &[(key.into(), token.into())], Some(&folder)).await
            {
                tracing::error!("Merging resulted in error: {why}");
            }
        });
        true
    }
}

/// Whether `token` is newer than the stored JWT of the account `key`.
fn is_news(folder: &Folder, key: &str, token: &str) -> bool {
    let issued_s = |token: &str| {
        let claims: Option<Claims<AccountClaims>> = decode(token).ok();
        claims.map(|claims| claims.issued_s)
    };
    let known = folder::token(folder.dir.as_ref(), key);
    issued_s(token) > known.and_then(|known| issued_s(&known))
}
