//! Request-reply across gateways. A request's reply subject gets a prefix that identifies the requester's cluster and
//! server, and the response is routed back by that prefix.

use bytes::Bytes;
use natterjack_net::clock;
use natterjack_proto::headers::{self, Headers};
use natterjack_proto::route::Forwarded;
use natterjack_subject::routable::is_argument;
use natterjack_subject::sublist::MatchSet;

use super::NextHop;
use super::dispatcher::Dispatcher;
use super::message::{Routed, Via};
use super::sub::{SubRef, Target};
use super::trace::Link;
use crate::link::api_interest::is_meta_request;
use crate::link::gateway::link::Gateway;
use crate::link::gateway::replies::{GatewayReply, PREFIX};
use crate::link::to_routed;

/// Header that names the leaf node's cluster in a request that places a stream. Unlike a route, a gateway does not tell
/// the next server where a message came from.
const LEAF_CLUSTER_HEADER: &str = "Natterjack-Leaf-Cluster";
/// The requests that place a stream.
const PLACING_REQUESTS: [&[u8]; 2] = [b"$JS.API.STREAM.CREATE.", b"$JS.API.STREAM.UPDATE."];

/// Prefix of ack subjects, which are routed by interest.
const ACK: &[u8] = b"$JS.ACK.";

impl Dispatcher {
    /// Routes a message from another server.
    pub(crate) fn route_forwarded(
        &mut self,
        link: Link<'_>,
        message: &Forwarded<'_>,
        shared: Option<&Bytes>,
        via: Via<'_>,
    ) {
        let mut routed = to_routed(message, shared, via);
        if routed.is_from_route() {
            self.from_routes.add(message.body.len());
        }
        self.record_gateway_reply(&mut routed);
        self.route_inbound(link, message.subject, message.subject, &routed);
    }

    /// Strips the gateway prefix from the reply subject of `message`, and records it for the response.
    pub(crate) fn record_gateway_reply(&self, message: &mut Routed<'_>) {
        if let Some(gateway_reply) = message.reply
            && let Some(origin) = GatewayReply::parse(gateway_reply)
        {
            self.account
                .gateway_replies
                .insert(origin.reply, gateway_reply, clock::mono());
            (message.reply, message.gateway_reply) = (Some(origin.reply), Some(gateway_reply));
        }
    }

    /// Routes the response `message` to a requester behind a gateway, if `to` is such a reply subject. Returns `None`
    /// if the message must be routed normally, and otherwise whether it was delivered.
    pub(super) fn route_gateway_reply(
        &mut self,
        to: &[u8],
        matched: &MatchSet<SubRef>,
        message: &Routed<'_>,
    ) -> Option<bool> {
        let is_gateway_reply = to.starts_with(PREFIX);
        let recorded;
        let gateway_reply = if is_gateway_reply {
            to
        } else if message.is_from_route_or_gateway() {
            return None;
        } else {
            recorded = self.account.gateway_replies.get(to, clock::mono)?;
            &*recorded
        };
        let origin = GatewayReply::parse(gateway_reply)?;
        if let Some(gateways) = self.broker.gateways.get().cloned() {
            if *origin.cluster == *gateways.hash {
                let is_local = *origin.server == *gateways.server_hash;
                return Some(self.deliver_gateway_reply(to, gateway_reply, origin, is_local, message));
            }
            if let Some(gateway) = gateways.outbound_by_hash(origin.cluster) {
                if !is_gateway_reply {
                    // Subscribers outside the requester's cluster receive the response on the unprefixed subject.
                    let is_outside_origin = |sub: &&SubRef| match &sub.0.target {
                        Target::Gateway(remote) => remote.gateway.cluster != gateway.cluster,
                        _ => true,
                    };
                    self.deliver(
                        to,
                        matched.plain.iter().filter(is_outside_origin),
                        std::iter::empty(),
                        message,
                    );
                }
                self.forward(
                    gateway_reply,
                    &NextHop::Gateway(gateway),
                    b"",
                    &message.with_subject(to, gateway_reply),
                );
                return Some(true);
            }
        }
        // A hub may reach that cluster.
        let has_interest = !is_gateway_reply && self.account.sublist.read().has_interest(gateway_reply);
        has_interest.then(|| self.route_once_to(gateway_reply, &message.with_subject(to, gateway_reply)))
    }

    /// Delivers a response to a requester in this cluster.
    fn deliver_gateway_reply(
        &mut self,
        to: &[u8],
        gateway_reply: &[u8],
        origin: GatewayReply<'_>,
        is_local: bool,
        message: &Routed<'_>,
    ) -> bool {
        let route_interest = self.account.interest.get();
        let route_interest = route_interest.filter(|_| !is_local && !message.is_from_route());
        if let Some(route) = route_interest.and_then(|interest| interest.route_to(origin.server)) {
            self.forward(
                gateway_reply,
                &NextHop::Route(route),
                b"",
                &message.with_subject(to, gateway_reply),
            );
            return true;
        }
        // The requester is a client of this server, or has moved to another one.
        let response = Routed {
            groups: None,
            // A routed gateway reply reaches only this server, so it must be forwarded to the rest of the cluster.
            via: if message.is_from_route() {
                Via::Gateway
            } else {
                message.via
            },
            ..message.with_subject(to, origin.reply)
        };
        self.route_once_to(origin.reply, &response)
    }

    /// The sender's cluster, if `message` comes from another known cluster.
    pub fn cluster_of(&self, message: &Routed<'_>) -> Option<String> {
        let leaf_cluster = || Headers::new(message.headers()).get(LEAF_CLUSTER_HEADER);
        match (message.gateway_reply, message.via) {
            (Some(_), _) if let Some(name) = leaf_cluster() => {
                Some(String::from_utf8_lossy(name).into_owned())
            }
            (Some(reply), _) => self
                .broker
                .gateways
                .get()?
                .cluster_name_by_hash(GatewayReply::parse(reply)?.cluster),
            (None, Via::Leaf(leaf)) => Some(leaf.remote_cluster.clone()),
            (None, Via::Route { origin }) => origin.map(|name| String::from_utf8_lossy(name).into_owned()),
            (None, Via::Local | Via::Gateway) => None,
        }
    }

    /// Whether a request on `to` is for the meta group, and `gateway` leads to a cluster with a different meta group.
    /// Requests that carry `Nats-Request-Info` are meant for that cluster.
    pub(super) fn stays_in_cluster(&self, gateway: &Gateway, to: &[u8], message: &Routed<'_>) -> bool {
        let is_local = !message.has_request_info && is_meta_request(to);
        let jetstream = is_local.then(|| self.broker.jetstream()).flatten();
        jetstream.is_some_and(|jetstream| !jetstream.shares_meta_group(&gateway.cluster))
    }

    /// The reply subject with this server's gateway prefix, if a request to another cluster needs it.
    pub(super) fn gateway_reply_subject(&self, message: &Routed<'_>) -> Option<Vec<u8>> {
        let reply = message.reply.filter(|reply| !reply.is_empty())?;
        let interest = self.account.gateways.get()?;
        let is_routable =
            reply.starts_with(ACK) || reply.starts_with(PREFIX) || message.gateway_reply.is_some();
        // Streams are created in the requester's cluster, so JetStream API requests always get the prefix.
        let needs_prefix = is_meta_request(message.subject) || interest.is_recent(&self.account, reply);
        if is_routable || !needs_prefix {
            return None;
        }
        let gateways = self.broker.gateways.get()?;
        Some([&gateways.reply_prefix, reply].concat())
    }

    /// Queues `message` for another cluster.
    pub(super) fn forward_to_gateway(
        &self,
        gateway: &Gateway,
        to: &[u8],
        queues: &[u8],
        message: &Routed<'_>,
    ) -> (natterjack_net::socket::write::Queued, bool) {
        let account = &self.account;
        if let Some(interest) = account.gateways.get() {
            interest.sent.add_one(message.body.len());
        }
        match self.gateway_reply_subject(message) {
            None => gateway.forward(&account.name, to, queues, message),
            Some(reply) => {
                let mut prefixed = Routed {
                    reply: Some(&reply),
                    ..*message
                };
                let body = self.with_leaf_cluster(message);
                if let Some(body) = &body {
                    prefixed.headers_len = body.len() - message.payload().len();
                    (prefixed.body, prefixed.shared) = (body, None);
                }
                gateway.forward(&account.name, to, queues, &prefixed)
            }
        }
    }

    /// The headers and payload of a leaf node's request that places a stream, with [`LEAF_CLUSTER_HEADER`].
    fn with_leaf_cluster(&self, message: &Routed<'_>) -> Option<Vec<u8>> {
        let is_placing = PLACING_REQUESTS
            .iter()
            .any(|prefix| message.subject.starts_with(prefix));
        let cluster = is_placing
            .then(|| self.cluster_of(message))?
            .filter(|name| is_argument(name.as_bytes()))?;
        let mut body = Vec::new();
        Headers::new(message.headers())
            .copy_without(&mut body, |name| name == LEAF_CLUSTER_HEADER.as_bytes());
        headers::push(&mut body, LEAF_CLUSTER_HEADER, cluster.as_bytes());
        headers::finish(&mut body);
        body.extend_from_slice(message.payload());
        Some(body)
    }
}

impl<'a> Routed<'a> {
    /// The message with the subject `new` instead of `old`; a consumer's delivery keeps its own.
    pub(crate) fn with_subject(&self, old: &[u8], new: &'a [u8]) -> Self {
        let subject = if *self.subject == *old { new } else { self.subject };
        Self { subject, ..*self }
    }
}
