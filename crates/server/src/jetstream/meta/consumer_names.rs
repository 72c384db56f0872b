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

use super::group::MetaGroup;
use super::requests;
use crate::clock;

/// Interval of recording and polling.
const AGAIN: Duration = Duration::from_secs(1);
/// Delay per consumer before a stream's names are recorded again. It bounds the cost of short-lived consumers.
const PAUSE_EACH: Duration = Duration::from_millis(1);
/// Upper bound of that delay.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Maximum bytes of names per stream, and per reply.
const BYTES_MAX: usize = 1024 * 1024;
/// Bytes that a stream takes in a reply in addition to its names.
const STREAM_BYTES: usize = 32;
/// Terminates each name. Consumer names cannot contain it.
const END: char = '.';

/// How far a server has fetched the updates of another server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cursor {
    /// The other server's incarnation, since its versions restart at 1 with each start.
    run: u64,
    number: u64,
}

/// The streams whose consumers have changed since a [`Cursor`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct News {
    upto: Cursor,
    /// Group ids with their consumer names; `None` if the names exceed [`BYTES_MAX`].
    streams: Vec<(u64, Option<String>)>,
}

/// The consumer names of a stream that this server leads.
#[derive(Debug)]
struct Noted {
    number: u64,
    names: Option<String>,
    /// Earliest time at which the names are recorded again.
    due: Instant,
}

#[derive(Debug, Default)]
struct Names {
    /// Version of the latest record.
    last: u64,
    led: HashMap<u64, Noted>,
    /// Names fetched from other servers, by group id.
    fetched: HashMap<u64, String>,
}

/// Consumer names by the group id of their stream.
#[derive(Debug)]
pub(crate) struct ConsumerNames {
    run: u64,
    names: Mutex<Names>,
}

impl ConsumerNames {
    pub(super) fn new() -> Self {
        Self {
            run: rand::random(),
            names: Mutex::default(),
        }
    }

    /// The sorted consumer names of a stream that another server led; `None` if none were fetched.
    pub(crate) fn of(&self, group: u64) -> Option<Vec<String>> {
        let names = self.names.lock().fetched.get(&group)?.clone();
        Some(names.split_terminator(END).map(str::to_owned).collect())
    }

    /// The number of fetched names of a stream, or 0.
    pub(crate) fn count(&self, group: u64) -> u64 {
        let names = self.names.lock();
        let fetched = names.fetched.get(&group);
        fetched.map_or(0, |names| names.matches(END).count() as u64)
    }

    fn is_due(&self, group: u64, now: Instant) -> bool {
        self.names
            .lock()
            .led
            .get(&group)
            .is_none_or(|noted| noted.due <= now)
    }

    /// Records the consumer names of a stream that this server leads.
    fn note<'a>(&self, group: u64, consumers: impl Iterator<Item = &'a str>, now: Instant) {
        let (mut text, mut pause) = (String::new(), Duration::ZERO);
        for name in consumers {
            text.push_str(name);
            text.push(END);
            pause += PAUSE_EACH;
            if text.len() > BYTES_MAX {
                break;
            }
        }
        let mut names = self.names.lock();
        names.last += 1;
        let noted = Noted {
            number: names.last,
            names: (text.len() <= BYTES_MAX).then_some(text),
            due: now + pause.min(PAUSE_MAX),
        };
        names.led.insert(group, noted);
    }

    /// Returns the oldest records after `since` that fit in one reply.
    fn news(&self, since: Cursor) -> News {
        let mut number = if since.run == self.run { since.number } else { 0 };
        let names = self.names.lock();
        let mut newer: Vec<_> = names
            .led
            .iter()
            .filter(|(_, noted)| noted.number > number)
            .collect();
        newer.sort_unstable_by_key(|(_, noted)| noted.number);
        let (mut streams, mut bytes) = (Vec::new(), 0);
        for (group, noted) in newer {
            bytes += STREAM_BYTES + noted.names.as_ref().map_or(0, String::len);
            if bytes > BYTES_MAX && !streams.is_empty() {
                break;
            }
            streams.push((*group, noted.names.clone()));
            number = noted.number;
        }
        let upto = Cursor {
            run: self.run,
            number,
        };
        News { upto, streams }
    }

    /// Applies another server's updates. Returns the cursor for the next request to that server.
    fn take_in(&self, news: News) -> Cursor {
        let fetched = &mut self.names.lock().fetched;
        for (group, names) in news.streams {
            match names {
                Some(names) => {
                    tracing::debug!(
                        "The leader of group {group} names {} consumers",
                        names.matches(END).count()
                    );
                    fetched.insert(group, names);
                }
                None => drop(fetched.remove(&group)),
            }
        }
        news.upto
    }
}

impl MetaGroup {
    /// Handles [`requests::ChangedNames`].
    pub(super) fn news_of_consumers(&self, since: Cursor) -> News {
        let mut news = self.consumer_names.news(since);
        // The records of a former leader must not overwrite those of its successor.
        news.streams
            .retain(|(group, _)| self.held.get(*group).is_some_and(|replica| replica.leads()));
        news
    }

    /// Records the consumer names of the streams that this server leads, where they have changed.
    fn note_consumers(&self) {
        let mut led = self.held.all();
        led.retain(|(_, replica)| replica.leads());
        let is_led = |group: &u64| led.binary_search_by_key(group, |(number, _)| *number).is_ok();
        self.consumer_names
            .names
            .lock()
            .led
            .retain(|group, _| is_led(group));
        let now = Instant::now();
        for (group, replica) in led {
            let has_changed = &replica.stream.has_new_names;
            if !self.consumer_names.is_due(group, now) || !has_changed.swap(false, Ordering::Relaxed) {
                continue;
            }
            let names = Arc::clone(&self.consumer_names);
            replica.stream.call(move |task| {
                if !task.follows {
                    names.note(group, task.group.consumers().list().map(|(name, _)| name), now);
                }
            });
        }
    }

    /// Fetches the updates of all other online servers.
    async fn fetch_consumers(&self, cursors: &mut HashMap<ServerId, Cursor>) {
        let mut others = self.peers.there();
        others.remove(&self.peers.me());
        let asked = others.into_iter().map(|server| {
            let since = cursors.get(&server).copied().unwrap_or_default();
            async move {
                let news = self.ask(server, &requests::ChangedNames { since }).await?;
                Some((server, self.consumer_names.take_in(news)))
            }
        });
        let moved = join_all(asked).await;
        cursors.extend(moved.into_iter().flatten());
    }

    /// Drops the names of deleted streams. Group ids above `applied` are kept: the local meta state has not seen their
    /// creation yet.
    fn forget_consumers(&self, applied: u64) {
        let mut gone: Vec<u64> = self.consumer_names.names.lock().fetched.keys().copied().collect();
        self.read(|registry| gone.retain(|group| *group <= applied && registry.group(*group).is_none()));
        let fetched = &mut self.consumer_names.names.lock().fetched;
        for group in gone {
            fetched.remove(&group);
        }
    }
}

/// Records and fetches consumer names until JetStream shuts down.
pub(super) async fn share(group: Weak<MetaGroup>) {
    let (mut cursors, mut checked) = (HashMap::new(), 0);
    loop {
        clock::pause(AGAIN).await;
        let Some(group) = group.upgrade() else { return };
        group.note_consumers();
        group.fetch_consumers(&mut cursors).await;
        let applied = group.applied();
        if std::mem::replace(&mut checked, applied) != applied {
            group.forget_consumers(applied);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(leader: &ConsumerNames, group: u64, names: &[&str]) {
        leader.note(group, names.iter().copied(), Instant::now());
    }

    #[test]
    fn only_changed_streams_are_told_again() {
        let (leader, other) = (ConsumerNames::new(), ConsumerNames::new());
        note(&leader, 4, &["a", "b"]);
        note(&leader, 5, &[]);
        let cursor = other.take_in(leader.news(Cursor::default()));
        assert_eq!(
            (other.of(4).unwrap(), other.count(4)),
            (vec!["a".into(), "b".into()], 2)
        );
        assert_eq!((other.of(5), other.of(6)), (Some(Vec::new()), None));
        assert!(leader.news(cursor).streams.is_empty());
        note(&leader, 4, &["b"]);
        assert_eq!(leader.news(cursor).streams, [(4, Some("b.".into()))]);
    }

    #[test]
    fn a_restarted_leader_tells_everything() {
        let (before, after) = (ConsumerNames::new(), ConsumerNames::new());
        note(&before, 4, &["a"]);
        note(&after, 4, &["b"]);
        let cursor = before.news(Cursor::default()).upto;
        assert_eq!(after.news(cursor).streams.len(), 1);
    }

    #[test]
    fn answers_and_streams_are_bounded() {
        let (leader, other) = (ConsumerNames::new(), ConsumerNames::new());
        let name = "c".repeat(99);
        note(&leader, 4, &vec![name.as_str(); 10_000]);
        note(&leader, 5, &vec![name.as_str(); 10_000]);
        let cursor = other.take_in(leader.news(Cursor::default()));
        assert_eq!((other.count(4), other.of(5)), (10_000, None));
        note(&leader, 4, &vec![name.as_str(); 11_000]);
        other.take_in(leader.news(cursor));
        assert_eq!((other.of(4), other.count(5)), (None, 10_000));
    }

    #[test]
    fn many_consumers_are_noted_seldom() {
        let (leader, now) = (ConsumerNames::new(), Instant::now());
        leader.note(4, std::iter::repeat_n("c", 10_000), now);
        let is_due = |seconds| leader.is_due(4, now + Duration::from_secs(seconds));
        assert!(!is_due(9) && is_due(10) && leader.is_due(5, now));
    }
}
