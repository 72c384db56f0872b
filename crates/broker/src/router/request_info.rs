//! The `Nats-Request-Info` header, which identifies the requester to a service in another account.

use std::sync::atomic::Ordering;

use natterjack_jsapi::advisory::ClientInfo;
use natterjack_jsapi::json;
use natterjack_net::format::{escape, to_json};
use natterjack_proto::headers::{self, Headers};
use serde_json::{Map, Value};

use super::imports::REQUEST_INFO_HEADER;
use super::message::{Routed, Via};
use super::trace;
use crate::account::Account;
use crate::account::imports::Service;
use crate::broker::Broker;
use crate::conn::Conn;
use crate::system;

/// Encodes `requester` as JSON. If it describes the connection `from`, adds the fields of its JWT. If it names this
/// server, `alts` lists the other clusters, nearest first.
pub(super) fn request_info(broker: &Broker, requester: &ClientInfo, from: Option<&Conn>) -> Vec<u8> {
    let gateways = broker.gateways.get().filter(|_| requester.server == broker.name);
    let mut alternates = gateways.map_or_else(Vec::new, |gateways| gateways.outbound());
    let shared = from.filter(|conn| conn.id == requester.id && conn.state.lock().admission.is_some());
    let mut info = match shared {
        Some(conn) => system::with_jwt_fields(requester, conn),
        None if alternates.is_empty() => return json::to_vec(requester),
        None => to_json(requester),
    };
    alternates.sort_by_cached_key(|gateway| gateway.conn.round_trip_ns.load(Ordering::Relaxed));
    if let Some(fields) = info.as_object_mut().filter(|_| !alternates.is_empty()) {
        let at = fields
            .keys()
            .position(|name| name == "cluster")
            .map_or(fields.len(), |at| at + 1);
        fields.shift_insert(
            at,
            "alts".into(),
            alternates.iter().map(|gateway| &*gateway.cluster).collect(),
        );
    }
    escape(&info.to_string()).into_bytes()
}

/// Copies the message with `Nats-Request-Info` set, and the trace destination if given. Returns the header length, and
/// headers plus payload.
pub(super) fn with_request_info(
    message: &Routed<'_>,
    requester: &[u8],
    trace_dest: Option<&[u8]>,
) -> (usize, Vec<u8>) {
    let mut body = Vec::with_capacity(message.body.len() + 128);
    let is_replaced = |name: &[u8]| {
        name == REQUEST_INFO_HEADER.as_bytes() || (trace_dest.is_some() && name == trace::DEST.as_bytes())
    };
    Headers::new(message.headers()).copy_without(&mut body, is_replaced);
    headers::push(&mut body, REQUEST_INFO_HEADER, requester);
    if let Some(trace_dest) = trace_dest {
        headers::push(&mut body, trace::DEST, trace_dest);
    }
    headers::finish(&mut body);
    let headers_len = body.len();
    body.extend_from_slice(message.payload());
    (headers_len, body)
}

/// Copies a leaf node's request whose header names another account than `account`, to which its connection is bound.
/// Services trust that name. Only the system account speaks for others.
pub(crate) fn with_own_account(
    broker: &Broker,
    account: &Account,
    request: &Routed<'_>,
) -> Option<(usize, Vec<u8>)> {
    if request.headers_len == 0 || request.reply.is_none() || *account.name == *broker.system_account() {
        return None;
    }
    let header = Headers::new(request.headers()).get(REQUEST_INFO_HEADER)?;
    let mut info: Map<String, Value> = serde_json::from_slice(header).ok()?;
    // Go reads keys in any case.
    let is_account = |key: &String| key.eq_ignore_ascii_case("acc");
    if info
        .iter()
        .all(|(key, value)| !is_account(key) || *value == *account.name)
    {
        return None;
    }
    info.retain(|key, _| !is_account(key));
    info.shift_insert(0, "acc".into(), (*account.name).into());
    let info = escape(&Value::Object(info).to_string());
    Some(with_request_info(request, info.as_bytes(), None))
}

/// Describes the requester: the account, and the client if the import shares it.
pub(super) fn requester_info(
    broker: &Broker,
    account: &Account,
    message: &Routed<'_>,
    service: &Service,
) -> ClientInfo {
    let is_system = *service.exporter.name == *broker.system_account();
    let mut requester = ClientInfo {
        acc: account.name.to_string(),
        ..ClientInfo::default()
    };
    if let Some(conn) = message.from {
        if service.import.share {
            requester = system::client_info(conn);
            if let Some(admission) = &conn.state.lock().admission {
                requester.name_tag.clone_from(&admission.name);
            }
        }
        requester.rtt = conn.round_trip_ns.load(Ordering::Relaxed);
    } else if let Via::Leaf(leaf) = message.via {
        requester.rtt = leaf.conn.round_trip_ns.load(Ordering::Relaxed);
    }
    if service.import.share || is_system {
        requester.server.clone_from(&broker.name);
        requester.cluster = broker.cluster_name();
    }
    requester
}
