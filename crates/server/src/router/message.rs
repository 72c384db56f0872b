//! A message in the router, borrowed from its source.

use std::sync::Arc;

use bytes::Bytes;
use natterjack_proto::headers;
use natterjack_proto::route::Queues;

use super::across::ImportPath;
use crate::conn::Conn;
use crate::leaf::link::Leaf;

/// How a message came to this server.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) enum Via<'a> {
    /// From a client or the server itself.
    #[default]
    Here,
    /// From another server of the cluster.
    Route {
        /// Cluster of the leaf node that it comes from.
        origin: Option<&'a [u8]>,
    },
    /// From a leaf node, or from the hub of this one.
    Leaf(&'a Arc<Leaf>),
    /// From another cluster.
    Gateway,
}

/// One message.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Routed<'a> {
    /// Subject the receiver sees.
    pub(crate) subject: &'a [u8],
    /// Reply subject.
    pub(crate) reply: Option<&'a [u8]>,
    /// Reply subject for other clusters, if the requester is in one.
    pub(crate) far_reply: Option<&'a [u8]>,
    /// Length of the headers at the start of `body`.
    pub(crate) headers_len: usize,
    /// Headers and payload.
    pub(crate) body: &'a [u8],
    /// The body again, when it can be shared.
    pub(crate) shared: Option<&'a Bytes>,
    /// The connection that published it.
    pub(crate) from: Option<&'a Arc<Conn>>,
    /// Queue groups to serve here, for a message from another server.
    pub(crate) groups: Option<Queues<'a>>,
    /// Its source, which decides where else it goes.
    pub(crate) via: Via<'a>,
    /// Set for a message that came from another account.
    pub(crate) crossed: Option<&'a ImportPath<'a>>,
    /// Whether a header of the request names its account. Requests of other servers may come without it.
    pub(crate) is_on_behalf: bool,
}

impl<'a> Routed<'a> {
    /// Whether it came from another server.
    pub(crate) const fn is_from_server(&self) -> bool {
        !matches!(self.via, Via::Here)
    }

    /// Whether it came by a route.
    pub(crate) const fn is_from_route(&self) -> bool {
        matches!(self.via, Via::Route { .. })
    }

    /// Whether it came by a route or a gateway.
    pub(crate) const fn is_from_peer(&self) -> bool {
        matches!(self.via, Via::Route { .. } | Via::Gateway)
    }

    /// Whether it came from a leaf node of the cluster `origin`, which does not get its own messages in the same account.
    pub(crate) fn is_of(&self, origin: Option<&[u8]>) -> bool {
        let from = match self.via {
            Via::Here | Via::Gateway => None,
            Via::Route { origin } => origin,
            Via::Leaf(leaf) => Some(leaf.remote_cluster.as_bytes()),
        };
        self.crossed.is_none() && origin.is_some_and(|origin| !origin.is_empty() && from == Some(origin))
    }

    /// Whether other servers of the cluster may get it. Not if it came by a route, since all servers are connected, nor
    /// from the hub, to which each of them is connected.
    pub(crate) fn is_for_routes(&self) -> bool {
        match self.via {
            Via::Here | Via::Gateway => true,
            Via::Route { .. } => false,
            Via::Leaf(leaf) => !leaf.is_spoke,
        }
    }

    /// Whether other clusters may get it. Each server sends them its own clients' messages.
    pub(crate) fn is_for_gateways(&self) -> bool {
        !matches!(self.via, Via::Gateway) && self.is_for_routes()
    }

    /// Header block, may be empty.
    pub(crate) fn headers(&self) -> &'a [u8] {
        &self.body[..self.headers_len]
    }

    /// Payload, may be empty.
    pub(crate) fn payload(&self) -> &'a [u8] {
        &self.body[self.headers_len..]
    }
}

/// Header block of the answer to a request on `subject` that nobody takes.
pub(crate) fn no_responders(subject: &[u8]) -> Vec<u8> {
    let mut block = Vec::new();
    headers::start_status(&mut block, "503", "");
    headers::push(&mut block, "Nats-Subject", subject);
    headers::finish(&mut block);
    block
}
