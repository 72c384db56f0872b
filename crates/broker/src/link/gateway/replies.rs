//! Reply subjects across clusters. `_GR_.<cluster>.<server>.<reply>` names the requester's server, so that a response
//! can be routed before the requester's interest has propagated. The responder sees the original reply subject; its
//! server caches the prefixed one for a few seconds.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};

use natterjack_subject::names::name_hash;
use parking_lot::Mutex;

/// Prefix of gateway reply subjects.
pub(crate) const PREFIX: &[u8] = b"_GR_.";
/// Length of the cluster and server hashes in a gateway reply subject.
const HASH_LEN: usize = 6;
/// How long a reply subject is cached at least, in nanoseconds. It expires after twice that.
const TTL_NS: u64 = 2_000_000_000;
/// Most reply subjects cached per [`TTL_NS`].
const REPLIES_MAX: usize = 64 * 1024;

/// Hashes a cluster name or a server id for a gateway reply subject.
pub(crate) fn hash(name: &str) -> Box<[u8]> {
    name_hash(name, HASH_LEN).into_bytes().into()
}

/// The parts of a gateway reply subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GatewayReply<'a> {
    /// Hash of the requester's cluster.
    pub cluster: &'a [u8],
    /// Hash of the requester's server.
    pub server: &'a [u8],
    /// Original reply subject.
    pub(crate) reply: &'a [u8],
}

impl<'a> GatewayReply<'a> {
    /// Returns `None` if `subject` is not a gateway reply subject.
    pub(crate) fn parse(subject: &'a [u8]) -> Option<Self> {
        let rest = subject.strip_prefix(PREFIX)?;
        let (cluster, rest) = rest.split_at_checked(HASH_LEN)?;
        let (server, rest) = rest.strip_prefix(b".")?.split_at_checked(HASH_LEN)?;
        let reply = rest.strip_prefix(b".").filter(|reply| !reply.is_empty())?;
        Some(Self {
            cluster,
            server,
            reply,
        })
    }
}

#[derive(Debug, Default)]
struct Generations {
    current: HashMap<Box<[u8]>, Box<[u8]>>,
    previous: HashMap<Box<[u8]>, Box<[u8]>>,
    rotated_ns: u64,
}

impl Generations {
    /// Starts a new generation if one is due, which expires the oldest entries.
    fn rotate(&mut self, now_ns: u64) {
        let age = now_ns.saturating_sub(self.rotated_ns);
        if age < TTL_NS {
            return;
        }
        self.previous = std::mem::take(&mut self.current);
        if age >= 2 * TTL_NS {
            self.previous.clear();
        }
        self.rotated_ns = now_ns;
    }
}

/// Gateway reply subjects of requesters in other clusters, by original reply subject.
#[derive(Debug, Default)]
pub(crate) struct ReplyCache {
    /// Whether the cache has entries. Checked on every publish, without the lock.
    has_entries: AtomicBool,
    generations: Mutex<Generations>,
}

impl ReplyCache {
    /// Maps `original` to `prefixed`. A full cache drops the entry, since ordinary interest delivers the response too.
    pub(crate) fn insert(&self, original: &[u8], prefixed: &[u8], now_ns: u64) {
        let mut generations = self.generations.lock();
        generations.rotate(now_ns);
        if generations.current.len() < REPLIES_MAX {
            generations.current.insert(original.into(), prefixed.into());
            self.has_entries.store(true, Ordering::Release);
        }
    }

    /// The gateway reply subject for `original`, if a requester in another cluster used it recently.
    pub(crate) fn get(&self, original: &[u8], now_ns: impl FnOnce() -> u64) -> Option<Box<[u8]>> {
        if !self.has_entries.load(Ordering::Acquire) {
            return None;
        }
        let mut generations = self.generations.lock();
        generations.rotate(now_ns());
        if generations.current.is_empty() && generations.previous.is_empty() {
            self.has_entries.store(false, Ordering::Release);
        }
        generations
            .current
            .get(original)
            .or_else(|| generations.previous.get(original))
            .cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_name_the_requester_as_nats_server_does() {
        assert_eq!((&*hash("GA"), &*hash("GB")), (&b"F2cAWZ"[..], &b"u4xB6R"[..]));
        let origin = GatewayReply::parse(b"_GR_.F2cAWZ.SrYTpb._INBOX.a.b").unwrap();
        assert_eq!(
            (origin.cluster, origin.server, origin.reply),
            (&b"F2cAWZ"[..], &b"SrYTpb"[..], &b"_INBOX.a.b"[..])
        );
        for wrong in [
            "_INBOX.a",
            "_GR_.",
            "_GR_.F2cAWZ",
            "_GR_.F2cAWZ.SrYTpb",
            "_GR_.F2cAWZ.SrYTpb.",
            "_GR_.a.b.c",
        ] {
            assert_eq!(GatewayReply::parse(wrong.as_bytes()), None, "{wrong}");
        }
    }

    #[test]
    fn cached_replies_expire() {
        let replies = ReplyCache::default();
        let get = |at: u64| replies.get(b"r", || at * 1_000_000);
        assert_eq!(get(0), None);
        replies.insert(b"r", b"_GR_.x", 10_000_000_000);
        assert!(get(10_000).is_some() && get(11_999).is_some() && get(12_100).is_some());
        assert_eq!(get(14_200), None);
        assert!(!replies.has_entries.load(Ordering::Relaxed));
        for n in 0..2 * REPLIES_MAX {
            replies.insert(n.to_string().as_bytes(), b"f", 20_000_000_000);
        }
        assert_eq!(replies.generations.lock().current.len(), REPLIES_MAX);
    }
}
