//! The task of one connection between a leaf node and its hub after the handshake: interest and messages.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use natterjack_auth::jwt::Admission;
use natterjack_config::cluster::Compression;
use natterjack_config::leafnodes::Remote;
use natterjack_jsapi::subjects::is_api_request;
use natterjack_proto::encode;
use natterjack_proto::leaf::LeafInfo;
use natterjack_proto::quote::quote;
use natterjack_proto::route::{Forwarded, Interest, RouteOp, Scope};

use super::errors::{log_error, loop_detected, pause_after};
use super::link::{Leaf, LeafSub};
use super::rules::{LOOP, Rules, Side, apart};
use super::{LeafNodes, compression};
use crate::account::Account;
use crate::account::uncounted::is_counted;
use crate::conn::io::Io;
use crate::conn::{CloseReason, Conn, Kind};
use crate::gateway::replies::{Origin, PREFIX};
use crate::login::limits::{max_payload, max_subscriptions};
use crate::peers::tunnel;
use crate::router::lane::{Lane, Mapped};
use crate::router::message::Via;
use crate::router::sub::Sub;
use crate::router::trace::Link;
use crate::server::Server;
use crate::server_link::{Refused, ServerLink, Speaker, converse, line_of, routed, unquoted};
use crate::{mqtt, remote, system};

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
    /// The remote that this server dialled.
    pub(super) remote: Option<Remote>,
}

/// Callback that records the addresses in a hub's INFO.
pub(super) type Discovered = Box<dyn Fn(&LeafInfo) + Send>;

struct Task {
    server: Arc<Server>,
    leafs: Arc<LeafNodes>,
    link: ServerLink,
    leaf: Arc<Leaf>,
    lane: Lane,
    /// The claims of the leaf node's token, in operator mode.
    admission: Option<Arc<Admission>>,
    /// Subscriptions of the other server, by their `LS+` arguments without the weight.
    subs: HashMap<Box<[u8]>, Arc<Sub>>,
    /// Reconnect delay, if longer than the default.
    pause: Option<Duration>,
    discovered: Option<Discovered>,
    is_over: bool,
}

/// Creates the link for a new leaf node connection, whose handshake may take `timeout_ns`.
pub(super) fn opened(server: &Arc<Server>, io: Io, address: SocketAddr, timeout_ns: u64) -> ServerLink {
    let limits = &server.options.limits;
    let block = Arc::clone(&server.live.load().leafnodes);
    let timers = remote::Timers {
        ping_interval_ns: limits.ping_interval_ns,
        ping_max: limits.ping_max,
        handshake_ns: timeout_ns,
        writes: block.writes,
    };
    let mut link = remote::connected(server, io, address, Kind::Leaf, timers);
    link.rtt_thresholds = block.rtt_thresholds;
    link.parser.scope = Scope::LeafNode;
    link
}

/// Logs that a connection closed; `remote` is the other server, if its name is known.
pub(super) fn log_end(conn: &Conn, remote: Option<&str>) {
    let reason = conn.facts.lock().reason.unwrap_or(CloseReason::ClientClosed);
    let remote = remote.map_or_else(String::new, |name| format!(" - Remote: {name}"));
    tracing::info!(
        "{} - Leafnode connection closed: {}{remote}",
        conn.label(),
        reason.text()
    );
}

/// Strips all gateway reply prefixes from `reply`, which leaves the subject that a response is delivered to.
fn behind_origin(mut reply: &[u8]) -> &[u8] {
    while let Some(origin) = Origin::parse(reply) {
        reply = origin.reply;
    }
    reply
}

/// Adds the deny rules that isolate the two servers' JetStream systems, unless JetStream is extended or the account
/// uses that of the remote side.
fn separated(server: &Server, conn: &Conn, terms: &Terms) -> Rules {
    let live = server.live.load();
    let (account, label) = (&*terms.account.name, conn.label());
    let mut rules = terms.rules.clone();
    let is_system = account == server.system_account();
    if terms.shares_jetstream {
        if is_system {
            let (domain, name) = (&terms.domain, &terms.name);
            tracing::info!(
                "{label} - Extending JetStream domain {domain:?} as System Account connected from server {name}"
            );
        }
        return rules;
    }
    let here = Side {
        domain: &live.options.jetstream.domain,
        has_jetstream: server.jetstream().is_some(),
    };
    if is_system {
        rules = rules.denying([tunnel::SUBJECTS], [tunnel::SUBJECTS]);
        let cluster = if terms.is_spoke {
            ""
        } else {
            terms.cluster.as_str()
        };
        let of = if cluster.is_empty() {
            terms.name.clone()
        } else {
            format!("{}/{cluster}", terms.name)
        };
        tracing::info!("{label} - System account connected from {of}");
        let why = if here.domain == terms.domain {
            "both servers keep their own"
        } else {
            "domains differ"
        };
        tracing::info!("{label} - JetStream not extended, {why}");
    } else if live
        .options
        .default_domains
        .get(account)
        .is_some_and(String::is_empty)
    {
        tracing::debug!(
            "{label} - Skipping deny \"$JS.API.>\" for account {account:?} due to default domain"
        );
        return rules;
    }
    if here.has_jetstream && !terms.is_spoke && !is_system {
        // The leaf node decides whether it uses the hub's JetStream, by an empty `default_js_domain`.
        rules = rules.offering_api();
    }
    let apart = apart(here, &terms.domain);
    match &apart.line {
        Some(line) => tracing::info!("{label} - {line}"),
        None => {
            let both = apart.both.join(" ");
            tracing::debug!("{label} - Adding deny [{both}] for account {account:?}");
        }
    }
    if let Some(own) = &apart.own {
        tracing::debug!("{label} - Adding deny {own:?} for outgoing messages to account {account:?}");
    }
    let out = apart.both.iter().copied().chain(apart.own.as_deref());
    let rules = rules.denying(mqtt::kept_here(&live, account).iter().copied(), []);
    rules.denying(out, apart.both.iter().copied())
}

/// Serves the connection until it closes. Returns the reconnect delay if it is longer than the default.
pub(super) async fn run(
    server: Arc<Server>,
    leafs: Arc<LeafNodes>,
    mut link: ServerLink,
    terms: Terms,
    discovered: Option<Discovered>,
) -> Option<Duration> {
    let rules = separated(&server, &link.conn, &terms);
    link.deadline = None;
    link.probe();
    let leaf = Arc::new(Leaf {
        conn: Arc::clone(&link.conn),
        account: Arc::clone(&terms.account),
        remote_name: terms.name,
        remote_cluster: terms.cluster,
        remote_account: terms.remote_account,
        is_spoke: terms.is_spoke,
        is_isolated: terms.is_isolated,
        compression: compression(&server.live.load().leafnodes, terms.remote.as_ref()).into(),
        remote: terms.remote,
        rules,
        subscriptions: 0.into(),
    });
    leafs.add(&leaf);
    leaf.conn.joined.store(true, Ordering::Relaxed);
    terms.account.leafs.attach(&terms.account, &leaf);
    link.flush();
    system::on_connected(&server, &leaf.conn);
    let admission = leaf.conn.facts.lock().admission.clone();
    let mut task = Task {
        admission,
        lane: Lane::new(&server, &terms.account),
        subs: HashMap::new(),
        pause: None,
        is_over: false,
        server,
        leafs,
        link,
        leaf,
        discovered,
    };
    converse(&mut task).await;
    task.leave();
    task.link.finish(&task.server).await;
    task.pause
}

impl Speaker for Task {
    fn link(&mut self) -> &mut ServerLink {
        &mut self.link
    }

    fn on_op(&mut self, op: &RouteOp<'_>, shared: Option<&Bytes>) -> Result<(), Refused> {
        match op {
            RouteOp::Sub(interest) => return self.on_interest(interest),
            RouteOp::Unsub(interest) => self.on_interest_gone(interest),
            RouteOp::Message(message) => return self.on_message(message, shared),
            RouteOp::Ping => self.link.say(encode::PONG),
            RouteOp::Pong => self.on_pong(),
            RouteOp::Info { json } => {
                if let (Some(discovered), Ok(info)) = (&self.discovered, LeafInfo::parse(json)) {
                    discovered(&info);
                }
            }
            RouteOp::Err { text } => self.on_error(&unquoted(text)),
            RouteOp::Connect { .. } => return Err(Refused::silently(CloseReason::ProtocolViolation)),
            _ => {}
        }
        Ok(())
    }

    fn lanes(&mut self) -> impl Iterator<Item = &mut Lane> + Send {
        std::iter::once(&mut self.lane)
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
        self.pause = log_error(&self.link.conn, text).or(self.pause);
    }

    /// Handles a denied publish or subscription. A leaf node that violates the hub's permissions is disconnected;
    /// anything else is only dropped.
    fn refused(
        &mut self,
        doing: &str,
        what: &str,
        subject: &[u8],
        is_violation: bool,
    ) -> Result<(), Refused> {
        let (subject, label) = (quote(subject), self.link.conn.label());
        if self.leaf.is_spoke || !is_violation {
            tracing::debug!("{label} - Permissions Violation for {doing} {subject}");
            return Ok(());
        }
        tracing::error!("{label} - {what} Violation on {subject} - Check other side configuration");
        self.pause = pause_after("Permissions Violation").map(|(pause, _)| pause);
        let text = format!("Permissions Violation for {doing} {subject}");
        Err(Refused::saying(text, CloseReason::ProtocolViolation))
    }

    fn on_interest(&mut self, interest: &Interest<'_>) -> Result<(), Refused> {
        let subject = interest.subject;
        let account = &self.lane.account;
        if subject.starts_with(LOOP) && *subject == *account.leafs.own_loop() {
            let text = loop_detected(&account.name);
            self.pause = pause_after(&text).map(|(pause, _)| pause);
            return Err(Refused::saying(text, CloseReason::ProtocolViolation));
        }
        let key = line_of(interest);
        if let Some(sub) = self.subs.get(&key) {
            sub.reweigh(interest.weight);
            account.leafs.joined(sub);
            return Ok(());
        }
        let (rules, queue) = (&self.leaf.rules, interest.queue);
        if !rules.accepts_interest(subject, queue) {
            let is_violation = rules.is_subscribe_violation(subject, queue);
            return self.refused("Subscription to", "Subscription", subject, is_violation);
        }
        if self.has_most_subscriptions() {
            tracing::error!("{} - maximum subscriptions exceeded", self.link.conn.label());
            self.link.say(b"-ERR 'maximum subscriptions exceeded'\r\n");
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
            self.link.say(b"-ERR 'Invalid Subscription'\r\n");
        }
        Ok(())
    }

    /// Whether a leaf node has reached the subscription limit of the server, its account or its token.
    fn has_most_subscriptions(&self) -> bool {
        let server = self.server.options.limits.max_subscriptions;
        let most = max_subscriptions(server, &self.lane.account, self.admission.as_deref());
        !self.leaf.is_spoke && most.is_some_and(|most| self.subs.len() as u64 >= most)
    }

    /// Rejects a leaf node's message that exceeds the payload limit of the server, its account or its token.
    fn check_size(&self, len: usize) -> Result<(), Refused> {
        // The limits do not apply to a hub's messages.
        if self.leaf.is_spoke {
            return Ok(());
        }
        let server = self.server.live.load().options.limits.max_payload_bytes;
        let most = max_payload(server, &self.lane.account, self.admission.as_deref());
        if len <= most {
            return Ok(());
        }
        let label = self.link.conn.label();
        tracing::error!("{label} - maximum payload exceeded: {len} vs {most}");
        self.link.say(b"-ERR 'Maximum Payload Violation'\r\n");
        Err(Refused::silently(CloseReason::MaxPayloadExceeded))
    }

    fn on_interest_gone(&mut self, interest: &Interest<'_>) {
        if let Some(sub) = self.subs.remove(&line_of(interest)) {
            self.lane.account.unsubscribe(&sub);
            self.leaf
                .subscriptions
                .fetch_sub(is_counted(&sub).into(), Ordering::Relaxed);
        }
    }

    /// Whether a message on `subject` is a response that `allow_responses` permits. Uses up that permission.
    fn is_response(&self, subject: &[u8]) -> bool {
        let reply = Origin::parse(subject).map_or(subject, |origin| origin.reply);
        self.link.conn.may_answer(reply)
    }

    fn on_message(&mut self, message: &Forwarded<'_>, shared: Option<&Bytes>) -> Result<(), Refused> {
        let subject = message.subject;
        self.check_size(message.body.len())?;
        if !self.leaf.rules.takes(subject) && !self.is_response(subject) {
            let is_violation = self.leaf.rules.is_publish_violation(subject);
            return self.refused("Publish to", "Publish", subject, is_violation);
        }
        self.leaf.account.leafs.received.add_one(message.body.len());
        let mapped = self.lane.mapped(subject);
        let mut routed = routed(message, shared, Via::Leaf(&self.leaf));
        // The response would be a JetStream API request that bypasses the link's permissions.
        routed.reply = routed.reply.filter(|reply| !is_api_request(behind_origin(reply)));
        // Recording a gateway reply subject diverts later messages on it to this connection, which must be allowed to
        // receive them.
        if routed
            .reply
            .is_some_and(|reply| reply.starts_with(PREFIX) && self.leaf.rules.sends(reply, None))
        {
            self.lane.note_asker(&mut routed);
        }
        let to = match &mapped {
            Mapped::Unchanged => subject,
            Mapped::Dropped => return Ok(()),
            Mapped::To(to) => {
                routed = routed.renamed(subject, to);
                // The remote server cannot know the queue groups of the mapped subject.
                routed.groups = routed.groups.filter(|groups| groups.iter().next().is_some());
                to
            }
        };
        self.lane
            .route_inbound(Link::Leaf(&self.leaf), subject, to, &routed);
        Ok(())
    }

    /// Removes the connection and its subscriptions from the account.
    fn leave(&mut self) {
        if std::mem::replace(&mut self.is_over, true) {
            return;
        }
        let account = Arc::clone(&self.lane.account);
        account.leafs.detach(&self.leaf);
        self.leafs.remove(&self.leaf);
        let mut subs: Vec<_> = std::mem::take(&mut self.subs).into_values().collect();
        account.unsubscribe_all(&subs);
        self.lane.flush();
        let conn = &self.link.conn;
        log_end(conn, Some(&self.leaf.remote_name));
        let reason = conn.facts.lock().reason.unwrap_or(CloseReason::ClientClosed);
        system::on_closed(&self.server, conn, reason);
        subs.retain(|sub| is_counted(sub));
        self.server.remember_closed(conn, subs);
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        // Also unregisters after a panic.
        if !self.is_over {
            self.leave();
            self.link.conn.io.shutdown();
        }
    }
}
