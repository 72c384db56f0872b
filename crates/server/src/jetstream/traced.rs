//! Messages with a trace: the stream's task reports their fate. Slower than the normal path, and only for messages that ask for
//! a trace.

use std::sync::Arc;

use natterjack_jetstream::{Incoming, Verdict};

use super::stream::Stream;
use super::stream_task::StreamTask;
use crate::clock;
use crate::router::lane::Lane;
use crate::router::message::Routed;
use crate::router::trace::{self, Trace};

/// nats-server's text for a duplicate in traces.
const DUPLICATE: &str = "msgid is duplicate";

/// A copy of a traced message for the stream's task.
struct Copied {
    subject: Vec<u8>,
    reply: Option<Vec<u8>>,
    headers: Vec<u8>,
    payload: Vec<u8>,
}

/// Hands a traced message to `stream` once this task has finished its part of the trace.
pub(super) fn take(stream: &Arc<Stream>, message: &Routed<'_>, lane: &mut Lane) -> bool {
    stream.hold_publisher(lane);
    if stream.sheds_message(message) {
        return true;
    }
    let claim = stream.claim(message, lane);
    let Some(trace) = lane.trace.as_mut() else {
        return false;
    };
    let copied = Copied {
        subject: message.subject.to_vec(),
        reply: message.reply.map(<[u8]>::to_vec),
        headers: trace::disabled(message.headers()),
        payload: message.payload().to_vec(),
    };
    let stream = Arc::clone(stream);
    trace.later = Some(Box::new(move |trace| {
        stream.call(move |task| {
            publish(task, &copied, trace);
            drop(claim);
        });
    }));
    true
}

fn publish(task: &mut StreamTask, copied: &Copied, mut trace: Trace) {
    let now = clock::now();
    let (subject, interest) = task.group.destination(now, &copied.subject);
    let verdict = if trace.only {
        None
    } else {
        let incoming = Incoming {
            subject: &copied.subject,
            reply: copied.reply.as_deref(),
            headers: &copied.headers,
            payload: &copied.payload,
        };
        task.group.publish(now, &incoming, &mut task.wire)
    };
    let refused = match &verdict {
        Some(Verdict::Refused(error)) => Some(error.description.to_string()),
        Some(Verdict::Duplicate(_)) => Some(DUPLICATE.to_owned()),
        _ => None,
    };
    let subject = String::from_utf8_lossy(&subject);
    trace.stream(&task.stream.name, &subject, interest, refused.as_deref());
    trace.send(&mut task.wire.lane);
}
