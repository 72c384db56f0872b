//! Lets the router find the stream that a subject belongs to, and whether that stream is between two leaders.
//!
//! Only a stream's leader subscribes to `$JS.API.CONSUMER.MSG.NEXT.<stream>.*`. That subscription is the leader marker:
//! it is added after the leader's other subscriptions and removed before them, so a server that sees the marker sees
//! them all.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_jsapi::ApiCall;
use natterjack_jsapi::subjects::API_PREFIX;
use natterjack_subject::sublist::MatchSet;
use natterjack_subject::tokens;

use crate::account::Account;
use crate::hooks::ReplicatedStream;
use crate::router::ACK_PREFIX;
use crate::router::dispatcher::Dispatcher;
use crate::router::message::Routed;
use crate::router::sub::{Sub, SubRef, Target};

const PULL_PREFIX: &[u8] = b"$JS.API.CONSUMER.MSG.NEXT.";
/// Tokens after the prefix of a v1 ack subject. A v2 subject has the domain and the account hash before them.
const ACK_TOKENS: usize = 7;

/// Header block of a pull request that the client's server resends after the leader crashed.
pub const REPEATED_PULL: &[u8] = b"NATS/1.0\r\nNatterjack-Repeated: true\r\n\r\n";

/// The subject of pull requests for `consumer`.
pub fn pull_subject(stream: &str, consumer: &[u8]) -> Vec<u8> {
    [PULL_PREFIX, stream.as_bytes(), b".", consumer].concat()
}

/// The stream name in the subject of a pull request.
#[inline]
pub(crate) fn pulled_stream(subject: &[u8]) -> Option<&[u8]> {
    let rest = subject.strip_prefix(PULL_PREFIX)?;
    tokens(rest).next().filter(|_| tokens(rest).count() == 2)
}

/// The stream name in the subject of a pull request or an ack.
pub(crate) fn consumer_stream(subject: &[u8]) -> Option<&[u8]> {
    let Some(rest) = subject.strip_prefix(ACK_PREFIX) else {
        return pulled_stream(subject);
    };
    match tokens(rest).count() {
        ACK_TOKENS => tokens(rest).next(),
        count if count >= ACK_TOKENS + 2 => tokens(rest).nth(2),
        _ => None,
    }
}

/// The stream whose leader answers an API call on `subject`. Not for a step-down, which the next leader must not repeat.
pub(crate) fn called_stream(subject: &[u8]) -> Option<&[u8]> {
    let suffix = std::str::from_utf8(subject.strip_prefix(API_PREFIX.as_bytes())?).ok()?;
    let call = ApiCall::parse(suffix).filter(|call| !call.is_step_down())?;
    call.responsible_stream().map(str::as_bytes)
}

/// Whether `sub` may belong to a stream of this cluster or super-cluster.
pub(crate) fn may_be_stream(sub: &Sub) -> bool {
    sub.queue.is_none()
        && match &sub.target {
            Target::Route(remote) => remote.origin.is_none(),
            target => matches!(target, Target::Service(_) | Target::Gateway(_)),
        }
}

/// Returns the stream's name if `sub` is a leader marker.
pub fn leader_marker_stream(sub: &Sub) -> Option<&[u8]> {
    pulled_stream(&sub.subject).filter(|_| sub.subject.ends_with(b".*") && may_be_stream(sub))
}

/// Whether this server sees a leader of `stream` that is not in a handover.
pub(crate) fn has_leader(account: &Account, stream: &ReplicatedStream) -> bool {
    let (name, mut found) = (&stream.name, MatchSet::default());
    let subject = pull_subject(name, b"_");
    account.sublist.read().match_into(&subject, &mut found);
    found.plain.iter().any(|SubRef(sub)| {
        let has_ended = sub.closed.load(Ordering::Relaxed) || sub.withdrawn.load(Ordering::Relaxed);
        !has_ended && leader_marker_stream(sub) == Some(name.as_bytes())
    })
}

/// Returns the stream `name`, if another server can take over as its leader.
pub(crate) fn replicated_stream(dispatcher: &Dispatcher, name: &[u8]) -> Option<Arc<ReplicatedStream>> {
    let name = std::str::from_utf8(name).ok()?;
    dispatcher
        .broker
        .jetstream()?
        .replicated_stream(&dispatcher.account.name, name)
}

/// Returns the stream that should have received `message`, if that stream can elect a leader. Ignores publishes without
/// a reply subject, so that publishing without subscribers stays cheap.
pub(crate) fn awaited_stream(dispatcher: &Dispatcher, message: &Routed<'_>) -> Option<Arc<ReplicatedStream>> {
    let stream = if let Some(name) = consumer_stream(message.subject) {
        replicated_stream(dispatcher, name)?
    } else {
        message.reply?;
        dispatcher
            .broker
            .jetstream()?
            .replicated_stream_for(&dispatcher.account.name, message.subject)?
    };
    expects_leader(dispatcher, &stream).then_some(stream)
}

/// Whether `stream` still exists, is replicated, and has a quorum online.
pub(crate) fn expects_leader(dispatcher: &Dispatcher, stream: &ReplicatedStream) -> bool {
    let jetstream = dispatcher.broker.jetstream();
    jetstream.is_some_and(|jetstream| jetstream.expects_leader(stream.group))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_calls_for_a_streams_leader_name_their_stream() {
        for (call, stream) in [
            ("CONSUMER.CREATE.S.c.a.b", Some("S")),
            ("STREAM.PURGE.S", Some("S")),
            ("STREAM.LEADER.STEPDOWN.S", None),
            ("STREAM.DELETE.S", None),
            ("DIRECT.GET.S", None),
        ] {
            let subject = format!("{API_PREFIX}{call}");
            assert_eq!(
                called_stream(subject.as_bytes()),
                stream.map(str::as_bytes),
                "{call}"
            );
        }
    }

    #[test]
    fn pulls_and_both_forms_of_acks_name_their_stream() {
        for (subject, stream) in [
            ("$JS.API.CONSUMER.MSG.NEXT.S.c", Some("S")),
            ("$JS.ACK.S.c.1.2.3.4.5", Some("S")),
            ("$JS.ACK.hub.account.S.c.1.2.3.4.5", Some("S")),
            ("$JS.ACK._.account.S.*.*.*.*.*.*.>", Some("S")),
            ("$JS.API.CONSUMER.MSG.NEXT.S", None),
            ("$JS.ACK.S.>", None),
            ("orders.S", None),
        ] {
            assert_eq!(
                consumer_stream(subject.as_bytes()),
                stream.map(str::as_bytes),
                "{subject}"
            );
        }
    }
}
