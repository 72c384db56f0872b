//! Caches the consumer names of every stream on every server, so that the meta leader can list them while all of a
//! stream's peers are offline.
//!
//! Stream leaders record the names after changes, and the other servers poll for updates. The cache is in memory only
//! and may be stale, so no decision may depend on it.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use natterjack_raft::member::ServerId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::requests;
use crate::reconcile::node::ClusterNode;
use crate::stream::requests::Query;

/// Interval of recording and polling.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Delay per consumer before a stream's names are recorded again. It bounds the cost of short-lived consumers.
const DELAY_PER_CONSUMER: Duration = Duration::from_millis(1);
/// Upper bound of that delay.
const DELAY_MAX: Duration = Duration::from_secs(30);
/// Maximum bytes of names per stream, and per reply.
const BYTES_MAX: usize = 1024 * 1024;
/// Bytes that a stream takes in a reply in addition to its names.
const STREAM_OVERHEAD_BYTES: usize = 32;
/// Terminates each name. Consumer names cannot contain it.
const TERMINATOR: char = '.';

/// How far a server has fetched the updates of another server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cursor {
    /// The other server's incarnation, since its versions restart at 1 with each start.
    run: u64,
    number: u64,
}

/// The streams whose consumers have changed since a [`Cursor`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NameUpdates {
    upto: Cursor,
    /// Group ids with their consumer names; `None` if the names exceed [`BYTES_MAX`].
    streams: Vec<(u64, Option<String>)>,
}

/// The consumer names of a stream that this server leads.
#[derive(Debug)]
struct Recorded {
    version: u64,
    names: Option<String>,
    /// Earliest time at which the names are recorded again.
    next_update: Instant,
}

#[derive(Debug, Default)]
struct Names {
    /// Version of the latest record.
    last_version: u64,
    led: HashMap<u64, Recorded>,
    /// Names fetched from other servers, by group id.
    fetched: HashMap<u64, String>,
}

/// Consumer names by the group id of their stream.
#[derive(Debug)]
pub(crate) struct ConsumerNames {
    incarnation: u64,
    names: Mutex<Names>,
}

impl ConsumerNames {
    pub(crate) fn new() -> Self {
        Self {
            incarnation: rand::random(),
            names: Mutex::default(),
        }
    }

    /// The sorted consumer names of a stream that another server led; `None` if none were fetched.
    pub(crate) fn get(&self, group: u64) -> Option<Vec<String>> {
        let names = self.names.lock().fetched.get(&group)?.clone();
        Some(names.split_terminator(TERMINATOR).map(str::to_owned).collect())
    }

    /// The number of fetched names of a stream, or 0.
    pub(crate) fn count(&self, group: u64) -> u64 {
        let names = self.names.lock();
        let fetched = names.fetched.get(&group);
        fetched.map_or(0, |names| names.matches(TERMINATOR).count() as u64)
    }

    fn is_due(&self, group: u64, now: Instant) -> bool {
        self.names
            .lock()
            .led
            .get(&group)
            .is_none_or(|recorded| recorded.next_update <= now)
    }

    /// Records the consumer names of a stream that this server leads.
    pub(crate) fn record<'a>(&self, group: u64, consumers: impl Iterator<Item = &'a str>, now: Instant) {
        let (mut text, mut delay) = (String::new(), Duration::ZERO);
        for name in consumers {
            text.push_str(name);
            text.push(TERMINATOR);
            delay += DELAY_PER_CONSUMER;
            if text.len() > BYTES_MAX {
                break;
            }
        }
        let mut names = self.names.lock();
        names.last_version += 1;
        let recorded = Recorded {
            version: names.last_version,
            names: (text.len() <= BYTES_MAX).then_some(text),
            next_update: now + delay.min(DELAY_MAX),
        };
        names.led.insert(group, recorded);
    }

    /// Returns the oldest records after `since` that fit in one reply.
    fn updates_since(&self, since: Cursor) -> NameUpdates {
        let mut number = if since.run == self.incarnation {
            since.number
        } else {
            0
        };
        let names = self.names.lock();
        let mut newer: Vec<_> = names
            .led
            .iter()
            .filter(|(_, recorded)| recorded.version > number)
            .collect();
        newer.sort_unstable_by_key(|(_, recorded)| recorded.version);
        let (mut streams, mut bytes) = (Vec::new(), 0);
        for (group, recorded) in newer {
            bytes += STREAM_OVERHEAD_BYTES + recorded.names.as_ref().map_or(0, String::len);
            if bytes > BYTES_MAX && !streams.is_empty() {
                break;
            }
            streams.push((*group, recorded.names.clone()));
            number = recorded.version;
        }
        let upto = Cursor {
            run: self.incarnation,
            number,
        };
        NameUpdates { upto, streams }
    }

    /// Applies another server's updates. Returns the cursor for the next request to that server.
    fn apply(&self, updates: NameUpdates) -> Cursor {
        let fetched = &mut self.names.lock().fetched;
        for (group, names) in updates.streams {
            match names {
                Some(names) => {
                    natterjack_net::debug!(
                        "The leader of group {group} names {} consumers",
                        names.matches(TERMINATOR).count()
                    );
                    fetched.insert(group, names);
                }
                None => drop(fetched.remove(&group)),
            }
        }
        updates.upto
    }

    /// Handles [`requests::ChangedNames`].
    pub(super) fn led_updates_since(&self, node: &ClusterNode, since: Cursor) -> NameUpdates {
        let mut updates = self.updates_since(since);
        // The records of a former leader must not overwrite those of its successor.
        updates.streams.retain(|(group, _)| {
            node.local_replicas
                .get(*group)
                .is_some_and(|replica| replica.leads())
        });
        updates
    }

    /// Records the consumer names of the streams that this server leads, where they have changed.
    fn record_led(self: &Arc<Self>, node: &ClusterNode) {
        let led = node.local_replicas.matching(|replica| replica.leads());
        let is_led = |group: &u64| led.binary_search_by_key(group, |(id, _)| *id).is_ok();
        self.names.lock().led.retain(|group, _| is_led(group));
        let now = Instant::now();
        for (group, replica) in led {
            let has_changed = &replica.stream.consumer_names_changed;
            if !self.is_due(group, now) || !has_changed.swap(false, Ordering::Relaxed) {
                continue;
            }
            let cache = Arc::clone(self);
            replica.stream.send(Query::RecordNames { cache, group, now });
        }
    }

    /// Fetches the updates of all other online servers.
    async fn fetch(&self, node: &ClusterNode, cursors: &mut HashMap<ServerId, Cursor>) {
        let mut others = node.peers.online_servers();
        others.remove(&node.peers.me());
        let calls = others.into_iter().map(|server| {
            let since = cursors.get(&server).copied().unwrap_or_default();
            async move {
                let updates = node
                    .send_request(server, &requests::ChangedNames { since })
                    .await?;
                Some((server, self.apply(updates)))
            }
        });
        let advanced = join_all(calls).await;
        cursors.extend(advanced.into_iter().flatten());
    }

    /// Drops the names of deleted streams. Group ids above `applied` are kept: the local meta state has not seen their
    /// creation yet.
    fn prune(&self, node: &ClusterNode, applied: u64) {
        let mut deleted: Vec<u64> = self.names.lock().fetched.keys().copied().collect();
        node.meta
            .read(|registry| deleted.retain(|group| *group <= applied && registry.group(*group).is_none()));
        let fetched = &mut self.names.lock().fetched;
        for group in deleted {
            fetched.remove(&group);
        }
    }
}

/// Records and fetches consumer names until JetStream shuts down.
pub(crate) async fn sync_loop(node: Weak<ClusterNode>) {
    let (mut cursors, mut checked) = (HashMap::new(), 0);
    loop {
        tokio::time::sleep(SYNC_INTERVAL).await;
        let Some(node) = node.upgrade() else { return };
        node.consumer_names.record_led(&node);
        node.consumer_names.fetch(&node, &mut cursors).await;
        let applied = node.meta.applied();
        if std::mem::replace(&mut checked, applied) != applied {
            node.consumer_names.prune(&node, applied);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(leader: &ConsumerNames, group: u64, names: &[&str]) {
        leader.record(group, names.iter().copied(), Instant::now());
    }

    #[test]
    fn only_changed_streams_are_sent_again() {
        let (leader, other) = (ConsumerNames::new(), ConsumerNames::new());
        record(&leader, 4, &["a", "b"]);
        record(&leader, 5, &[]);
        let cursor = other.apply(leader.updates_since(Cursor::default()));
        assert_eq!(
            (other.get(4).unwrap(), other.count(4)),
            (vec!["a".into(), "b".into()], 2)
        );
        assert_eq!((other.get(5), other.get(6)), (Some(Vec::new()), None));
        assert!(leader.updates_since(cursor).streams.is_empty());
        record(&leader, 4, &["b"]);
        assert_eq!(leader.updates_since(cursor).streams, [(4, Some("b.".into()))]);
    }

    #[test]
    fn a_restarted_leader_sends_everything() {
        let (before, after) = (ConsumerNames::new(), ConsumerNames::new());
        record(&before, 4, &["a"]);
        record(&after, 4, &["b"]);
        let cursor = before.updates_since(Cursor::default()).upto;
        assert_eq!(after.updates_since(cursor).streams.len(), 1);
    }

    #[test]
    fn reply_and_stream_sizes_are_bounded() {
        let (leader, other) = (ConsumerNames::new(), ConsumerNames::new());
        let name = "c".repeat(99);
        record(&leader, 4, &vec![name.as_str(); 10_000]);
        record(&leader, 5, &vec![name.as_str(); 10_000]);
        let cursor = other.apply(leader.updates_since(Cursor::default()));
        assert_eq!((other.count(4), other.get(5)), (10_000, None));
        record(&leader, 4, &vec![name.as_str(); 11_000]);
        other.apply(leader.updates_since(cursor));
        assert_eq!((other.get(4), other.count(5)), (None, 10_000));
    }

    #[test]
    fn streams_with_many_consumers_are_recorded_less_often() {
        let (leader, now) = (ConsumerNames::new(), Instant::now());
        leader.record(4, std::iter::repeat_n("c", 10_000), now);
        let is_due = |seconds| leader.is_due(4, now + Duration::from_secs(seconds));
        assert!(!is_due(9) && is_due(10) && leader.is_due(5, now));
    }
}
