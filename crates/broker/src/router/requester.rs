//! Tells the server that answers a JetStream API request which connection has sent it, for its audit event and its log.
//!
//! The description travels in a header, only over routes and gateways. The receiving server removes it before routing,
//! so no subscriber sees it, and one that a client or leaf node has set is discarded.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_jsapi::advisory::ClientInfo;
use natterjack_jsapi::json;
use natterjack_proto::headers::Headers;

use super::NextHop;
use super::caller::TaggedRequest;
use super::dispatcher::Dispatcher;
use super::message::{Routed, Via};
use crate::broker::Broker;
use crate::conn::Conn;
use crate::link::api_interest::is_meta_request;
use crate::system;

/// Holds a [`ClientInfo`] as JSON, or nothing for a server's own request.
const HEADER: &str = "Natterjack-Requester";

/// Who has sent an API request.
#[derive(Debug, Clone)]
pub enum Requester {
    /// A server, for itself.
    Server,
    /// A client or leaf node of this server.
    Local(Arc<Conn>),
    /// A client or leaf node of another server, as that server describes it.
    Remote(Arc<[u8]>),
    /// The request came through a server that does not say.
    Unknown,
}

impl Requester {
    /// Describes the connection, if there is one and it is known.
    pub fn client(&self, broker: &Broker) -> Option<ClientInfo> {
        match self {
            Self::Local(conn) => Some(ClientInfo {
                server: broker.name.clone(),
                rtt: conn.round_trip_ns.load(Ordering::Relaxed),
                ..system::client_info(conn)
            }),
            Self::Remote(described) => json::from_whole(described, "").ok(),
            Self::Server | Self::Unknown => None,
        }
    }

    /// Memory use, bytes.
    pub fn size(&self) -> usize {
        match self {
            Self::Remote(described) => described.len(),
            Self::Server | Self::Local(_) | Self::Unknown => 0,
        }
    }

    fn header_value(&self, broker: &Broker) -> Option<Vec<u8>> {
        match self {
            Self::Server => Some(Vec::new()),
            Self::Local(_) => self.client(broker).as_ref().map(json::to_vec),
            Self::Remote(described) => Some(described.to_vec()),
            Self::Unknown => None,
        }
    }
}

impl Routed<'_> {
    /// The value of the header, if this message on `to` is an API request.
    #[inline]
    pub(super) fn requester_header(&self, to: &[u8]) -> Option<&[u8]> {
        (self.headers_len > 0 && is_meta_request(to)).then(|| Headers::new(self.headers()).get(HEADER))?
    }
}

impl Dispatcher {
    /// Who has sent `request`, which is being routed.
    pub fn requester_of(&self, request: &Routed<'_>) -> Requester {
        match (request.via, request.from) {
            (Via::Route { .. } | Via::Gateway, _) => self.remote_requester.clone(),
            (Via::Leaf(leaf), _) => Requester::Local(Arc::clone(&leaf.conn)),
            (Via::Local, Some(conn)) => Requester::Local(Arc::clone(conn)),
            (Via::Local, None) => Requester::Server,
        }
    }

    /// Routes `request` without its header, whose value is `described`.
    pub(super) fn route_described(
        &mut self,
        to: &[u8],
        group: Option<&[u8]>,
        request: &Routed<'_>,
        described: &[u8],
    ) -> bool {
        let requester = match described {
            [] => Requester::Server,
            _ => Requester::Remote(described.into()),
        };
        let outer = std::mem::replace(&mut self.remote_requester, requester);
        let plain = TaggedRequest::new(request, &[], |name| name == HEADER.as_bytes());
        let delivered = self.route_to(to, group, &plain.apply(request));
        self.remote_requester = outer;
        delivered
    }

    /// Adds the header to an API request for `next_hop`, if that server reads it. Message gets have no audit event.
    #[inline(never)]
    pub(super) fn describe_requester(
        &self,
        to: &[u8],
        next_hop: &NextHop,
        request: &Routed<'_>,
    ) -> Option<TaggedRequest> {
        if !next_hop.conn().reads_requester.load(Ordering::Relaxed)
            || to.starts_with(b"$JS.API.STREAM.MSG.GET.")
        {
            return None;
        }
        let value = self.requester_of(request).header_value(&self.broker)?;
        Some(TaggedRequest::new(request, &[(HEADER, Some(value))], |_| false))
    }
}
