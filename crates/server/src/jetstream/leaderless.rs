//! Recognises messages that nobody took only because their stream is between two leaders.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_jetstream::meta::Assigned;
use natterjack_jsapi::ack::AckSubject;
use natterjack_subject::{is_subset, tokens};

use crate::router::lane::Lane;
use crate::router::message::Routed;

const PULL_PREFIX: &[u8] = b"$JS.API.CONSUMER.MSG.NEXT.";
const ACK_PREFIX: &[u8] = b"$JS.ACK.";

/// Whether `subject` is that of a pull request or an ack.
pub(crate) fn is_for_consumer(subject: &[u8]) -> bool {
    subject.starts_with(PULL_PREFIX) || subject.starts_with(ACK_PREFIX)
}

/// Whether `subject` is that of a publish, a pull request or an ack for `stream`.
pub(crate) fn is_for_stream(stream: &Assigned, subject: &[u8]) -> bool {
    let name = stream.config.name.as_bytes();
    if let Some(rest) = subject.strip_prefix(PULL_PREFIX) {
        return tokens(rest).count() == 2 && tokens(rest).next() == Some(name);
    }
    if subject.starts_with(ACK_PREFIX) {
        return AckSubject::parse(subject).is_some_and(|ack| ack.stream == name);
    }
    let mut filters = stream.config.subjects.iter();
    filters.any(|filter| is_subset(subject, filter.as_bytes()))
}

/// The stream whose next leader would take `message`, if one is expected. Of messages without a reply subject only acks
/// count, so that plain publishes without subscribers stay cheap.
pub(crate) fn awaited_stream(lane: &Lane, message: &Routed<'_>) -> Option<Arc<Assigned>> {
    if message.reply.is_none() && !message.subject.starts_with(ACK_PREFIX) {
        return None;
    }
    let jetstream = lane.server.jetstream()?;
    let stream = jetstream.group()?.read(|registry| {
        let mut streams = registry.of_account(&lane.account.name);
        streams
            .find(|stream| is_for_stream(stream, message.subject))
            .cloned()
    })?;
    expects_leader(lane, &stream).then_some(stream)
}

/// Whether `stream` exists, has a quorum online, and is not served from here.
pub(crate) fn expects_leader(lane: &Lane, stream: &Assigned) -> bool {
    let expects = || {
        let jetstream = lane.server.jetstream()?;
        jetstream.account(&stream.account).filter(|a| a.is_enabled())?;
        let meta = jetstream.group()?;
        let (stream, is_moving) = meta.read(|registry| {
            let is_moving = registry.origin(stream.group).is_some();
            Some((Arc::clone(registry.group(stream.group)?), is_moving))
        })?;
        let is_served_here = meta.held.get(stream.group).is_some_and(|replica| {
            replica.leads() && replica.stream.is_subscribed_as_leader.load(Ordering::Acquire)
        });
        let online = meta.peers.there().intersection(&stream.members).count();
        let has_successors = stream.members.len() > 1 || is_moving;
        Some(has_successors && !is_served_here && online * 2 > stream.members.len())
    };
    expects().unwrap_or(false)
}
