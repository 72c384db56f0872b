//! System account events: connects, disconnects, authentication errors, connection counts, OCSP rejections and
//! shutdown. Texts and subjects match nats-server's `events.go`.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use natterjack_jsapi::advisory::ClientInfo;
use natterjack_net::clock;
use natterjack_net::format::{extend, to_json};
use natterjack_subject::names::nuid;
use serde_json::{Map, Value, json};

use super::{client_info, publish_event, publish_json, server_info};
use crate::account::stats::stat;
use crate::account::{Account, GLOBAL_ACCOUNT};
use crate::broker::Broker;
use crate::conn::{CloseReason, Conn};
use crate::router::dispatcher::Dispatcher;

/// Subject for clients that an account's auth callout refused.
const AUTH_ERROR: &[u8] = b"$SYS.ACCOUNT.CLIENT.AUTH.ERR";

/// First fields of every event.
fn event(broker: &Broker, kind: &str) -> Map<String, Value> {
    let mut event = Map::new();
    let head = json!({
        "type": format!("io.nats.server.advisory.v1.{kind}"),
        "id": nuid(&mut rand::random),
        "timestamp": clock::wall().to_string(),
        "server": server_info(broker),
    });
    extend(&mut event, head);
    event
}

/// Describes a client, with the account's name.
fn client(conn: &Conn) -> ClientInfo {
    let info = client_info(conn);
    ClientInfo {
        name_tag: conn.state.lock().account.tag(),
        ..info
    }
}

/// `client` as JSON, with the fields of its JWT.
pub(crate) fn with_jwt_fields(client: &ClientInfo, conn: &Conn) -> Value {
    let Value::Object(fields) = to_json(client) else {
        return Value::Null;
    };
    let state = conn.state.lock();
    let tags = state.admission.as_ref().map(|admission| admission.tags.clone());
    let mut all = Map::new();
    for (name, value) in fields {
        // The order of nats-server. `name_tag` may be absent; `kind` follows it.
        if name == "name_tag" || name == "kind" {
            let before = [("jwt", state.jwt()), ("issuer_key", state.issuer())];
            let before = before.into_iter().filter_map(|(name, text)| Some((name, text?)));
            all.extend(before.map(|(name, text)| (name.to_owned(), text.into())));
        }
        if let Some(tags) = tags.as_ref().filter(|tags| name == "kind" && !tags.is_empty()) {
            all.insert("tags".into(), tags.clone().into());
        }
        all.insert(name, value);
    }
    all.extend(
        conn.mqtt_id
            .get()
            .map(|id| ("client_id".to_owned(), id.clone().into())),
    );
    all.into()
}

/// Number of connections of `account`, and its traffic.
pub fn connections(broker: &Broker, account: &Account) -> Value {
    let mut event = event(broker, "account_connections");
    event.extend(stat(account));
    event.into()
}

/// Publishes the number of connections of `account`. `$G` is skipped.
pub fn publish_account_connections(broker: &Arc<Broker>, account: &Account) {
    let name = &account.name;
    if **name == *GLOBAL_ACCOUNT {
        return;
    }
    for subject in [
        format!("$SYS.SERVER.ACCOUNT.{name}.CONNS"),
        format!("$SYS.ACCOUNT.{name}.SERVER.CONNS"),
    ] {
        publish_event(broker, &subject, || connections(broker, account));
    }
}

/// Publishes that a client has joined an account.
pub fn on_connected(broker: &Arc<Broker>, conn: &Conn) {
    let account = Arc::clone(&conn.state.lock().account);
    publish_account_connections(broker, &account);
    publish_event(broker, &format!("$SYS.ACCOUNT.{}.CONNECT", account.name), || {
        let mut event = event(broker, "client_connect");
        event.insert("client".into(), with_jwt_fields(&client(conn), conn));
        event.into()
    });
}

fn disconnect_event(broker: &Broker, conn: &Conn, reason: &str) -> Value {
    let mut event = event(broker, "client_disconnect");
    let stopped = conn.state.lock().stopped;
    let client = ClientInfo {
        rtt: conn.round_trip_ns.load(Relaxed),
        stop: Some(stopped.unwrap_or_else(clock::wall)),
        ..client(conn)
    };
    let (msgs, bytes) = conn.outbound.counts();
    let (received, received_bytes) = (
        conn.received_messages.load(Relaxed),
        conn.received_bytes.load(Relaxed),
    );
    let rest = json!({
        "client": with_jwt_fields(&client, conn),
        // From the client's perspective.
        "sent": {"msgs": received, "bytes": received_bytes},
        "received": {"msgs": msgs, "bytes": bytes},
        "reason": reason,
    });
    extend(&mut event, rest);
    event.into()
}

/// Publishes that a client of an account has disconnected.
pub fn on_closed(broker: &Arc<Broker>, conn: &Conn, reason: CloseReason) {
    let account = Arc::clone(&conn.state.lock().account);
    publish_account_connections(broker, &account);
    publish_event(
        broker,
        &format!("$SYS.ACCOUNT.{}.DISCONNECT", account.name),
        || disconnect_event(broker, conn, reason.text()),
    );
}

/// Publishes that the login of a client or leaf node was rejected for `reason`.
pub fn on_auth_error(broker: &Arc<Broker>, conn: &Conn, reason: CloseReason) {
    let subject = format!("$SYS.SERVER.{}.CLIENT.AUTH.ERR", broker.id);
    publish_event(broker, &subject, || disconnect_event(broker, conn, reason.text()));
}

/// Publishes the disconnect of a connection that never joined an account. nats-server attributes it to `$G`.
pub(crate) fn on_closed_without_account(broker: &Arc<Broker>, conn: &Conn, reason: CloseReason) {
    let subject = format!("$SYS.ACCOUNT.{GLOBAL_ACCOUNT}.DISCONNECT");
    publish_event(broker, &subject, || disconnect_event(broker, conn, reason.text()));
}

/// Publishes why a client was rejected, in the auth callout's `account`.
pub(crate) fn on_callout_auth_error(broker: &Arc<Broker>, conn: &Conn, account: &str, reason: &str) {
    let Some(account) = broker.accounts.get(account) else {
        return;
    };
    if !account.has_interest(AUTH_ERROR, None) {
        return;
    }
    let mut event = disconnect_event(broker, conn, reason);
    event["client"]["acc"] = account.name.to_string().into();
    let mut dispatcher = Dispatcher::new(broker, &account);
    publish_json(&mut dispatcher, AUTH_ERROR, Some(b""), &event, None);
    dispatcher.flush();
}

/// Publishes that a certificate in the chain of `peer` is revoked, or has no valid OCSP response.
pub(crate) fn on_revoked_link(broker: &Arc<Broker>, link: &Value, peer: &Value, reason: &str) {
    let subject = format!("$SYS.SERVER.{}.OCSP.PEER.LINK.INVALID", broker.id);
    publish_event(broker, &subject, || {
        let fields = [("link", link.clone()), ("peer", peer.clone())];
        ocsp_event(broker, "ocsp_peer_link_invalid", fields, reason)
    });
}

/// Publishes that a connection with the certificate `peer` failed OCSP verification.
pub(crate) fn on_revoked_peer(broker: &Arc<Broker>, kind: &str, peer: &Value, reason: &str) {
    let subject = format!("$SYS.SERVER.{}.OCSP.PEER.CONN.REJECT", broker.id);
    publish_event(broker, &subject, || {
        let fields = [("kind", kind.into()), ("peer", peer.clone())];
        ocsp_event(broker, "ocsp_peer_reject", fields, reason)
    });
}

/// An OCSP event, in which `fields` precede `server`.
fn ocsp_event(broker: &Broker, kind: &str, fields: [(&str, Value); 2], reason: &str) -> Value {
    let mut event = event(broker, kind);
    let this = event.remove("server").unwrap_or_default();
    let rest = [("server", this), ("reason", reason.into())];
    let fields = fields.into_iter().chain(rest);
    event.extend(fields.map(|(name, value)| (name.to_owned(), value)));
    event.into()
}

/// Publishes the start of lame duck mode.
pub fn on_lame_duck(broker: &Arc<Broker>) {
    publish_event(broker, &format!("$SYS.SERVER.{}.LAMEDUCK", broker.id), || {
        server_info(broker)
    });
}

/// Publishes the server's shutdown.
pub fn on_shutdown(broker: &Arc<Broker>) {
    publish_event(broker, &format!("$SYS.SERVER.{}.SHUTDOWN", broker.id), || {
        server_info(broker)
    });
}
