//! Remembers the pull requests that this server has just passed on. If the leader crashes before its followers have copies of
//! them, nobody else can end them, and their clients would wait for their own timeouts.

use std::collections::VecDeque;

use crate::router::lane::Lane;

/// Age up to which a request may be unknown to the followers, nanoseconds.
const RECENT_NS: u64 = 250_000_000;
/// Most remembered requests of an account.
const PULLS_MAX: usize = 1024;
/// Ends a single fetch. A continuous consumer, whose request may have been served or copied, changes nothing for it.
const TIMEOUT: &[u8] =
    b"NATS/1.0 408 Request Timeout\r\nNats-Pending-Messages: 0\r\nNats-Pending-Bytes: 0\r\n\r\n";

#[derive(Debug, Default)]
struct Pull {
    stream: Vec<u8>,
    reply: Vec<u8>,
    until_ns: u64,
}

/// Oldest first.
#[derive(Debug, Default)]
pub(super) struct RecentPulls(VecDeque<Pull>);

impl RecentPulls {
    pub(super) fn push(&mut self, stream: &[u8], reply: &[u8], now_ns: u64) {
        let is_full = self.0.len() >= PULLS_MAX;
        // Reusing the oldest entry saves its allocations.
        let oldest = self.0.pop_front_if(|pull| is_full || pull.until_ns < now_ns);
        let mut pull = oldest.unwrap_or_default();
        stream.clone_into(&mut pull.stream);
        reply.clone_into(&mut pull.reply);
        pull.until_ns = now_ns + RECENT_NS;
        self.0.push_back(pull);
    }

    /// Takes the reply subjects of the recent requests to `stream`, each once.
    pub(super) fn take(&mut self, stream: &[u8], now_ns: u64) -> Vec<Vec<u8>> {
        let is_lost = |pull: &&Pull| pull.stream == stream && pull.until_ns >= now_ns;
        let lost = self.0.iter().filter(is_lost);
        let mut replies: Vec<_> = lost.map(|pull| pull.reply.clone()).collect();
        self.0.retain(|pull| pull.stream != stream);
        replies.sort_unstable();
        replies.dedup();
        replies
    }
}

/// Ends the requests with these reply subjects.
pub(super) fn end(lane: &mut Lane, replies: &[Vec<u8>]) {
    for reply in replies {
        lane.send_status(reply, TIMEOUT);
    }
    lane.flush();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_pulls_of_the_stream_are_ended_and_each_once() {
        let mut pulls = RecentPulls::default();
        pulls.push(b"S", b"old", 0);
        for (stream, reply) in [(b"S", b"a"), (b"T", b"b"), (b"S", b"a")] {
            pulls.push(stream, reply, 10);
        }
        assert_eq!(pulls.take(b"S", RECENT_NS + 1), [b"a"]);
        assert!(pulls.take(b"S", RECENT_NS + 1).is_empty());
        assert_eq!(pulls.take(b"T", RECENT_NS + 1), [b"b"]);
    }

    #[test]
    fn the_number_of_pulls_is_bounded() {
        let mut pulls = RecentPulls::default();
        for n in 0..2 * PULLS_MAX {
            pulls.push(b"S", &n.to_be_bytes(), 0);
        }
        assert_eq!(pulls.take(b"S", 0).len(), PULLS_MAX);
    }
}
