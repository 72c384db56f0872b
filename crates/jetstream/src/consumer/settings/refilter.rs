//! Keeps the sequence of a key without holes when an ordered consumer's filters become wider. The cursor has run ahead of
//! the keys that wait, and has passed messages that match only now.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use natterjack_ordering::Lanes;
use natterjack_store::{Cold, MsgStore, Seq};
use natterjack_subject::{Filter, FilterSet};

use super::Rebuild;
use crate::consumer::Consumer;
use crate::consumer::persistence::delta::Change;
use crate::stream::is_stored;

/// How far the scan has come with a key.
#[derive(Debug)]
enum Progress {
    /// Its latest message under the old filters is finished. These have come since, and match only the new ones.
    Finished(Vec<u64>),
    /// One of its messages is pending or waits.
    Open,
}

/// The state of the scan, which an offloaded message may interrupt.
#[derive(Debug, Default)]
pub(super) struct Refilter {
    from: Seq,
    progress: BTreeMap<Vec<u8>, Progress>,
    passed: Vec<u64>,
}

impl Consumer {
    /// Records the filters under which messages are skipped. If they have changed, first adds the messages that were passed.
    /// The record makes this repeatable after a crash.
    pub(super) fn follow_filters(&mut self, rebuild: &mut Rebuild, store: &dyn MsgStore) -> Result<(), Cold> {
        let filters: Vec<&[u8]> = self.filters.filters().iter().map(Filter::as_bytes).collect();
        let (text, recorded) = (&filters.join(&b' '), &self.state.extras().filters);
        if **text == **recorded {
            return Ok(());
        }
        let old = recorded
            .split(|byte| *byte == b' ')
            .filter_map(|filter| Filter::parse(filter).ok());
        let old = FilterSet::new(old.collect());
        for sseq in self.passed(rebuild, &old, store)? {
            self.change(Change::Skip { sseq });
            self.add_waiting(1);
            self.num_pending = self.num_pending.saturating_add(1);
        }
        self.change(Change::Filters { text });
        Ok(())
    }

    /// The messages before the cursor that do not match the `old` filters, of the keys that are not finished, from each
    /// key's last finished message on.
    fn passed(&self, rebuild: &mut Rebuild, old: &FilterSet, store: &dyn MsgStore) -> Result<Vec<u64>, Cold> {
        if old.is_all() || rebuild.order.is_none() {
            return Ok(Vec::new());
        }
        let mut keys = Lanes::new(rebuild.order.clone(), std::iter::empty());
        let is_resumed = rebuild.refilter.is_some();
        let mut scan = rebuild.refilter.take().unwrap_or_else(|| {
            let floor = Seq(self.state.floor.stream);
            Refilter {
                from: store.last_matching(old, floor).unwrap_or_else(|| floor.next()),
                ..Refilter::default()
            }
        });
        let (progress, passed) = (&mut scan.progress, &mut scan.passed);
        let scanned = store.try_scan(&self.filters, scan.from, &mut |passing| {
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
        if let Err(cold) = scanned
            && cold.seq.0 < self.cursor()
        {
            scan.from = cold.seq;
            rebuild.refilter = Some(scan);
            return Err(cold);
        }
        passed.retain(|seq| !is_resumed || is_stored(store, Seq(*seq)));
        passed.sort_unstable();
        Ok(scan.passed)
    }
}
