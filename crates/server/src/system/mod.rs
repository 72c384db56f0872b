//! The system account: the server's events and request handlers, including the requests that any account may send. Slow
//! requests run in separate tasks.

mod active_servers;
pub(crate) mod encoding;
mod events;
mod fields;
mod info;
mod options;
mod requests;
mod stats;
mod subscribers;
mod user_info;

use std::sync::Arc;

use serde_json::Value;

use crate::account::Account;
use crate::monitor::escape;
use crate::operator;
use crate::router::lane::Lane;
use crate::router::message::Routed;
use crate::router::sub::Sub;
use crate::server::Server;
pub(crate) use active_servers::ActiveServers;
use encoding::Encoding;
pub(crate) use events::{
    on_closed, on_connected, on_lame_duck, on_moved, on_refused, on_refused_by, on_revoked_link,
    on_revoked_peer, on_shutdown, on_stranger_gone, with_token,
};
pub(crate) use info::{client_info, feature_flags, server_info, shown_user};
use user_info::UserInfo;

/// Subscribes to the system requests that clients of `account` may send.
pub(crate) fn serve(server: &Server, account: &Arc<Account>) {
    if server.options.no_system_account {
        return;
    }
    let sub = Sub::service(user_info::SUBJECT, Arc::new(UserInfo));
    account.subscribe(&sub);
    if *account.name == *server.system_account() {
        requests::serve(server, account);
        subscribers::serve(account);
        active_servers::follow(server, account);
        operator::serve(server, account);
    } else {
        requests::serve_others(account);
    }
}

/// Starts periodic events.
pub(crate) fn start(server: &Arc<Server>) {
    if !server.options.no_system_account {
        tokio::spawn(stats::tell(Arc::clone(server)));
    }
}

/// Publishes `body` on `subject` in the dispatcher's account, compressed with `encoding` if given. nats-server's
/// internal messages have an empty reply subject.
pub(crate) fn say(
    lane: &mut Lane,
    subject: &[u8],
    reply: Option<&[u8]>,
    body: &Value,
    encoding: Option<Encoding>,
) {
    with_message(subject, reply, body, encoding, |message| lane.route(message));
}

/// Encodes `body` as a message, and passes that to `route`.
fn with_message(
    subject: &[u8],
    reply: Option<&[u8]>,
    body: &Value,
    encoding: Option<Encoding>,
    route: impl FnOnce(&Routed<'_>) -> bool,
) {
    let text = escape(&body.to_string());
    let packed = encoding.map(|encoding| encoding.message(text.as_bytes()));
    let (headers_len, body) = match &packed {
        Some((block, message)) => (*block, &message[..]),
        None => (0, text.as_bytes()),
    };
    route(&Routed {
        subject,
        reply,
        headers_len,
        body,
        ..Routed::default()
    });
}

/// Publishes the result of `body` on `subject` in the system account, if there is interest.
fn tell(server: &Arc<Server>, subject: &str, body: impl FnOnce() -> Value) {
    let Some(account) = server.accounts.get(server.system_account()) else {
        return;
    };
    if account.has_interest(subject.as_bytes(), None) {
        let mut lane = Lane::new(server, &account);
        say(&mut lane, subject.as_bytes(), Some(b""), &body(), None);
        lane.flush();
    }
}

/// Whether the system account has interest in `subject`.
pub(crate) fn is_heard(server: &Server, subject: &[u8]) -> bool {
    let account = server.accounts.get(server.system_account());
    account.is_some_and(|account| account.has_interest(subject, None))
}

/// Publishes `json` in the system account, with an empty reply subject like nats-server.
pub(crate) fn publish(server: &Arc<Server>, subject: &[u8], json: &[u8]) {
    let Some(account) = server.accounts.get(server.system_account()) else {
        return;
    };
    let mut lane = Lane::new(server, &account);
    lane.route(&Routed {
        subject,
        reply: Some(b""),
        body: json,
        ..Routed::default()
    });
    lane.flush();
}

/// The subject in the system account to which nats-server maps a request of `account` on `subject`.
pub(crate) fn served_as(account: &str, subject: &[u8]) -> Option<String> {
    let what = match subject {
        b"$SYS.REQ.USER.INFO" => return Some(format!("$SYS.REQ.USER.{account}.INFO")),
        b"$SYS.REQ.ACCOUNT.PING.CONNZ" | b"$SYS.REQ.SERVER.PING.CONNZ" => "CONNZ",
        b"$SYS.REQ.ACCOUNT.PING.STATZ" => "STATZ",
        _ if subject.starts_with(b"$JS.API.") => return String::from_utf8(subject.to_vec()).ok(),
        _ => return None,
    };
    Some(format!("$SYS.REQ.ACCOUNT.{account}.{what}"))
}
