//! Converts messages, interest and permissions between the router's types and the server-to-server protocol.

use std::cell::Cell;

use bytes::Bytes;
use natterjack_auth::{Rule, SubjectRules};
use natterjack_net::socket::write::{LINE_END, Parts, Queued};
use natterjack_proto::route::{Forwarded, Interest, Sender, SubjectPermission};

use crate::conn::Conn;
use crate::router::lines::{self, MessageHead};
use crate::router::message::{Routed, Via};

/// Prefix of JetStream ack subjects.
const ACK_PREFIX: &[u8] = b"$JS.ACK.";

thread_local! {
    /// Reused buffer for the control line of a message.
    static HEAD: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Queues `message` on `conn` for the remote subscribers of `to`, and for one member of each queue group in `queues`,
/// where each name is followed by a space. Returns whether the caller must flush, and whether producers should stall.
/// A message that the link cannot carry is dropped and logged.
pub(crate) fn forward(
    conn: &Conn,
    sender: Sender<'_>,
    to: &[u8],
    queues: &[u8],
    message: &Routed<'_>,
) -> (Queued, bool) {
    let mut head = HEAD.take();
    head.clear();
    // A consumer delivers on another subject than the message was stored under, so the stored subject is packed into
    // the reply.
    let reply = message.gateway_reply.or(message.reply);
    let packed = reply
        .filter(|reply| *to != *message.subject && reply.starts_with(ACK_PREFIX))
        .map(|reply| [reply, b"@", message.subject].concat());
    let reply = packed.as_deref().or(reply).filter(|reply| !reply.is_empty());
    let (headers, body, shared) = match message.headers_len {
        0 => (None, message.body, message.shared),
        len if conn.headers() => (Some(len), message.body, message.shared),
        _ => (None, message.payload(), None),
    };
    let arguments = MessageHead {
        subject: to,
        reply,
        queues,
        headers_len: headers,
        total: body.len(),
    };
    if let Err(refusal) = lines::message(&mut head, sender, &arguments) {
        refusal.log(conn, &head);
        return (Queued::AlreadyClaimed, false);
    }
    let queued = conn.outbound.queue_message(&Parts {
        head: &head,
        sid: b"",
        tail: b"",
        body,
        end: LINE_END,
        shared,
    });
    HEAD.set(head);
    queued
}

/// Converts a forwarded message for the router, restoring the subject that subscribers see.
pub(crate) fn to_routed<'a>(message: &Forwarded<'a>, shared: Option<&'a Bytes>, via: Via<'a>) -> Routed<'a> {
    let (reply, subject) = match message.reply.and_then(unpack_reply) {
        Some((reply, subject)) => (Some(reply), subject),
        None => (message.reply, message.subject),
    };
    Routed {
        subject,
        reply,
        headers_len: message.headers_len,
        body: message.body,
        shared,
        groups: Some(message.queues),
        via,
        ..Routed::default()
    }
}

/// The key of a remote subscription: its RS+ or LS+ arguments without the weight.
pub(crate) fn remote_sub_key(interest: &Interest<'_>) -> Box<[u8]> {
    let queue = interest.queue.unwrap_or_default();
    let origin = interest.origin.unwrap_or_default();
    let parts = [origin, interest.account, interest.subject, queue];
    parts.join(&b' ').into()
}

/// Converts permissions for an INFO; `None` if they allow everything.
pub fn encode_permissions(rules: &SubjectRules) -> Option<SubjectPermission> {
    let texts = |rules: &[Rule]| rules.iter().map(Rule::to_string).collect::<Vec<_>>();
    let permission = SubjectPermission {
        allow: rules.allow.as_deref().map(texts).unwrap_or_default(),
        deny: texts(&rules.deny),
    };
    (permission != SubjectPermission::default()).then_some(permission)
}

/// Splits a reply that [`forward`] has packed into the ack subject and the subject that subscribers see.
fn unpack_reply(reply: &[u8]) -> Option<(&[u8], &[u8])> {
    // Names may contain `@`. The ninth token of an ack subject comes after them in both of its forms.
    let numbers = reply
        .starts_with(ACK_PREFIX)
        .then(|| memchr::memchr_iter(b'.', reply).nth(7))??;
    let at = numbers + memchr::memchr(b'@', &reply[numbers..])?;
    Some((&reply[..at], &reply[at + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consumer_deliveries_carry_two_subjects() {
        assert_eq!(
            unpack_reply(b"$JS.ACK.S.c.1.1.1.9.0@orders.eu"),
            Some((&b"$JS.ACK.S.c.1.1.1.9.0"[..], &b"orders.eu"[..]))
        );
        assert_eq!(unpack_reply(b"$JS.ACK.S.c.1.1.1.9.0"), None);
        assert_eq!(unpack_reply(b"_INBOX.a@b"), None);
    }

    #[test]
    fn names_and_subjects_may_contain_the_separator() {
        for ack in [
            "$JS.ACK.S@1.ann@org.1.1.1.9.0",
            "$JS.ACK.d@1.hash.S@1.ann@org.1.1.1.9.0",
        ] {
            let packed = format!("{ack}@mail.bob@org");
            assert_eq!(
                unpack_reply(packed.as_bytes()),
                Some((ack.as_bytes(), &b"mail.bob@org"[..]))
            );
            assert_eq!(unpack_reply(ack.as_bytes()), None);
        }
    }
}
