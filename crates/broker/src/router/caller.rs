//! Tells the server that answers a JetStream request who has sent it, in two headers: the [`Caller`] of a user with grants,
//! and the [publish permissions](natterjack_jsapi::extensions::publish_limits) that a dead-letter subject must pass.
//!
//! A request with a [`Caller`] never reaches a server or account that would ignore it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_auth::{Rule, SubjectRules};
use natterjack_grants::{Caller, Refusal, header};
use natterjack_jsapi::ack::{ACK_PREFIX, FLOW_PREFIX};
use natterjack_jsapi::extensions::publish_limits::{HEADER, creates_consumers, encode, may_name_subject};
use natterjack_jsapi::subjects::{API_PREFIX, is_api_request};
use natterjack_proto::headers::{self, Headers, VERSION_LINE};

use super::dispatcher::Dispatcher;
use super::message::{Routed, Via};
use super::sub::{Sub, SubRef, Target};
use crate::conn::Conn;

/// Prefix of all requests to JetStream.
pub(super) const JETSTREAM: &[u8] = b"$JS.";

/// A request with the headers that describe its sender.
pub(super) struct TaggedRequest {
    headers_len: usize,
    body: Vec<u8>,
}

/// The value of the header with the publish permissions `rules`. `None` if they allow everything, or the request cannot
/// name a dead-letter subject.
fn publish_limits(to: &[u8], message: &Routed<'_>, rules: &SubjectRules) -> Option<Vec<u8>> {
    let allows_all = rules.allow.is_none() && rules.deny.is_empty();
    if allows_all || !creates_consumers(to) || !may_name_subject(to, message.payload()) {
        return None;
    }
    fn subject(rule: &Rule) -> &[u8] {
        rule.subject.as_bytes()
    }
    let everything = rules.allow.is_none().then_some(&b">"[..]);
    let allow = rules.allow.iter().flatten().map(subject).chain(everything);
    Some(encode(allow, rules.deny.iter().map(subject)))
}

impl TaggedRequest {
    /// Describes the client or leaf node that has sent `message` on `to`. Returns `None` if nothing changes.
    fn of_sender(to: &[u8], message: &Routed<'_>) -> Option<Self> {
        if let Via::Leaf(leaf) = message.via {
            return Self::with_limits(to, message, &leaf.rules.enforced().publish);
        }
        let from = message.from?;
        let permissions = from.state.lock().permissions.clone();
        let limits = permissions.and_then(|own| publish_limits(to, message, &own.publish));
        // An MQTT client cannot make such requests. Those on its connection are the server's, for its session.
        let caller = from
            .caller()
            .filter(|caller| !from.is_mqtt() && caller.needs_header(to));
        let caller = caller.map(|caller| caller.encode(to));
        let is_changed = limits.is_some() || caller.is_some() || message.names_caller(to);
        is_changed.then(|| {
            let fields = [(header::NAME, caller.map(String::into_bytes)), (HEADER, limits)];
            Self::new(message, &fields, |name| name == header::NAME.as_bytes())
        })
    }

    /// Adds the publish permissions `rules` of a leaf node connection.
    #[cold]
    pub(super) fn with_limits(to: &[u8], message: &Routed<'_>, rules: &SubjectRules) -> Option<Self> {
        let limits = publish_limits(to, message, rules)?;
        Some(Self::new(message, &[(HEADER, Some(limits))], |_| false))
    }

    pub(super) fn new(
        message: &Routed<'_>,
        fields: &[(&str, Option<Vec<u8>>)],
        is_forged: fn(&[u8]) -> bool,
    ) -> Self {
        let mut own = Vec::new();
        Headers::new(message.headers()).copy_without(&mut own, is_forged);
        // First in the block, so that nothing in the sender's headers can hide them.
        let mut body = VERSION_LINE.to_vec();
        for (name, value) in fields {
            if let Some(value) = value {
                headers::push(&mut body, name, value);
            }
        }
        body.extend_from_slice(&own[VERSION_LINE.len()..]);
        if body == VERSION_LINE {
            body.clear();
        } else {
            headers::finish(&mut body);
        }
        let headers_len = body.len();
        body.extend_from_slice(message.payload());
        Self { headers_len, body }
    }

    pub(super) fn apply<'a>(&'a self, message: &Routed<'a>) -> Routed<'a> {
        Routed {
            headers_len: self.headers_len,
            body: &self.body,
            shared: None,
            ..*message
        }
    }
}

impl Routed<'_> {
    /// The user with grants, a private inbox or a consumer limit that has sent this JetStream request.
    #[inline]
    pub fn caller(&self) -> Option<Caller> {
        if self.headers_len == 0 {
            return None;
        }
        Headers::new(self.headers()).get(header::NAME).map(Caller::decode)
    }

    /// Whether this message, which is routed on `to`, is a JetStream request with a [`Caller`]. A stored message with that
    /// header is not.
    #[inline]
    pub(super) fn names_caller(&self, to: &[u8]) -> bool {
        self.headers_len > 0
            && to.starts_with(JETSTREAM)
            && (is_api_request(to) || to.starts_with(ACK_PREFIX) || to.starts_with(FLOW_PREFIX))
            && Headers::new(self.headers()).get(header::NAME).is_some()
    }

    /// Whether this message on `to`, a subject of JetStream, has or needs headers about its sender.
    #[inline]
    pub(super) fn concerns_sender(&self, to: &[u8]) -> bool {
        self.from.is_some_and(|from| from.has_caller())
            || creates_consumers(to)
            || self.names_caller(to)
            || self.requester_header(to).is_some()
    }

    /// Whether an import that renames `from` to `to` would take this message past the grants of its publisher.
    #[inline]
    pub(super) fn evades_grants(&self, from: &[u8], to: &[u8]) -> bool {
        let Some(conn) = self.from.filter(|conn| conn.has_caller()) else {
            return false;
        };
        let is_for_session = conn.is_mqtt() && from.starts_with(JETSTREAM);
        !is_for_session && conn.caller().is_some_and(|caller| !caller.may_send_unchecked(to))
    }
}

impl Conn {
    #[inline]
    fn has_caller(&self) -> bool {
        self.has_caller.load(Ordering::Relaxed)
    }

    /// The client's user, if it has grants, a private inbox or a consumer limit.
    pub fn caller(&self) -> Option<Arc<Caller>> {
        self.has_caller().then(|| self.state.lock().caller.clone())?
    }

    pub fn set_caller(&self, caller: Option<Arc<Caller>>) {
        let mut state = self.state.lock();
        self.has_caller.store(caller.is_some(), Ordering::Relaxed);
        state.caller = caller;
    }

    /// Records whether the other server enforces the header of a [`Caller`].
    pub(crate) fn set_checks_grants(&self, checks: bool) {
        self.checks_grants.store(checks, Ordering::Relaxed);
    }
}

impl Sub {
    /// Whether a request would lose its [`Caller`] on the way to this subscriber, or be answered regardless of it.
    pub(super) fn ignores_caller(&self) -> bool {
        let conn = match &self.target {
            Target::Client(_) | Target::Service(_) | Target::Mqtt(_) => return false,
            Target::Import(_) => return true,
            Target::Route(remote) => &remote.route.conn,
            Target::Leaf(remote) => &remote.leaf.conn,
            Target::Gateway(remote) => &remote.gateway.conn,
        };
        !(conn.checks_grants.load(Ordering::Relaxed) && conn.headers())
    }
}

impl Dispatcher {
    /// Like [`Self::route_to`], for a message that [concerns its sender](Routed::concerns_sender).
    #[inline(never)]
    pub(super) fn route_request(&mut self, to: &[u8], group: Option<&[u8]>, message: &Routed<'_>) -> bool {
        if let Some(described) = message.requester_header(to) {
            return self.route_described(to, group, message, described);
        }
        let tagged = TaggedRequest::of_sender(to, message);
        let message = &tagged.as_ref().map_or(*message, |tagged| tagged.apply(message));
        if !message.names_caller(to) {
            return self.route_unchanged(to, group, message);
        }
        // A hub would close the leaf node connection that brings it.
        if tagged.is_some() && message.body.len() > self.broker.config.load().options.limits.max_payload_bytes
        {
            return self.refuse(message, Refusal::Size);
        }
        let matched = self.matches(to);
        let members = matched.queues.iter().flat_map(|queue| queue.members.iter());
        let skipped: Vec<&SubRef> = matched
            .plain
            .iter()
            .chain(members)
            .filter(|sub| sub.0.ignores_caller())
            .collect();
        // All servers of a cluster get each call and one answers, so the first refuses for those that cannot.
        let is_shared = to.starts_with(API_PREFIX.as_bytes()) || !is_api_request(to);
        if is_shared && message.is_from_route_or_gateway() {
            return self.route_unchanged(to, group, message);
        }
        let is_server = |sub: &&SubRef| matches!(sub.0.target, Target::Route(_) | Target::Gateway(_));
        if is_api_request(to) && skipped.iter().any(is_server) {
            return self.refuse(message, Refusal::Unchecked);
        }
        self.route_unchanged(to, group, message)
            || (!skipped.is_empty() && self.refuse(message, Refusal::Unchecked))
    }

    /// Answers `request` with `refusal`, if it has a reply subject. Returns `true`, since the request is handled.
    pub fn refuse(&mut self, request: &Routed<'_>, refusal: Refusal) -> bool {
        if let Some(reply) = request.reply {
            let (headers_len, body) = refusal.answer(request.subject);
            self.route_response(&Routed {
                subject: reply,
                headers_len,
                body: &body,
                ..Routed::default()
            });
        }
        true
    }
}
