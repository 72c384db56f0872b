//! Pending messages, by stream sequence. Deliveries ascend and acks mostly come for the first, so this is a deque with
//! holes and not a tree.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use natterjack_subject::effort;

/// Probes of a search that assume consecutive sequences, before it bisects.
const GUESSES: usize = 4;

/// A delivered message without acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Pending {
    /// Sequence in the stream.
    pub(crate) sseq: u64,
    /// Consumer sequence of its first delivery.
    pub(crate) cseq: u64,
    /// When it is redelivered, monotonic nanoseconds.
    pub(crate) due_ns: u64,
    /// When it was delivered last, monotonic nanoseconds.
    pub(crate) sent_ns: u64,
    /// End of a NAK's delay, or 0. Wall clock nanoseconds, because a restart and other servers read it.
    pub(crate) delayed_until: u64,
    /// The worker that got its latest delivery, or 0 if that is not recorded.
    pub(crate) worker: u64,
    /// Consumer sequence of that delivery if it is recorded, and otherwise of an earlier one.
    pub(crate) last_cseq: u64,
    /// Deliveries that do not count against `max_deliver`.
    pub(crate) excused: u32,
    acked: bool,
}

impl Pending {
    pub(crate) const fn new(sseq: u64, cseq: u64, due_ns: u64) -> Self {
        Self {
            sseq,
            cseq,
            due_ns,
            sent_ns: 0,
            delayed_until: 0,
            worker: 0,
            last_cseq: cseq,
            excused: 0,
            acked: false,
        }
    }
}

/// All pending messages of a consumer.
#[derive(Debug, Clone, Default)]
pub(crate) struct PendingMap {
    items: VecDeque<Pending>,
    live: usize,
    /// Number of live items with a `delayed_until`.
    delayed: usize,
    hint: Hint,
}

/// Where the last search ended. A message is looked up several times in a row, and acks come in runs. It is atomic
/// only because the public `State` must stay `Sync`.
#[derive(Debug, Default)]
struct Hint(AtomicUsize);

impl Clone for Hint {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl PendingMap {
    pub(crate) const fn len(&self) -> usize {
        self.live
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.live == 0
    }

    pub(crate) const fn delayed(&self) -> usize {
        self.delayed
    }

    /// Sets the end of a message's delay. Returns `false` if it is not pending.
    pub(crate) fn set_delay(&mut self, sseq: u64, until: u64) -> bool {
        let Some(pending) = self.get_mut(sseq) else {
            return false;
        };
        let before = std::mem::replace(&mut pending.delayed_until, until);
        self.delayed = self.delayed + usize::from(until != 0) - usize::from(before != 0);
        true
    }

    #[inline]
    fn find(&self, sseq: u64) -> Result<usize, usize> {
        effort::spend(1);
        let hint = self.hint.0.load(Relaxed);
        if self.items.get(hint).is_some_and(|p| p.sseq == sseq) {
            return Ok(hint);
        }
        let found = match self.items.back() {
            Some(last) if last.sseq >= sseq => self.search(sseq, hint.min(self.items.len() - 1)),
            _ => Err(self.items.len()),
        };
        self.hint.0.store(found.unwrap_or_else(|at| at), Relaxed);
        found
    }

    /// Searches from position `at`. Sequences ascend, so their difference bounds that of the positions; with few gaps it
    /// is nearly exact.
    fn search(&self, sseq: u64, mut at: usize) -> Result<usize, usize> {
        let (mut low, mut high, mut probes) = (0, self.items.len(), 0);
        while low < high {
            at = if probes < GUESSES {
                at.clamp(low, high - 1)
            } else {
                low.midpoint(high)
            };
            let found = self.items[at].sseq;
            let distance = usize::try_from(found.abs_diff(sseq)).unwrap_or(usize::MAX);
            match found.cmp(&sseq) {
                Ordering::Equal => return Ok(at),
                Ordering::Less => (low, at) = (at + 1, at.saturating_add(distance)),
                Ordering::Greater => (high, at) = (at, at.saturating_sub(distance)),
            }
            probes += 1;
        }
        Err(low)
    }

    pub(crate) fn get(&self, sseq: u64) -> Option<&Pending> {
        self.items.get(self.find(sseq).ok()?).filter(|p| !p.acked)
    }

    pub(crate) fn get_mut(&mut self, sseq: u64) -> Option<&mut Pending> {
        let at = self.find(sseq).ok()?;
        self.items.get_mut(at).filter(|p| !p.acked)
    }

    pub(crate) fn contains(&self, sseq: u64) -> bool {
        self.get(sseq).is_some()
    }

    pub(crate) fn insert(&mut self, pending: Pending) {
        match self.find(pending.sseq) {
            Ok(at) => {
                self.set_delay(pending.sseq, 0);
                self.live += usize::from(self.items[at].acked);
                self.items[at] = pending;
            }
            Err(at) => {
                // A skipped message is delivered late. Reusing a hole saves moving the items after it.
                match self.items.get_mut(at).filter(|next| next.acked) {
                    Some(hole) => *hole = pending,
                    None => self.items.insert(at, pending),
                }
                self.live += 1;
            }
        }
    }

    pub(crate) fn remove(&mut self, sseq: u64) -> Option<Pending> {
        let at = self.find(sseq).ok()?;
        let item = &mut self.items[at];
        if item.acked {
            return None;
        }
        item.acked = true;
        let removed = *item;
        self.live -= 1;
        self.delayed -= usize::from(removed.delayed_until != 0);
        while self.items.front().is_some_and(|p| p.acked) {
            self.items.pop_front();
        }
        if self.items.len() > 64 && self.live * 4 < self.items.len() {
            self.items.retain(|p| !p.acked);
        }
        Some(removed)
    }

    pub(crate) fn first(&self) -> Option<&Pending> {
        self.iter().next()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Pending> {
        self.items
            .iter()
            .inspect(|_| effort::spend(1))
            .filter(|p| !p.acked)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Pending> {
        effort::spend(self.items.len());
        self.items.iter_mut().filter(|p| !p.acked)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn agrees_with_a_map(steps in proptest::collection::vec((any::<bool>(), 0u64..60), 0..300)) {
            let mut map = PendingMap::default();
            let mut model = BTreeMap::new();
            for (add, sseq) in steps {
                if add {
                    map.insert(Pending::new(sseq, sseq + 100, 0));
                    model.insert(sseq, sseq + 100);
                } else {
                    prop_assert_eq!(map.remove(sseq).map(|p| p.cseq), model.remove(&sseq));
                }
                prop_assert_eq!(map.len(), model.len());
                prop_assert_eq!(map.contains(sseq), model.contains_key(&sseq));
                prop_assert_eq!(map.iter().map(|p| p.sseq).collect::<Vec<_>>(), model.keys().copied().collect::<Vec<_>>());
            }
        }
    }
}
