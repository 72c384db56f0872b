//! A bounded cache of match results, keyed by literal subject. A table change invalidates only the results that it
//! affects.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use hashbrown::HashMap;

use super::{MatchSet, Stats};
use crate::effort;
use crate::matches::matches;
use crate::token::is_literal;

/// Maximum cached results, as in nats-server.
pub(super) const ENTRIES_MAX: usize = 1024;
/// Results kept when a full cache is swept.
const ENTRIES_SWEPT: usize = 256;
/// Longest subject whose result is cached, bytes. Each change of a wildcard subscription is compared with them all.
const SUBJECT_BYTES_MAX: usize = 256;

const _: () = assert!(ENTRIES_SWEPT < ENTRIES_MAX);

type Map<S> = HashMap<Box<[u8]>, Arc<MatchSet<S>>, foldhash::fast::RandomState>;

#[derive(Debug)]
pub(super) struct Cache<S> {
    map: Mutex<Map<S>>,
    hits: AtomicU64,
}

impl<S> Default for Cache<S> {
    fn default() -> Self {
        Self {
            map: Mutex::new(HashMap::default()),
            hits: AtomicU64::new(0),
        }
    }
}

impl<S> Cache<S> {
    fn lock(&self) -> MutexGuard<'_, Map<S>> {
        // A cache of results has no invariant that a panic elsewhere could break.
        self.map.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn get(&self, subject: &[u8]) -> Option<Arc<MatchSet<S>>> {
        let hit = self.lock().get(subject).map(Arc::clone);
        if hit.is_some() {
            self.hits.fetch_add(1, Ordering::Relaxed);
        }
        hit
    }

    pub(super) fn put(&self, subject: &[u8], found: &Arc<MatchSet<S>>) {
        if subject.len() > SUBJECT_BYTES_MAX {
            return;
        }
        let mut map = self.lock();
        if map.len() >= ENTRIES_MAX {
            let mut left = 0;
            map.retain(|_, _| {
                left += 1;
                left <= ENTRIES_SWEPT
            });
        }
        map.insert(subject.into(), Arc::clone(found));
    }

    /// Removes the results that a change to subscriptions on `filter` affects.
    pub(super) fn invalidate(&self, filter: &[u8]) {
        let mut map = self.lock();
        if map.is_empty() {
            return;
        }
        if is_literal(filter) {
            map.remove(filter);
        } else {
            // Comparing the bytes before the first wildcard is much cheaper than matching, and rules out most subjects.
            let literal = filter.split(|byte| matches!(byte, b'*' | b'>')).next();
            let prefix = literal.unwrap_or_default();
            effort::spend(map.len());
            map.retain(|subject, _| !(subject.starts_with(prefix) && matches(subject, filter)));
        }
    }

    pub(super) fn clear(&self) {
        self.lock().clear();
    }

    #[expect(clippy::cast_precision_loss, reason = "monitoring figures")]
    pub(super) fn fill_stats(&self, stats: &mut Stats, matches: u64) {
        let map = self.lock();
        stats.num_cache = map.len();
        if matches > 0 {
            stats.cache_hit_rate = self.hits.load(Ordering::Relaxed) as f64 / matches as f64;
        }
        let fanout =
            |m: &Arc<MatchSet<S>>| m.plain.len() + m.queues.iter().map(|q| q.members.len()).sum::<usize>();
        stats.max_fanout = map.values().map(fanout).max().unwrap_or(0);
        if !map.is_empty() {
            stats.avg_fanout = map.values().map(fanout).sum::<usize>() as f64 / map.len() as f64;
        }
    }
}
