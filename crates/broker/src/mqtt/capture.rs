//! Finds the account's stream that captures a topic, and asks it for a PubAck without involving other subscribers.
//!
//! The message is routed once, with an [`AckReply`] as its reply subject. Streams answer that like any other, also on
//! nats-server. The router hides it from all other subscribers.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_jsapi::extensions::mqtt::REPLY_PREFIX;

use crate::router::deferred::leaderless::{may_be_stream, pull_subject};
use crate::router::dispatcher::Dispatcher;

/// Prefix of the subjects of an [`AckReply`].
pub const ACK_PREFIX: &str = "$MQTT.JSA.stream.";
/// Stands for a stream that a server may not know yet while it catches up with its cluster. It never has a leader.
const UNKNOWN_STREAM: &str = "(not known yet)";

/// The reply subject `$MQTT.JSA.stream.<secret>.<requester>.<request>.<all|only>[.<answers>]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AckReply<'a> {
    /// Identifies the server, and cannot be guessed.
    pub secret: &'a str,
    pub requester: u64,
    pub request: u64,
    /// Whether the other subscribers have had the message, so that only streams get it.
    pub is_repeat: bool,
    /// The reply subject of an MQTT 5 request, after [`REPLY_PREFIX`].
    pub answers: Option<&'a str>,
}

impl<'a> AckReply<'a> {
    #[inline]
    #[must_use]
    pub fn parse(subject: &'a [u8]) -> Option<Self> {
        let rest = subject.strip_prefix(ACK_PREFIX.as_bytes())?;
        let mut tokens = str::from_utf8(rest).ok()?.splitn(5, '.');
        Some(Self {
            secret: tokens.next()?,
            requester: tokens.next()?.parse().ok()?,
            request: tokens.next()?.parse().ok()?,
            is_repeat: tokens.next()? == "only",
            answers: tokens.next(),
        })
    }

    #[must_use]
    pub fn subject(&self) -> String {
        let (secret, requester, request) = (self.secret, self.requester, self.request);
        let receivers = if self.is_repeat { "only" } else { "all" };
        let (dot, answers) = self.answers.map_or(("", ""), |answers| (".", answers));
        format!("{ACK_PREFIX}{secret}.{requester}.{request}.{receivers}{dot}{answers}")
    }

    /// The reply subject that subscribers other than streams see.
    #[must_use]
    pub fn visible(&self) -> Option<String> {
        self.answers.map(|answers| [REPLY_PREFIX, answers].concat())
    }
}

/// The stream that stores and acknowledges the messages on `subject`, and its leader if this server sees one. A leader
/// is identified by its marker subscription, whose id also changes when the link to it is opened again.
pub fn find(dispatcher: &mut Dispatcher, subject: &[u8]) -> Option<(Arc<str>, Option<u64>)> {
    let jetstream = dispatcher.broker.jetstream()?;
    // Read before the lookup, or the server could catch up between a miss and this check.
    let is_certain = jetstream.knows_earlier_streams();
    let Some(stream) = jetstream.acknowledging_stream(&dispatcher.account.name, subject) else {
        return (!is_certain).then(|| (UNKNOWN_STREAM.into(), None));
    };
    let marker = pull_subject(&stream, b"*");
    let matched = dispatcher.matches(&marker);
    let markers = matched.plain.iter().map(|sub| &sub.0).filter(|sub| {
        let has_ended = sub.closed.load(Ordering::Relaxed) || sub.withdrawn.load(Ordering::Relaxed);
        !has_ended && *sub.subject == *marker && sub.conn().is_none()
    });
    // A leader that has stalled keeps its marker for a while.
    let leader = markers
        .clone()
        .filter(|sub| may_be_stream(sub))
        .map(|sub| sub.id)
        .max();
    // A leaf node that extends the cluster may lead it, but is never sent an `AckReply`.
    let is_on_leaf_node = leader.is_none() && markers.count() > 0;
    (!is_on_leaf_node).then_some((stream, leader))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ack_reply_keeps_its_fields() {
        for (is_repeat, answers) in [(false, None), (true, None), (false, Some("inbox.7"))] {
            let reply = AckReply {
                secret: "s",
                requester: 1,
                request: 2,
                is_repeat,
                answers,
            };
            assert_eq!(AckReply::parse(reply.subject().as_bytes()), Some(reply));
        }
        assert_eq!(AckReply::parse(b"$MQTT.JSA.stream.s.1"), None);
    }
}
