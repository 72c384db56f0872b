//! Routes a message to all its subscribers, in the publisher's task and without waiting.

mod caller;
pub mod deferred;
pub mod dispatcher;
mod gateways;
pub(crate) mod imports;
pub(crate) mod latency;
pub(crate) mod lines;
pub mod message;
pub mod no_responders;
mod private_inbox;
mod queue_groups;
mod redirect;
pub mod relay;
pub(crate) mod request_info;
pub mod requester;
pub mod sender;
pub mod sub;
pub mod trace;

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_auth::access::Action;
use natterjack_jsapi::extensions::publish_limits::creates_consumers;
use natterjack_net::socket::write::{LINE_END, Parts, Queued};
use natterjack_proto::encode;
use natterjack_subject::effort;
use natterjack_subject::routable::is_argument;
use natterjack_subject::sublist::{MatchSet, QueueMatch};

use crate::conn::{CloseReason, Conn};
use crate::link::api_interest::{API, API_IS_WATCHED, is_meta_request};
use crate::link::gateway::link::Gateway;
use crate::link::leaf::link::Leaf;
use crate::link::route::link::Route;
use crate::mqtt::subscriber::Subscriber;
use caller::{JETSTREAM, TaggedRequest};
use dispatcher::Dispatcher;
use imports::ImportedMessage;
use imports::leaf_copy::ImportedCopy;
use lines::Refusal;
use message::Routed;
use sub::{Sub, SubRef, Target};
use trace::Undelivered;

/// Prefix of clients' inboxes.
const INBOX: &[u8] = b"_INBOX.";
/// Prefix of the subjects on which consumers acknowledge deliveries.
const ACK_PREFIX: &[u8] = b"$JS.ACK.";
/// Most matching queue groups that are each searched for in the list that another server has sent.
const SEARCHED_QUEUES_MAX: usize = 16;

/// Encoded forms of a message, with and without headers, made on demand.
#[derive(Debug, Default)]
pub(crate) struct Encoded {
    head: Vec<u8>,
    tail: Vec<u8>,
    with_headers: Option<bool>,
    /// Whether the subject and the reply each stay one argument in `head` and `tail`.
    is_well_formed: bool,
    /// Other servers that get the message.
    remote_receivers: Vec<RemoteReceiver>,
    /// The message under its subject in an importing account.
    imported_message: Option<Box<ImportedMessage>>,
    /// Leaf nodes that get it through a stream import.
    imported: Vec<ImportedCopy>,
}

/// A directly connected server to which a message is forwarded.
#[derive(Debug, Clone)]
pub(crate) enum NextHop {
    /// A server of the same cluster.
    Route(Arc<Route>),
    /// A leaf node, or this server's hub.
    Leaf(Arc<Leaf>),
    /// A server of another cluster.
    Gateway(Arc<Gateway>),
}

impl NextHop {
    fn conn(&self) -> &Arc<Conn> {
        match self {
            Self::Route(route) => &route.conn,
            Self::Leaf(leaf) => &leaf.conn,
            Self::Gateway(gateway) => &gateway.conn,
        }
    }
}

/// Another server that gets a message, once for all matching subscriptions.
#[derive(Debug)]
pub(super) struct RemoteReceiver {
    next_hop: NextHop,
    /// Queue groups that this server must serve, each followed by a space.
    queues: Vec<u8>,
}

impl Encoded {
    /// Adds the server at `conn` to the receivers, for one member of `queue` if given.
    fn add_remote_receiver(
        &mut self,
        conn: &Arc<Conn>,
        next_hop: impl FnOnce() -> NextHop,
        queue: Option<&[u8]>,
    ) {
        let existing = self
            .remote_receivers
            .iter()
            .position(|receiver| Arc::ptr_eq(receiver.next_hop.conn(), conn));
        let at = existing.unwrap_or_else(|| {
            self.remote_receivers.push(RemoteReceiver {
                next_hop: next_hop(),
                queues: Vec::new(),
            });
            self.remote_receivers.len() - 1
        });
        if let Some(queue) = queue {
            self.remote_receivers[at].queues.extend_from_slice(queue);
            self.remote_receivers[at].queues.push(b' ');
        }
    }

    fn encode(&mut self, message: &Routed<'_>, with_headers: bool) {
        if self.with_headers == Some(with_headers) {
            return;
        }
        self.with_headers = Some(with_headers);
        self.is_well_formed = is_argument(message.subject)
            && message
                .reply
                .is_none_or(|reply| reply.is_empty() || is_argument(reply));
        self.head.clear();
        self.tail.clear();
        encode::msg_head(&mut self.head, message.subject, with_headers);
        let (headers, total) = if with_headers {
            (Some(message.headers_len), message.body.len())
        } else {
            (None, message.payload().len())
        };
        encode::msg_tail(&mut self.tail, message.reply, headers, total);
    }
}

impl Dispatcher {
    /// Routes `message` on its own subject. Returns whether there was a subscriber.
    #[inline]
    pub fn route(&mut self, message: &Routed<'_>) -> bool {
        if message.subject.starts_with(INBOX) {
            return self.route_once(message);
        }
        self.route_to(message.subject, None, message)
    }

    /// Routes `message` on a subject that is used once, such as an inbox, without caching its subscribers.
    #[inline]
    pub fn route_once(&mut self, message: &Routed<'_>) -> bool {
        self.route_once_to(message.subject, message)
    }

    /// Like [`Self::route_once`], for the subscribers of `to`.
    pub(crate) fn route_once_to(&mut self, to: &[u8], message: &Routed<'_>) -> bool {
        let mut matched = std::mem::take(&mut self.match_buffer);
        self.account.sublist.read().match_into(to, &mut matched);
        let delivered = self.deliver_to_matches(to, &matched, None, message);
        matched.clear();
        self.match_buffer = matched;
        delivered
    }

    /// Routes `message` to subscribers of `to`; with `group` only to one member of that queue group.
    #[inline]
    pub fn route_to(&mut self, to: &[u8], group: Option<&[u8]>, message: &Routed<'_>) -> bool {
        if to.starts_with(JETSTREAM) && message.concerns_sender(to) {
            return self.route_request(to, group, message);
        }
        self.route_unchanged(to, group, message)
    }

    #[inline]
    fn route_unchanged(&mut self, to: &[u8], group: Option<&[u8]>, message: &Routed<'_>) -> bool {
        // Consumer deliveries, traced messages and messages that may not be forwarded to routes are never deferred.
        if self.account.deferrals.is_enabled()
            && message.is_for_routes()
            && group.is_none()
            && self.trace.is_none()
            && *message.subject == *to
        {
            return self.route_or_defer(message);
        }
        let matched = self.matches(to);
        self.deliver_to_matches(to, &matched, group, message)
    }

    fn deliver_to_matches(
        &mut self,
        to: &[u8],
        matched: &MatchSet<SubRef>,
        group: Option<&[u8]>,
        message: &Routed<'_>,
    ) -> bool {
        if let Some(delivered) = self.route_gateway_reply(to, matched, message) {
            return delivered;
        }
        if matched.is_empty() {
            return false;
        }
        let plain = if group.is_none() { &matched.plain[..] } else { &[] };
        let many_groups = message
            .groups
            .filter(|_| matched.queues.len() > SEARCHED_QUEUES_MAX);
        let served: Option<HashSet<&[u8]>> = many_groups.map(|groups| groups.iter().collect());
        let queues = matched.queues.iter().filter(|queue| {
            let is_served = match &served {
                Some(served) => served.contains(&*queue.name) || message.enters_relay(&queue.name),
                None => message.is_for_queue(&queue.name),
            };
            is_served && group.is_none_or(|group| *group == *queue.name)
        });
        self.deliver(to, plain.iter(), queues, message)
    }

    /// Delivers `message` to each of `plain` and to one member of each of `queues`. Other servers get it once.
    #[inline]
    fn deliver<'s>(
        &mut self,
        to: &[u8],
        plain: impl Iterator<Item = &'s SubRef> + Clone,
        queues: impl Iterator<Item = &'s QueueMatch<SubRef>>,
        message: &Routed<'_>,
    ) -> bool {
        self.deliver_copies(to, plain, queues, |_| message)
    }

    /// Like [`Self::deliver`], with the message that `copy_for` returns. Its argument is whether the receiver may be a
    /// stream of this account: a service, a route or a gateway.
    #[inline]
    fn deliver_copies<'s, 'm>(
        &mut self,
        to: &[u8],
        plain: impl Iterator<Item = &'s SubRef> + Clone,
        queues: impl Iterator<Item = &'s QueueMatch<SubRef>>,
        copy_for: impl Fn(bool) -> &'m Routed<'m>,
    ) -> bool {
        let mut encoded = Encoded {
            head: std::mem::take(&mut self.head),
            tail: std::mem::take(&mut self.tail),
            remote_receivers: std::mem::take(&mut self.remote_receivers),
            ..Encoded::default()
        };
        let mut delivered = false;
        for sub in plain.clone() {
            delivered |= self.deliver_to_sub(&sub.0, copy_for(sub.0.may_lead_to_stream()), to, &mut encoded);
        }
        for queue in queues {
            delivered |= if relay::is_relay(queue) {
                self.deliver_to_relay(queue, plain.clone(), &copy_for, to, &mut encoded)
            } else {
                self.deliver_to_queue(queue, copy_for(false), to, &mut encoded)
            };
        }
        if !encoded.remote_receivers.is_empty() {
            if self.trace.is_some() {
                // nats-server numbers the hops to gateways last.
                encoded
                    .remote_receivers
                    .sort_by_key(|receiver| matches!(receiver.next_hop, NextHop::Gateway(_)));
            }
            for receiver in encoded.remote_receivers.drain(..) {
                let message = copy_for(!matches!(receiver.next_hop, NextHop::Leaf(_)));
                self.forward(to, &receiver.next_hop, &receiver.queues, message);
            }
        }
        for copy in &mut encoded.imported {
            copy.send(self, to, copy_for(false));
        }
        self.remote_receivers = encoded.remote_receivers;
        self.head = encoded.head;
        self.tail = encoded.tail;
        delivered
    }

    /// Sends `message` to another server, for subscribers of `to` and one member of each of `queues`.
    fn forward(&mut self, to: &[u8], next_hop: &NextHop, queues: &[u8], message: &Routed<'_>) {
        // The other side does not know the subjects that this one keeps from it.
        if let NextHop::Leaf(leaf) = next_hop
            && creates_consumers(to)
            && let Some(limited) = TaggedRequest::with_limits(to, message, &leaf.rules.enforced().subscribe)
        {
            return self.forward_unchanged(to, next_hop, queues, &limited.apply(message));
        }
        if is_meta_request(to)
            && let Some(described) = self.describe_requester(to, next_hop, message)
        {
            return self.forward_unchanged(to, next_hop, queues, &described.apply(message));
        }
        self.forward_unchanged(to, next_hop, queues, message);
    }

    fn forward_unchanged(&mut self, to: &[u8], next_hop: &NextHop, queues: &[u8], message: &Routed<'_>) {
        if self.trace.is_some() {
            return self.forward_traced(to, next_hop, queues, message);
        }
        let conn = next_hop.conn();
        let (queued, stall) = match next_hop {
            NextHop::Route(route) => {
                self.to_routes.add(message.body.len());
                route.forward(&self.account.name, to, queues, message)
            }
            NextHop::Leaf(leaf) => leaf.forward(to, queues, message),
            NextHop::Gateway(gateway) => self.forward_to_gateway(gateway, to, queues, message),
        };
        if stall {
            self.set_stalled(conn);
        }
        match queued {
            Queued::Claimed => self.schedule_flush(conn),
            Queued::AlreadyClaimed | Queued::Closed => {}
            Queued::TooSlow => conn.close(CloseReason::SlowConsumerPendingBytes),
        }
    }

    /// Delivers `message` to one subscription.
    pub fn route_to_one(&mut self, sub: &Arc<Sub>, message: &Routed<'_>) -> bool {
        let mut encoded = Encoded::default();
        self.deliver_to_sub(sub, message, message.subject, &mut encoded)
    }

    /// Delivers `message`, which was routed on `to`, to one subscription.
    fn deliver_to_sub(
        &mut self,
        sub: &Arc<Sub>,
        message: &Routed<'_>,
        to: &[u8],
        encoded: &mut Encoded,
    ) -> bool {
        effort::spend_on(message.body.len());
        if sub.rejects_consumer_deliveries() && *message.subject != *to {
            return false;
        }
        if message.names_caller(to) && sub.ignores_caller() {
            return false;
        }
        match &sub.target {
            Target::Client(conn) => {
                let outcome = self.deliver_to_client(sub, conn, message, to, encoded);
                if let Some(trace) = &self.trace {
                    trace.delivered(conn, sub, outcome);
                }
                outcome.is_ok()
            }
            Target::Service(service) if message.is_from_server() || message.import_path.is_some() => message
                .without_request_info(|message| {
                    if self.trace.is_some() {
                        self.deliver_traced(service, message)
                    } else {
                        service.on_message(message, self)
                    }
                }),
            Target::Service(service) if self.trace.is_some() => self.deliver_traced(service, message),
            Target::Service(service) => service.on_message(message, self),
            Target::Route(remote)
                if message.is_for_routes()
                    && !message.is_from_leaf_cluster(remote.origin.as_deref())
                    && remote.route.allows(Action::Deliver, to, sub.queue.as_deref()) =>
            {
                let is_ignored = remote.origin.is_none() && self.is_ignored_by_api(sub, to);
                if !(is_ignored && remote.route.splits_api_interest) {
                    let next_hop = || NextHop::Route(Arc::clone(&remote.route));
                    encoded.add_remote_receiver(&remote.route.conn, next_hop, sub.queue.as_deref());
                }
                !is_ignored
            }
            Target::Leaf(remote) if remote.leaf.should_forward(to, sub.queue.as_deref(), message) => {
                let next_hop = || NextHop::Leaf(Arc::clone(&remote.leaf));
                encoded.add_remote_receiver(&remote.leaf.conn, next_hop, sub.queue.as_deref());
                true
            }
            Target::Gateway(remote)
                if remote.should_forward(to, message)
                    && !self.stays_in_cluster(&remote.gateway, to, message) =>
            {
                let is_ignored = self.is_ignored_by_api(sub, to);
                if !(is_ignored && remote.gateway.splits_api_interest) || self.is_api_watched() {
                    let next_hop = || NextHop::Gateway(Arc::clone(&remote.gateway));
                    encoded.add_remote_receiver(&remote.gateway.conn, next_hop, sub.queue.as_deref());
                }
                !is_ignored
            }
            Target::Route(_) | Target::Leaf(_) | Target::Gateway(_) => {
                if self.trace.is_some() {
                    self.trace_denied(sub, to, message);
                }
                false
            }
            Target::Import(target) => self.deliver_to_import(sub, target, message, to, encoded),
            Target::Mqtt(client) => self.deliver_to_mqtt(sub, client, message, to),
        }
    }

    /// Whether `sub` is another server's JetStream API subscription, and `to` a pull or direct get. Streams answer
    /// those, not the API, so `sub` does not count as a responder. The message is still forwarded in case a client there
    /// subscribes to `$JS.API.>`, except over a link with `splits_api_interest`.
    fn is_ignored_by_api(&self, sub: &Sub, to: &[u8]) -> bool {
        *sub.subject == *API && sub.queue.is_none() && !is_meta_request(to) && self.broker.has_jetstream()
    }

    /// Whether another cluster has a subscriber to `$JS.API.>` besides its servers.
    fn is_api_watched(&self) -> bool {
        self.account.sublist.read().has_interest(API_IS_WATCHED)
    }

    /// Delivers `message` to an MQTT client.
    pub(super) fn deliver_to_mqtt(
        &mut self,
        sub: &Sub,
        client: &Subscriber,
        message: &Routed<'_>,
        to: &[u8],
    ) -> bool {
        let outcome = client.deliver(sub, message, to, self);
        if let Some(trace) = &self.trace {
            trace.delivered(&client.receiver.conn, sub, outcome);
        }
        outcome.is_ok()
    }

    fn deliver_to_client(
        &mut self,
        sub: &Arc<Sub>,
        conn: &Arc<Conn>,
        message: &Routed<'_>,
        to: &[u8],
        encoded: &mut Encoded,
    ) -> Result<(), Undelivered> {
        if let Some(from) = message.from
            && Arc::ptr_eq(from, conn)
            && !conn.echo()
        {
            return Err(Undelivered::NoEcho);
        }
        if sub.is_private {
            return self.deliver_to_inbox(sub, conn, message, to);
        }
        if sub.filtered.load(Ordering::Relaxed)
            && !conn.may_receive(to, message.subject, sub.queue.as_deref())
        {
            return Err(Undelivered::SubscriptionDenied);
        }
        self.send_to_client(sub, conn, message, encoded)
    }

    /// Queues `message` for a subscription that may receive it.
    #[inline]
    fn send_to_client(
        &mut self,
        sub: &Arc<Sub>,
        conn: &Arc<Conn>,
        message: &Routed<'_>,
        encoded: &mut Encoded,
    ) -> Result<(), Undelivered> {
        if sub.closed.load(Ordering::Relaxed) {
            return Err(Undelivered::SubscriptionClosed);
        }
        if conn.is_closed() {
            return Err(Undelivered::ClientClosed);
        }
        if self.trace.as_ref().is_some_and(|trace| trace.is_dry_run) {
            return Ok(());
        }
        let max = sub.max.load(Ordering::Relaxed);
        let count = sub.delivered.fetch_add(1, Ordering::Relaxed) + 1;
        if max > 0 && count > max {
            return Err(Undelivered::AutoUnsubscribed);
        }
        let with_headers = message.headers_len > 0 && conn.headers();
        encoded.encode(message, with_headers);
        if !encoded.is_well_formed {
            // Counts as sent, so that a consumer moves on to its other messages.
            Refusal::Separator.log(conn, &encoded.head);
            return Ok(());
        }
        let parts = Parts {
            head: &encoded.head,
            sid: &sub.sid,
            tail: &encoded.tail,
            body: if with_headers {
                message.body
            } else {
                message.payload()
            },
            end: LINE_END,
            shared: message
                .shared
                .filter(|_| with_headers || message.headers_len == 0),
        };
        conn.grant_free_acks(message.reply);
        let (queued, stall) = conn.outbound.queue_message(&parts);
        if stall {
            self.set_stalled(conn);
        }
        match queued {
            Queued::Claimed => self.schedule_flush(conn),
            Queued::AlreadyClaimed => {}
            Queued::Closed => return Err(Undelivered::ClientClosed),
            Queued::TooSlow => {
                conn.close(CloseReason::SlowConsumerPendingBytes);
                return Err(Undelivered::ClientClosed);
            }
        }
        conn.trace_out(&parts, if with_headers { message.headers_len } else { 0 });
        if let Some(reply) = message.reply {
            conn.allow_reply(reply);
        }
        self.sent.add(parts.body.len());
        if max > 0 && count == max {
            conn.remove_sub(sub);
        }
        Ok(())
    }
}
