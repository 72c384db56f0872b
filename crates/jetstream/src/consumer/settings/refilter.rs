//! Keeps the sequence of a key without holes when an ordered consumer's filters become wider. The cursor has run ahead of
//! the keys that wait, and has passed messages that match only now.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use natterjack_ordering::Lanes;
use natterjack_store::{MsgStore, Seq};
use natterjack_subject::{Filter, FilterSet};

use crate::consumer::Consumer;
use crate::consumer::persistence::delta::Change;

/// How far the scan has come with a key.
enum Progress {
    /// Its latest message under the old filters is finished. These have come since, and match only the new ones.
    Finished(Vec<u64>),
    /// One of its messages is pending or waits.
    Open,
}

impl Consumer {
    /// Records the filters under which messages are skipped. If they have changed, first adds the messages that were passed.
    /// The record makes this repeatable after a crash.
    pub(super) fn follow_filters(&mut self, store: &dyn MsgStore) {
        let filters: Vec<&[u8]> = self.filters.filters().iter().map(Filter::as_bytes).collect();
        let (text, recorded) = (&filters.join(&b' '), &self.state.extras().filters);
        if **text == **recorded {
            return;
        }
        let old = recorded
            .split(|byte| *byte == b' ')
            .filter_map(|filter| Filter::parse(filter).ok());
        let old = FilterSet::new(old.collect());
        for sseq in self.passed(&old, store).unwrap_or_default() {
            self.change(Change::Skip { sseq });
            self.add_waiting(1);
            self.num_pending = self.num_pending.saturating_add(1);
        }
        self.change(Change::Filters { text });
    }

    /// The messages before the cursor that do not match the `old` filters, of the keys that are not finished, from each
    /// key's last finished message on.
    fn passed(&self, old: &FilterSet, store: &dyn MsgStore) -> Option<Vec<u64>> {
        (!old.is_all()).then_some(())?;
        let order = self.tracker.as_ref()?.settings.order_by.clone()?;
        let mut keys = Lanes::new(Some(order), std::iter::empty());
        let floor = Seq(self.state.floor.stream);
        let from = store.last_matching(old, floor).unwrap_or_else(|| floor.next());
        let (mut progress, mut passed) = (BTreeMap::new(), Vec::new());
        store.scan(&self.filters, from, &mut |passing| {
            let message = passing.message();
            let (seq, subject) = (message.seq().0, message.subject());
            if seq >= self.cursor() {
                return ControlFlow::Break(());
            }
            let key = keys.name_for(&message);
            let is_open = self.state.pending.contains(seq) || self.is_skipped(seq, subject);
            match progress.get_mut(&key) {
                _ if key.is_empty() => {}
                _ if is_open => {
                    if let Some(Progress::Finished(since)) = progress.insert(key, Progress::Open) {
                        passed.extend(since);
                    }
                }
                _ if old.matches(subject) => drop(progress.insert(key, Progress::Finished(Vec::new()))),
                Some(Progress::Finished(since)) => since.push(seq),
                Some(Progress::Open) => passed.push(seq),
                None => {}
            }
            ControlFlow::Continue(())
        });
        passed.sort_unstable();
        Some(passed)
    }
}
