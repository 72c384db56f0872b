//! A message in the router, borrowed from its source.

use std::sync::Arc;

use bytes::Bytes;
use natterjack_proto::headers;
use natterjack_proto::route::Queues;

use super::imports::ImportPath;
use crate::conn::Conn;
use crate::link::leaf::link::Leaf;

/// How a message came to this server.
#[derive(Debug, Clone, Copy, Default)]
pub enum Via<'a> {
    /// From a client or the server itself.
    #[default]
    Local,
    /// From another server of the cluster.
    Route {
        /// The origin cluster, if the message entered through a leaf node.
        origin: Option<&'a [u8]>,
    },
    /// From a leaf node, or from this server's hub.
    Leaf(&'a Arc<Leaf>),
    /// From another cluster.
    Gateway,
}

/// Whether a message may act as a request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Role {
    /// A client's message, or the server's own request.
    #[default]
    Request,
    /// The server sends it to a destination that a user has set up, or only `allow_responses` permits it. It reaches no API.
    Output,
    /// The server sends it to a reply subject, which no permission has checked. It reaches no API and no imported
    /// service.
    Reply,
}

/// A message that is being routed.
#[derive(Debug, Clone, Copy, Default)]
pub struct Routed<'a> {
    /// Subject the receiver sees.
    pub subject: &'a [u8],
    pub reply: Option<&'a [u8]>,
    /// The reply subject with its gateway prefix, if the requester is in another cluster.
    pub gateway_reply: Option<&'a [u8]>,
    /// Length of the headers at the start of `body`.
    pub headers_len: usize,
    /// Headers and payload.
    pub body: &'a [u8],
    /// `body` as a reference-counted buffer, if it can be shared without copying.
    pub shared: Option<&'a Bytes>,
    /// The publisher's connection.
    pub from: Option<&'a Arc<Conn>>,
    /// Queue groups to serve here, for a message from another server.
    pub groups: Option<Queues<'a>>,
    /// How the message arrived, which determines where it may be forwarded.
    pub via: Via<'a>,
    /// Set for a message that came from another account.
    pub import_path: Option<&'a ImportPath<'a>>,
    /// Whether the request had a `Nats-Request-Info` header, which names its account. Requests from other servers may
    /// lack it.
    pub has_request_info: bool,
    pub role: Role,
}

impl<'a> Routed<'a> {
    /// Whether the message came from another server.
    #[inline]
    pub const fn is_from_server(&self) -> bool {
        !matches!(self.via, Via::Local)
    }

    #[inline]
    pub(crate) const fn is_from_route(&self) -> bool {
        matches!(self.via, Via::Route { .. })
    }

    #[inline]
    pub const fn is_from_route_or_gateway(&self) -> bool {
        matches!(self.via, Via::Route { .. } | Via::Gateway)
    }

    /// Whether the message came from a leaf node of the cluster `origin`, to which it must not return within the same
    /// account.
    pub(crate) fn is_from_leaf_cluster(&self, origin: Option<&[u8]>) -> bool {
        let from = match self.via {
            Via::Local | Via::Gateway => None,
            Via::Route { origin } => origin,
            Via::Leaf(leaf) => Some(leaf.remote_cluster.as_bytes()),
        };
        self.import_path.is_none() && origin.is_some_and(|origin| !origin.is_empty() && from == Some(origin))
    }

    /// Whether the message may be forwarded to routes. Not if it came from a route, since the cluster is a full mesh,
    /// nor from the hub, to which every server is connected.
    pub(crate) fn is_for_routes(&self) -> bool {
        match self.via {
            Via::Local | Via::Gateway => true,
            Via::Route { .. } => false,
            Via::Leaf(leaf) => !leaf.is_spoke,
        }
    }

    /// Whether the message may be forwarded to gateways. Each server forwards only the messages that entered the
    /// cluster through it.
    pub(crate) fn is_for_gateways(&self) -> bool {
        !matches!(self.via, Via::Gateway) && self.is_for_routes()
    }

    /// Header block, may be empty.
    #[inline]
    pub fn headers(&self) -> &'a [u8] {
        &self.body[..self.headers_len]
    }

    /// Payload, may be empty.
    #[inline]
    pub fn payload(&self) -> &'a [u8] {
        &self.body[self.headers_len..]
    }
}

/// The header block of the 503 no-responders status for a request on `subject`.
pub fn no_responders(subject: &[u8]) -> Vec<u8> {
    let mut block = Vec::new();
    headers::start_status(&mut block, "503", "");
    headers::push(&mut block, "Nats-Subject", subject);
    headers::finish(&mut block);
    block
}
