//! The `Nats-Request-Info` header, which identifies the requester to a service in another account.

use std::sync::atomic::Ordering;

use natterjack_jsapi::advisory::ClientInfo;
use natterjack_jsapi::json;
use natterjack_proto::headers::{self, Headers};

use super::across::ASKER;
use super::message::{Routed, Via};
use super::trace;
use crate::account::Account;
use crate::account::imports::Service;
use crate::conn::Conn;
use crate::monitor::{embed, escape};
use crate::server::Server;
use crate::system;

/// Encodes `requester` as JSON. If it describes the connection `from`, adds the fields of its JWT. If it names this
/// server, `alts` lists the other clusters, nearest first.
pub(super) fn request_info(server: &Server, asker: &ClientInfo, from: Option<&Conn>) -> Vec<u8> {
    let gateways = server.gateways.get().filter(|_| asker.server == server.name);
    let mut others = gateways.map_or_else(Vec::new, |gateways| gateways.outbound());
    let shared = from.filter(|conn| conn.id == asker.id && conn.facts.lock().admission.is_some());
    let mut info = match shared {
        Some(conn) => system::with_token(asker, conn),
        None if others.is_empty() => return json::to_vec(asker),
        None => embed(asker),
    };
    others.sort_by_cached_key(|gateway| gateway.conn.round_trip_ns.load(Ordering::Relaxed));
    if let Some(fields) = info.as_object_mut().filter(|_| !others.is_empty()) {
        let at = fields
            .keys()
            .position(|name| name == "cluster")
            .map_or(fields.len(), |at| at + 1);
        fields.shift_insert(
            at,
            "alts".into(),
            others.iter().map(|gateway| &*gateway.cluster).collect(),
        );
    }
    escape(&info.to_string()).into_bytes()
}

/// Copies the message with `Nats-Request-Info` set, and the trace destination if given. Returns the header length, and
/// headers plus payload.
pub(super) fn with_asker(message: &Routed<'_>, asker: &[u8], traces: Option<&[u8]>) -> (usize, Vec<u8>) {
    let mut body = Vec::with_capacity(message.body.len() + 128);
    let is_replaced =
        |name: &[u8]| name == ASKER.as_bytes() || (traces.is_some() && name == trace::DEST.as_bytes());
    Headers::new(message.headers()).copy_without(&mut body, is_replaced);
    headers::push(&mut body, ASKER, asker);
    if let Some(traces) = traces {
        headers::push(&mut body, trace::DEST, traces);
    }
    headers::finish(&mut body);
    let headers_len = body.len();
    body.extend_from_slice(message.payload());
    (headers_len, body)
}

/// Describes the requester: the account, and the client if the import shares it.
pub(super) fn asker(
    server: &Server,
    account: &Account,
    message: &Routed<'_>,
    service: &Service,
) -> ClientInfo {
    let is_system = *service.exporter.name == *server.system_account();
    let mut asker = ClientInfo {
        acc: account.name.to_string(),
        ..ClientInfo::default()
    };
    if let Some(conn) = message.from {
        if service.import.share {
            asker = system::client_info(conn);
            if let Some(admission) = &conn.facts.lock().admission {
                asker.name_tag.clone_from(&admission.name);
            }
        }
        asker.rtt = conn.round_trip_ns.load(Ordering::Relaxed);
    } else if let Via::Leaf(leaf) = message.via {
        asker.rtt = leaf.conn.round_trip_ns.load(Ordering::Relaxed);
    }
    if service.import.share || is_system {
        asker.server.clone_from(&server.name);
        asker.cluster = server.cluster_name();
    }
    asker
}
