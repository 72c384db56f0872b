//! Request-reply across gateways. A request's reply subject gets a prefix that identifies the requester's cluster and
//! server, and the response is routed back by that prefix.

use bytes::Bytes;
use natterjack_proto::route::Forwarded;
use natterjack_subject::sublist::MatchSet;

use super::Peer;
use super::lane::Lane;
use super::message::{Routed, Via};
use super::sub::{SubRef, Target};
use super::trace::Link;
use crate::clock;
use crate::gateway::interest::asks_cluster;
use crate::gateway::link::Gateway;
use crate::gateway::replies::{Origin, PREFIX};
use crate::server_link::routed;

/// Prefix of ack subjects, which are routed by interest.
const ACK: &[u8] = b"$JS.ACK.";

impl Lane {
    /// Routes a message from another server.
    pub(crate) fn take(
        &mut self,
        link: Link<'_>,
        message: &Forwarded<'_>,
        shared: Option<&Bytes>,
        via: Via<'_>,
    ) {
        let mut routed = routed(message, shared, via);
        if routed.is_from_route() {
            self.from_routes.add(message.body.len());
        }
        self.note_asker(&mut routed);
        self.route_inbound(link, message.subject, message.subject, &routed);
    }

    /// Strips the gateway prefix from the reply subject of `message`, and records it for the response.
    pub(crate) fn note_asker(&self, message: &mut Routed<'_>) {
        if let Some(far) = message.reply
            && let Some(origin) = Origin::parse(far)
        {
            self.account.askers.remember(origin.reply, far, clock::mono());
            (message.reply, message.far_reply) = (Some(origin.reply), Some(far));
        }
    }

    /// Routes the response `message` to a requester behind a gateway, if `to` is such a reply subject. Returns `None`
    /// if the message must be routed normally, and otherwise whether it was delivered.
    pub(super) fn answer_far(
        &mut self,
        to: &[u8],
        found: &MatchSet<SubRef>,
        message: &Routed<'_>,
    ) -> Option<bool> {
        let is_far = to.starts_with(PREFIX);
        let known;
        let far = if is_far {
            to
        } else if message.is_from_peer() {
            return None;
        } else {
            known = self.account.askers.far(to, clock::mono)?;
            &*known
        };
        let origin = Origin::parse(far)?;
        if let Some(gateways) = self.server.gateways.get().cloned() {
            if *origin.cluster == *gateways.hash {
                let is_here = *origin.server == *gateways.server_hash;
                return Some(self.answer_here(to, far, origin, is_here, message));
            }
            if let Some(gateway) = gateways.to_cluster(origin.cluster) {
                if !is_far {
                    // Subscribers outside the requester's cluster receive the response on the unprefixed subject.
                    let is_elsewhere = |sub: &&SubRef| match &sub.0.target {
                        Target::Gateway(remote) => remote.gateway.cluster != gateway.cluster,
                        _ => true,
                    };
                    self.deliver(
                        to,
                        found.plain.iter().filter(is_elsewhere),
                        std::iter::empty(),
                        message,
                    );
                }
                self.pass_on(far, &Peer::Gateway(gateway), b"", &message.renamed(to, far));
                return Some(true);
            }
        }
        // A hub may reach that cluster.
        let is_heard = !is_far && self.account.sublist.read().has_interest(far);
        is_heard.then(|| self.route_once_to(far, &message.renamed(to, far)))
    }

    /// Delivers a response to a requester in this cluster.
    fn answer_here(
        &mut self,
        to: &[u8],
        far: &[u8],
        origin: Origin<'_>,
        is_here: bool,
        message: &Routed<'_>,
    ) -> bool {
        let others = self.account.interest.get();
        let others = others.filter(|_| !is_here && !message.is_from_route());
        if let Some(route) = others.and_then(|interest| interest.route_to(origin.server)) {
            self.pass_on(far, &Peer::Route(route), b"", &message.renamed(to, far));
            return true;
        }
        // The requester is a client of this server, or has moved to another one.
        let answer = Routed {
            groups: None,
            // A routed gateway reply reaches only this server, so it must be forwarded to the rest of the cluster.
            via: if message.is_from_route() {
                Via::Gateway
            } else {
                message.via
            },
            ..message.renamed(to, origin.reply)
        };
        self.route_once_to(origin.reply, &answer)
    }

    /// The sender's cluster, if `message` comes from another known cluster.
    pub(crate) fn cluster_of(&self, message: &Routed<'_>) -> Option<String> {
        match (message.far_reply, message.via) {
            (Some(reply), _) => self.server.gateways.get()?.called(Origin::parse(reply)?.cluster),
            (None, Via::Leaf(leaf)) => Some(leaf.remote_cluster.clone()),
            (None, Via::Route { origin }) => origin.map(|name| String::from_utf8_lossy(name).into_owned()),
            (None, Via::Here | Via::Gateway) => None,
        }
    }

    /// Whether a request on `to` is for the meta group, and `gateway` leads to a cluster with a different meta group.
    /// Requests that carry `Nats-Request-Info` are meant for that cluster.
    pub(super) fn is_kept_here(&self, gateway: &Gateway, to: &[u8], message: &Routed<'_>) -> bool {
        let is_here = !message.is_on_behalf && asks_cluster(to);
        let jetstream = is_here.then(|| self.server.jetstream()).flatten();
        jetstream.is_some_and(|jetstream| {
            let group = jetstream.group();
            !group.is_some_and(|group| group.includes(&gateway.cluster))
        })
    }

    /// The reply subject with this server's gateway prefix, if a request to another cluster needs it.
    pub(super) fn far_reply(&self, message: &Routed<'_>) -> Option<Vec<u8>> {
        let reply = message.reply.filter(|reply| !reply.is_empty())?;
        let interest = self.account.gateways.get()?;
        let is_known = reply.starts_with(ACK) || reply.starts_with(PREFIX) || message.far_reply.is_some();
        // Streams are created in the requester's cluster, so JetStream API requests always get the prefix.
        let is_named = asks_cluster(message.subject) || interest.is_young(&self.account, reply);
        if is_known || !is_named {
            return None;
        }
        let gateways = self.server.gateways.get()?;
        Some([&gateways.reply_prefix, reply].concat())
    }

    /// Queues `message` for another cluster.
    pub(super) fn pass_to_cluster(
        &self,
        gateway: &Gateway,
        to: &[u8],
        queues: &[u8],
        message: &Routed<'_>,
    ) -> (crate::conn::write::Queued, bool) {
        let account = &self.account;
        if let Some(interest) = account.gateways.get() {
            interest.sent.add_one(message.body.len());
        }
        match self.far_reply(message) {
            None => gateway.pass_on(&account.name, to, queues, message),
            Some(reply) => {
                let reply = Some(&*reply);
                gateway.pass_on(&account.name, to, queues, &Routed { reply, ..*message })
            }
        }
    }
}

impl<'a> Routed<'a> {
    /// The message with the subject `new` instead of `old`; a consumer's delivery keeps its own.
    pub(crate) fn renamed(&self, old: &[u8], new: &'a [u8]) -> Self {
        let subject = if *self.subject == *old { new } else { self.subject };
        Self { subject, ..*self }
    }
}
