//! The system account: the server's events, and the requests that the broker answers alone, such as user info and
//! subscriber counts. Monitoring and administration requests are in `natterjack-server`, behind [`RequestHandlers`].

pub mod active_servers;
pub mod encoding;
pub mod events;
mod info;
pub mod request;
mod subscribers;
mod user_info;

use std::sync::Arc;

use natterjack_net::format::escape;
use serde_json::Value;

use crate::account::Account;
use crate::broker::Broker;
use crate::operator;
use crate::router::dispatcher::Dispatcher;
use crate::router::message::{Role, Routed};
use crate::router::sub::Sub;
pub(crate) use active_servers::ActiveServers;
use encoding::Encoding;
pub use events::{on_auth_error, on_connected, on_lame_duck, on_shutdown, publish_account_connections};
pub(crate) use events::{
    on_callout_auth_error, on_closed, on_closed_without_account, on_revoked_link, on_revoked_peer,
    with_jwt_fields,
};
pub use info::{client_info, feature_flags, reported_user, server_info};
use user_info::UserInfo;

/// The `$SYS.REQ` handlers that need more of the server than the broker: monitoring pages and administration.
pub trait RequestHandlers: std::fmt::Debug + Send + Sync {
    /// Subscribes to the requests that clients of `account` may send.
    fn subscribe(&self, broker: &Broker, account: &Account);
}

/// Subscribes to the system requests that clients of `account` may send.
pub fn subscribe(broker: &Broker, account: &Arc<Account>) {
    if broker.options.no_system_account {
        return;
    }
    let sub = Sub::service(user_info::SUBJECT, Arc::new(UserInfo));
    account.subscribe(&sub);
    if let Some(handlers) = broker.request_handlers.get() {
        handlers.subscribe(broker, account);
    }
    if *account.name == *broker.system_account() {
        subscribers::subscribe(account);
        active_servers::subscribe(broker, account);
        operator::subscribe(broker, account);
    }
}

/// Publishes `body` on `subject` in the dispatcher's account, compressed with `encoding` if given. nats-server's
/// internal messages have an empty reply subject.
pub(crate) fn publish_json(
    dispatcher: &mut Dispatcher,
    subject: &[u8],
    reply: Option<&[u8]>,
    body: &Value,
    encoding: Option<Encoding>,
) {
    with_message(subject, reply, body, encoding, |message| {
        dispatcher.route_once_as(Role::Output, message)
    });
}

/// Encodes `body` as a message, and passes that to `route`.
pub fn with_message(
    subject: &[u8],
    reply: Option<&[u8]>,
    body: &Value,
    encoding: Option<Encoding>,
    route: impl FnOnce(&Routed<'_>) -> bool,
) {
    let text = escape(&body.to_string());
    let compressed = encoding.map(|encoding| encoding.message(text.as_bytes()));
    let (headers_len, body) = match &compressed {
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
pub fn publish_event(broker: &Arc<Broker>, subject: &str, body: impl FnOnce() -> Value) {
    let Some(account) = broker.accounts.get(broker.system_account()) else {
        return;
    };
    if account.has_interest(subject.as_bytes(), None) {
        let mut dispatcher = Dispatcher::new(broker, &account);
        publish_json(&mut dispatcher, subject.as_bytes(), Some(b""), &body(), None);
        dispatcher.flush();
    }
}

/// Whether the system account has interest in `subject`.
pub fn has_interest(broker: &Broker, subject: &[u8]) -> bool {
    let account = broker.accounts.get(broker.system_account());
    account.is_some_and(|account| account.has_interest(subject, None))
}

/// Publishes `json` in the system account, with an empty reply subject like nats-server.
pub fn publish(broker: &Arc<Broker>, subject: &[u8], json: &[u8]) {
    let Some(account) = broker.accounts.get(broker.system_account()) else {
        return;
    };
    let mut dispatcher = Dispatcher::new(broker, &account);
    dispatcher.route(&Routed {
        subject,
        reply: Some(b""),
        body: json,
        ..Routed::default()
    });
    dispatcher.flush();
}

/// The subject in the system account to which nats-server maps a request of `account` on `subject`.
pub fn system_subject(account: &str, subject: &[u8]) -> Option<String> {
    let endpoint = match subject {
        b"$SYS.REQ.USER.INFO" => return Some(format!("$SYS.REQ.USER.{account}.INFO")),
        b"$SYS.REQ.ACCOUNT.PING.CONNZ" | b"$SYS.REQ.SERVER.PING.CONNZ" => "CONNZ",
        b"$SYS.REQ.ACCOUNT.PING.STATZ" => "STATZ",
        _ if subject.starts_with(b"$JS.API.") => return String::from_utf8(subject.to_vec()).ok(),
        _ => return None,
    };
    Some(format!("$SYS.REQ.ACCOUNT.{account}.{endpoint}"))
}
