//! The task of one connection between a leaf node and its hub after the handshake: interest and messages.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use natterjack_config::cluster::Compression;
use natterjack_config::leafnodes::Remote;
use natterjack_jsapi::extensions::dead_letter::is_dead_letter;
use natterjack_jsapi::subjects::is_api_request;
use natterjack_net::socket::io::Io;
use natterjack_proto::leaf::LeafInfo;
use natterjack_proto::route::{Forwarded, Interest, RouteOp, Scope};
use natterjack_proto::{encode, sender};
use natterjack_text::go::quote;

use super::errors::{log_error, loop_detected, reconnect_delay_for};
use super::link::{Leaf, LeafSub};
use super::rules::{JetStreamSide, LOOP_PREFIX, Rules, isolation_rules};
use super::{LeafNodes, compression};
use crate::account::Account;
use crate::account::uncounted::is_counted;
use crate::broker::Broker;
use crate::conn::{CloseReason, Conn, Kind};
use crate::link::gateway::replies::{GatewayReply, PREFIX};
use crate::link::raft_channel::TUNNEL_SUBJECTS;
use crate::link::remote::{self, log_closed};
use crate::link::{LinkHandler, Refused, ServerLink, read_loop, remote_sub_key, to_routed, unquoted};
use crate::login::limits::{UserLimits, max_payload, max_subscriptions};
use crate::mqtt::domain::local_only_subjects;
use crate::mqtt::from_nats::store_forwarded;
use crate::router::dispatcher::{Dispatcher, Mapped};
use crate::router::message::{Role, Via};
use crate::router::request_info::with_own_account;
use crate::router::sender::Publisher;
use crate::router::sub::Sub;
use crate::router::trace::Link;
use crate::system;

/// The terms negotiated in a handshake.
pub(super) struct Terms {
    pub(super) account: Arc<Account>,
    /// Name, cluster and JetStream domain of the other server.
    pub(super) name: String,
    pub(super) cluster: String,
    pub(super) domain: String,
    pub(super) remote_account: String,
    pub(super) is_spoke: bool,
    /// Whether both servers belong to the same JetStream cluster.
    pub(super) shares_jetstream: bool,
    pub(super) is_isolated: bool,
    pub(super) rules: Rules,
    /// The largest message that the other server has said it accepts, bytes.
    pub(super) max_payload: Option<usize>,
    /// The remote that this server dialled.
    pub(super) remote: Option<Remote>,
}

/// Callback that records the addresses in a hub's INFO.
pub(super) type DiscoveryCallback = Box<dyn Fn(&LeafInfo) + Send>;

struct Task {
    broker: Arc<Broker>,
    leafs: Arc<LeafNodes>,
    link: ServerLink,
    leaf: Arc<Leaf>,
    dispatcher: Dispatcher,
    user_limits: UserLimits,
    /// Names the connection's user as the sender of all its messages.
    publisher: Publisher,
    /// Subscriptions of the other server, by their `LS+` arguments without the weight.
    subs: HashMap<Box<[u8]>, Arc<Sub>>,
    /// Reconnect delay, if longer than the default.
    reconnect_delay: Option<Duration>,
    on_info: Option<DiscoveryCallback>,
    is_unregistered: bool,
}

/// Creates the link for a new leaf node connection, whose handshake may take `timeout_ns`.
pub(super) fn open_link(broker: &Arc<Broker>, io: Io, address: SocketAddr, timeout_ns: u64) -> ServerLink {
    let limits = &broker.options.limits;
    let config = broker.config.load();
    let block = &config.leafnodes;
    let timers = remote::Timers {
        ping_interval_ns: block.pings.interval_ns.unwrap_or(limits.ping_interval_ns),
        ping_max: block.pings.max.unwrap_or(limits.ping_max),
        handshake_ns: timeout_ns,
        writes: block.write_policy,
    };
    let mut link = remote::open_link(broker, io, address, Kind::Leaf, timers);
    link.rtt_thresholds = block.rtt_thresholds;
    link.parser.scope = Scope::LeafNode;
    link
}

/// Strips all gateway reply prefixes from `reply`, which leaves the subject that a response is delivered to.
fn strip_gateway_prefixes(mut reply: &[u8]) -> &[u8] {
    while let Some(origin) = GatewayReply::parse(reply) {
        reply = origin.reply;
    }
    reply
}

/// Adds the deny rules that isolate the two servers' JetStream systems, unless JetStream is extended or the account
/// uses that of the remote side.
fn isolate_jetstream(broker: &Broker, conn: &Conn, terms: &Terms) -> Rules {
    let config = broker.config.load();
    let (account, label) = (&*terms.account.name, conn.label());
    let mut rules = terms.rules.clone();
    let is_system = account == broker.system_account();
    let default_domain = config.options.default_domains.get(account).map(String::as_str);
    if terms.shares_jetstream {
        if is_system {
            let (domain, name) = (&terms.domain, &terms.name);
            tracing::info!(
                "{label} - Extending JetStream domain {domain:?} as System Account connected from server {name}"
            );
        }
        return rules;
    }
    let local = JetStreamSide {
        domain: &config.options.jetstream.domain,
        has_jetstream: broker.has_jetstream(),
    };
    if is_system {
        rules = rules.denying([TUNNEL_SUBJECTS], [TUNNEL_SUBJECTS]);
        let cluster = if terms.is_spoke {
            ""
        } else {
            terms.cluster.as_str()
        };
        let origin = if cluster.is_empty() {
            terms.name.clone()
        } else {
            format!("{}/{cluster}", terms.name)
        };
        tracing::info!("{label} - System account connected from {origin}");
        let reason = if local.domain == terms.domain {
            "both servers keep their own"
        } else {
            "domains differ"
        };
        tracing::info!("{label} - JetStream not extended, {reason}");
    } else if default_domain == Some("") {
        natterjack_net::debug!(
            "{label} - Skipping deny \"$JS.API.>\" for account {account:?} due to default domain"
        );
        return rules;
    }
    if local.has_jetstream && !terms.is_spoke && !is_system {
        // The leaf node decides whether it uses the hub's JetStream, by an empty `default_js_domain`.
        rules = rules.offering_api();
    }
    let mut isolation = isolation_rules(local, &terms.domain);
    // An account whose default is this server's own domain uses the JetStream of the other server.
    isolation
        .own_api
        .take_if(|_| default_domain == Some(local.domain) && terms.domain == local.domain);
    match &isolation.log_line {
        Some(line) => tracing::info!("{label} - {line}"),
        None => {
            let both = isolation.deny_both_ways.join(" ");
            natterjack_net::debug!("{label} - Adding deny [{both}] for account {account:?}");
        }
    }
    if let Some(own) = &isolation.own_api {
        natterjack_net::debug!("{label} - Adding deny {own:?} for outgoing messages to account {account:?}");
    }
    let outgoing = isolation
        .deny_both_ways
        .iter()
        .copied()
        .chain(isolation.own_api.as_deref());
    let rules = rules.denying(local_only_subjects(&config, account).iter().copied(), []);
    rules.denying(outgoing, isolation.deny_both_ways.iter().copied())
}

/// Serves the connection until it closes. Returns the reconnect delay if it is longer than the default.
pub(super) async fn run(
    broker: Arc<Broker>,
    leafs: Arc<LeafNodes>,
    mut link: ServerLink,
    terms: Terms,
    on_info: Option<DiscoveryCallback>,
) -> Option<Duration> {
    let rules = isolate_jetstream(&broker, &link.conn, &terms);
    link.deadline = None;
    link.send_first_ping();
    let leaf = Arc::new(Leaf {
        conn: Arc::clone(&link.conn),
        account: Arc::clone(&terms.account),
        remote_name: terms.name,
        remote_cluster: terms.cluster,
        remote_account: terms.remote_account,
        is_spoke: terms.is_spoke,
        is_isolated: terms.is_isolated,
        compression: compression(&broker.config.load().leafnodes, terms.remote.as_ref()).into(),
        max_payload: terms.max_payload,
        remote: terms.remote,
        rules,
        subscriptions: 0.into(),
    });
    leafs.add(&leaf);
    leaf.conn.is_logged_in.store(true, Ordering::Relaxed);
    terms.account.leafs.attach(&terms.account, &leaf);
    link.flush();
    system::on_connected(&broker, &leaf.conn);
    let user_limits = leaf.conn.state.lock().user_limits();
    let sender = match leaf.remote {
        // The server that this one has dialled did not log in.
        Some(_) => sender::lines(None, &leaf.account.name),
        None => leaf.conn.sender_lines(),
    };
    let mut task = Task {
        user_limits,
        publisher: Publisher::new(sender),
        dispatcher: Dispatcher::new(&broker, &terms.account),
        subs: HashMap::new(),
        reconnect_delay: None,
        is_unregistered: false,
        broker,
        leafs,
        link,
        leaf,
        on_info,
    };
    read_loop(&mut task).await;
    task.unregister();
    task.link.finish(&task.broker).await;
    task.reconnect_delay
}

impl LinkHandler for Task {
    fn link(&mut self) -> &mut ServerLink {
        &mut self.link
    }

    fn on_op(&mut self, op: &RouteOp<'_>, shared: Option<&Bytes>) -> Result<(), Refused> {
        match op {
            RouteOp::Sub(interest) => return self.on_sub(interest),
            RouteOp::Unsub(interest) => self.on_unsub(interest),
            RouteOp::Message(message) => return self.on_message(message, shared),
            RouteOp::Ping => self.link.send(encode::PONG),
            RouteOp::Pong => self.on_pong(),
            RouteOp::Info { json } => {
                if let (Some(on_info), Ok(info)) = (&self.on_info, LeafInfo::parse(json)) {
                    on_info(&info);
                }
            }
            RouteOp::Err { text } => self.on_error(&unquoted(text)),
            RouteOp::Connect { .. } => return Err(Refused::silent(CloseReason::ProtocolViolation)),
            _ => {}
        }
        Ok(())
    }

    fn dispatchers(&mut self) -> impl Iterator<Item = &mut Dispatcher> + Send {
        std::iter::once(&mut self.dispatcher)
    }
}

impl Task {
    fn on_pong(&mut self) {
        // The compression level follows the RTT, in the mode of the last reload. `accept` keeps the remote server's
        // mode.
        let own = *self.leaf.compression.lock();
        if own != Compression::Accept {
            self.link.compression = Some(own);
        }
        self.link.on_pong();
    }

    fn on_error(&mut self, text: &str) {
        self.reconnect_delay = log_error(&self.link.conn, text).or(self.reconnect_delay);
    }

    /// Handles a denied publish or subscription. A leaf node that violates the hub's permissions is disconnected;
    /// anything else is only dropped.
    fn on_denied(
        &mut self,
        action: &str,
        kind: &str,
        subject: &[u8],
        is_violation: bool,
    ) -> Result<(), Refused> {
        let (subject, label) = (quote(subject), self.link.conn.label());
        if self.leaf.is_spoke || !is_violation {
            natterjack_net::debug!("{label} - Permissions Violation for {action} {subject}");
            return Ok(());
        }
        tracing::error!("{label} - {kind} Violation on {subject} - Check other side configuration");
        self.reconnect_delay = reconnect_delay_for("Permissions Violation").map(|(delay, _)| delay);
        let text = format!("Permissions Violation for {action} {subject}");
        Err(Refused::with_error(text, CloseReason::ProtocolViolation))
    }

    fn on_sub(&mut self, interest: &Interest<'_>) -> Result<(), Refused> {
        let subject = interest.subject;
        let account = &self.dispatcher.account;
        if subject.starts_with(LOOP_PREFIX) && *subject == *account.leafs.loop_subject() {
            let text = loop_detected(&account.name);
            self.reconnect_delay = reconnect_delay_for(&text).map(|(delay, _)| delay);
            return Err(Refused::with_error(text, CloseReason::ProtocolViolation));
        }
        let key = remote_sub_key(interest);
        if let Some(sub) = self.subs.get(&key) {
            sub.set_weight(interest.weight);
            account.leafs.on_subscribe(sub);
            return Ok(());
        }
        let (rules, queue) = (&self.leaf.rules, interest.queue);
        if !rules.accepts_interest(subject, queue) {
            let is_violation = rules.is_subscribe_violation(subject, queue);
            return self.on_denied("Subscription to", "Subscription", subject, is_violation);
        }
        if self.is_at_subscription_limit() {
            tracing::error!("{} - maximum subscriptions exceeded", self.link.conn.label());
            self.link.send(b"-ERR 'maximum subscriptions exceeded'\r\n");
            return Ok(());
        }
        let remote = LeafSub {
            leaf: Arc::clone(&self.leaf),
            weight: interest.weight.into(),
        };
        let sub = Sub::leaf(subject, interest.queue, remote);
        if account.subscribe(&sub) {
            self.leaf
                .subscriptions
                .fetch_add(is_counted(&sub).into(), Ordering::Relaxed);
            self.subs.insert(key, sub);
        } else {
            self.link.send(b"-ERR 'Invalid Subscription'\r\n");
        }
        Ok(())
    }

    /// Whether a leaf node has reached the subscription limit of the server, its account or its token.
    fn is_at_subscription_limit(&self) -> bool {
        let server = self.broker.options.limits.max_subscriptions;
        let limit = max_subscriptions(server, &self.dispatcher.account, self.user_limits);
        !self.leaf.is_dialled_hub() && limit.is_some_and(|limit| self.subs.len() as u64 >= limit)
    }

    /// The payload limit of the server, the leaf node's account or its token.
    fn size_limit(&self) -> Option<usize> {
        let server = || self.broker.config.load().options.limits.max_payload_bytes;
        (!self.leaf.is_dialled_hub())
            .then(|| max_payload(server(), &self.dispatcher.account, Some(self.user_limits)))
    }

    /// Rejects a leaf node's message that exceeds its limit.
    fn check_size(&self, len: usize, limit: usize) -> Result<(), Refused> {
        if len <= limit {
            return Ok(());
        }
        let label = self.link.conn.label();
        tracing::error!("{label} - maximum payload exceeded: {len} vs {limit}");
        self.link.send(b"-ERR 'Maximum Payload Violation'\r\n");
        Err(Refused::silent(CloseReason::MaxPayloadExceeded))
    }

    fn on_unsub(&mut self, interest: &Interest<'_>) {
        if let Some(sub) = self.subs.remove(&remote_sub_key(interest)) {
            self.dispatcher.account.unsubscribe(&sub);
            self.leaf
                .subscriptions
                .fetch_sub(is_counted(&sub).into(), Ordering::Relaxed);
        }
    }

    /// Whether a message on `subject` is a response that `allow_responses` permits. Uses up that permission.
    fn is_response(&self, subject: &[u8]) -> bool {
        let reply = GatewayReply::parse(subject).map_or(subject, |origin| origin.reply);
        self.link.conn.use_reply_permission(reply)
    }

    fn on_message(&mut self, message: &Forwarded<'_>, shared: Option<&Bytes>) -> Result<(), Refused> {
        let subject = message.subject;
        let limit = self.size_limit();
        if let Some(limit) = limit.filter(|limit| message.body.len() > *limit) {
            let headers = &message.body[..message.headers_len];
            let len = message.body.len().saturating_sub(sender::exempt_bytes(headers));
            if len > limit && is_dead_letter(headers) {
                self.leaf.log_large_dead_letter(subject);
                return Ok(());
            }
            self.check_size(len, limit)?;
        }
        let is_permitted = self.leaf.rules.may_receive(subject);
        if !is_permitted && !self.is_response(subject) {
            let is_violation = self.leaf.rules.is_publish_violation(subject);
            return self.on_denied("Publish to", "Publish", subject, is_violation);
        }
        self.leaf.account.leafs.received.add_one(message.body.len());
        let mapped = self.dispatcher.apply_mappings(subject);
        let mut routed = to_routed(message, shared, Via::Leaf(&self.leaf));
        if !is_permitted {
            routed.role = Role::Output;
        }
        let to = match &mapped {
            Mapped::Unchanged => subject,
            Mapped::Dropped => return Ok(()),
            Mapped::To(to) => {
                routed = routed.with_subject(subject, to);
                // The remote server cannot know the queue groups of the mapped subject.
                routed.groups = routed.groups.filter(|groups| groups.iter().next().is_some());
                to
            }
        };
        // Before any other header is read, since this may remove malformed lines.
        let checked;
        if self.leaf.account.sender_header.is_enabled() {
            let sender_header = &self.leaf.account.sender_header;
            let is_allowed = |reply: &&[u8]| {
                sender_header.allows_reply(strip_gateway_prefixes(to), strip_gateway_prefixes(reply))
            };
            routed.reply = routed.reply.filter(is_allowed);
            checked = self
                .publisher
                .check(sender_header, strip_gateway_prefixes(to), &routed);
            routed = checked.as_ref().map_or(routed, |checked| checked.apply(&routed));
        }
        let corrected = with_own_account(&self.dispatcher.broker, &self.leaf.account, &routed);
        if let Some((headers_len, body)) = &corrected {
            (routed.headers_len, routed.body, routed.shared) = (*headers_len, body, None);
        }
        // The response would be a JetStream API request that bypasses the link's permissions.
        routed.reply = routed
            .reply
            .filter(|reply| !is_api_request(strip_gateway_prefixes(reply)));
        // Recording a gateway reply subject diverts later messages on it to this connection, which must be allowed to
        // receive them.
        if routed
            .reply
            .is_some_and(|reply| reply.starts_with(PREFIX) && self.leaf.rules.may_send(reply, None))
        {
            self.dispatcher.record_gateway_reply(&mut routed);
        }
        self.dispatcher
            .route_inbound(Link::Leaf(&self.leaf), subject, to, &routed);
        if *to != *subject {
            store_forwarded(&mut self.dispatcher, to, &routed);
        }
        Ok(())
    }

    /// Removes the connection and its subscriptions from the account.
    fn unregister(&mut self) {
        if std::mem::replace(&mut self.is_unregistered, true) {
            return;
        }
        let account = Arc::clone(&self.dispatcher.account);
        account.leafs.detach(&self.leaf);
        self.leafs.remove(&self.leaf);
        let mut subs: Vec<_> = std::mem::take(&mut self.subs).into_values().collect();
        account.unsubscribe_all(&subs);
        self.dispatcher.flush();
        let conn = &self.link.conn;
        log_closed(conn, Some(&self.leaf.remote_name));
        let reason = conn.state.lock().reason.unwrap_or(CloseReason::ClientClosed);
        system::on_closed(&self.broker, conn, reason);
        subs.retain(|sub| is_counted(sub));
        self.broker.record_closed(conn, subs);
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        // Also unregisters after a panic.
        if !self.is_unregistered {
            self.unregister();
            self.link.conn.io.shutdown();
        }
    }
}
