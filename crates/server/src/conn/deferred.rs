//! Defers a client's publishes, pulls and acks while their stream changes its leader, instead of answering 503.
//!
//! Only a message that no subscriber took is routed again, so nobody gets it twice. Later messages of the connection for the
//! same stream queue behind it and keep their order; its other traffic goes on.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use natterjack_jetstream::meta::Assigned;
use parking_lot::Mutex;

use super::Conn;
use super::publish::say_no_responders;
use super::session::Session;
use crate::clock;
use crate::jetstream::leaderless::{self, is_for_consumer, is_for_stream};
use crate::router::lane::Lane;
use crate::router::message::Routed;

/// Longest wait of a publish for a leader, nanoseconds. Official clients give up after 5 s.
const WAIT_NS: u64 = 3_000_000_000;
/// The same for pulls and acks, which outlasts an election on slow disks. Go's `Consume` rests for 30 s after a 503.
const CONSUMER_WAIT_NS: u64 = 20_000_000_000;
/// Most memory for the deferred messages of one connection, bytes.
const BYTES_MAX: usize = 8 * 1024 * 1024;
/// Delay between two attempts to route the oldest message of a stream.
const RETRY_DELAY: Duration = Duration::from_millis(5);

#[derive(Debug)]
struct Message {
    stream: Arc<Assigned>,
    subject: Vec<u8>,
    reply: Option<Vec<u8>>,
    headers_len: usize,
    body: Vec<u8>,
    until_ns: u64,
}

impl Message {
    fn size(&self) -> usize {
        size_of::<Self>() + self.subject.len() + self.reply.as_ref().map_or(0, Vec::len) + self.body.len()
    }
}

/// The deferred messages of a connection, oldest first. A task retries them while there are any.
#[derive(Debug, Default)]
pub(super) struct Deferred {
    messages: VecDeque<Message>,
    /// Streams of the messages since the queue was last empty.
    streams: Vec<Arc<Assigned>>,
    bytes: usize,
}

impl Deferred {
    /// Queues `message`; returns `false` if there is no room.
    fn push(&mut self, stream: Arc<Assigned>, message: &Routed<'_>) -> bool {
        if self.bytes >= BYTES_MAX {
            return false;
        }
        if !self.streams.iter().any(|known| known.group == stream.group) {
            self.streams.push(Arc::clone(&stream));
        }
        let wait_ns = if is_for_consumer(message.subject) {
            CONSUMER_WAIT_NS
        } else {
            WAIT_NS
        };
        let message = Message {
            stream,
            subject: message.subject.to_vec(),
            reply: message.reply.map(<[u8]>::to_vec),
            headers_len: message.headers_len,
            body: message.body.to_vec(),
            until_ns: clock::mono() + wait_ns,
        };
        self.bytes += message.size();
        self.messages.push_back(message);
        true
    }

    /// Routes the messages of each stream up to the first that has to wait longer, and gives up on those whose time is over.
    /// Returns whether any is left.
    fn retry(&mut self, lane: &mut Lane, conn: &Arc<Conn>, wants_status: bool) -> bool {
        let (now, mut waiting_streams) = (clock::mono(), Vec::new());
        self.messages.retain(|message| {
            let (is_in_time, is_behind) = (
                now < message.until_ns,
                waiting_streams.contains(&message.stream.group),
            );
            if is_behind && is_in_time {
                return true;
            }
            // Checked before routing, so that a leader elected between the two steps gets the retry instead of causing a 503.
            let may_wait = is_in_time && leaderless::expects_leader(lane, &message.stream);
            let is_taken = !is_behind
                && lane.route(&Routed {
                    subject: &message.subject,
                    reply: message.reply.as_deref(),
                    headers_len: message.headers_len,
                    body: &message.body,
                    from: Some(conn),
                    ..Routed::default()
                });
            if !is_taken && may_wait {
                waiting_streams.push(message.stream.group);
                return true;
            }
            if let Some(reply) = message.reply.as_deref().filter(|_| !is_taken && wants_status) {
                say_no_responders(lane, conn, reply, &message.subject);
            }
            self.bytes -= message.size();
            false
        });
        lane.flush();
        !self.messages.is_empty()
    }
}

impl Session {
    /// Queues `message` if earlier ones for its stream are deferred. Returns whether it did.
    pub(super) fn defer_behind_others(&mut self, message: &Routed<'_>) -> bool {
        let Some(shared) = &self.deferred else {
            return false;
        };
        let mut deferred = shared.lock();
        if deferred.messages.is_empty() {
            drop(deferred);
            self.deferred = None;
            return false;
        }
        let mut streams = deferred.streams.iter();
        let stream = streams.find(|stream| is_for_stream(stream, message.subject));
        stream
            .cloned()
            .is_some_and(|stream| deferred.push(stream, message))
    }

    /// Queues `message`, which nobody took, if its stream is about to have a leader. Returns whether it did.
    pub(super) fn defer(&mut self, message: &Routed<'_>) -> bool {
        let Some(stream) = leaderless::awaited_stream(&self.lane, message) else {
            return false;
        };
        let shared = Arc::clone(self.deferred.get_or_insert_default());
        let mut deferred = shared.lock();
        let is_first = deferred.messages.is_empty();
        let is_queued = deferred.push(stream, message);
        drop(deferred);
        if is_first {
            let lane = Lane::new(&self.lane.server, &self.lane.account);
            let conn = Arc::clone(&self.conn);
            tokio::spawn(retry_all(shared, lane, conn, self.connect.no_responders));
        }
        is_queued
    }
}

async fn retry_all(deferred: Arc<Mutex<Deferred>>, mut lane: Lane, conn: Arc<Conn>, wants_status: bool) {
    while deferred.lock().retry(&mut lane, &conn, wants_status) {
        clock::pause(RETRY_DELAY).await;
    }
}
