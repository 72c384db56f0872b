//! TTLs of messages that were stored before the stream enabled `allow_msg_ttl`. The store does not track these.

use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow};

use natterjack_jsapi::headers;
use natterjack_store::record::TTL_NEVER;
use natterjack_store::{MsgStore, RecordView, Seq};
use natterjack_subject::FilterSet;

use super::header_block::{parse_ttl, value};
use super::is_stored;

/// Messages with a TTL header that their records do not reflect.
#[derive(Debug, Default)]
pub(crate) struct LateTtls {
    /// Their expiry times, nanoseconds since the Unix epoch.
    expiries: BTreeSet<(i64, Seq)>,
    /// Sequence of the last such message ever found. Checkpoints keep it, to bound the scan after a restart.
    pub(crate) last: Seq,
    /// The first and last sequence of the rest of a search that an offloaded message has interrupted.
    unsearched: Option<(Seq, Seq)>,
}

impl LateTtls {
    /// Tracks `record` if its TTL header is not reflected in the record.
    pub(crate) fn record(&mut self, record: RecordView<'_>) {
        if record.ttl_s() > 0 {
            return;
        }
        let ttl = value(record.headers(), headers::TTL).and_then(parse_ttl);
        if let Some(seconds) = ttl.filter(|ttl| *ttl > 0 && *ttl != TTL_NEVER) {
            let at_ns = record
                .ts_ns()
                .saturating_add(i64::from(seconds).saturating_mul(1_000_000_000));
            self.expiries.insert((at_ns, record.seq()));
            self.last = self.last.max(record.seq());
        }
    }

    /// Scans the messages up to `last` for such TTLs.
    pub(crate) fn search(&mut self, store: &dyn MsgStore, last: Seq) {
        self.unsearched = Some((store.state().first_seq, last));
        self.resume(store);
    }

    /// Finds such messages again, of which `last` was the last.
    pub(crate) fn recover(&mut self, store: &dyn MsgStore, last: Seq) {
        if last > Seq::ZERO {
            self.search(store, last);
            self.last = last;
        }
    }

    /// Continues an interrupted search, if there is one.
    pub(crate) fn resume(&mut self, store: &dyn MsgStore) {
        let Some((from, last)) = self.unsearched.take() else {
            return;
        };
        let scanned = store.try_scan(&FilterSet::all(), from, &mut |passing| {
            let record = passing.record();
            if record.seq() > last {
                return ControlFlow::Break(());
            }
            self.record(record);
            ControlFlow::Continue(())
        });
        if let Err(cold) = scanned
            && cold.seq <= last
        {
            self.unsearched = Some((cold.seq, last));
            self.last = self.last.max(last);
        }
    }

    /// The entries after `passed` that have expired. Their messages may be gone.
    pub(super) fn due(&self, now_ns: i64, passed: Option<(i64, Seq)>) -> impl Iterator<Item = (i64, Seq)> {
        let later = self
            .expiries
            .range((passed.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        later.copied().take_while(move |(at_ns, _)| *at_ns <= now_ns)
    }

    /// Drops the earliest entries while their messages are gone. Returns the next expiry.
    pub(crate) fn next_ns(&mut self, store: &dyn MsgStore) -> Option<i64> {
        loop {
            let (at_ns, seq) = *self.expiries.first()?;
            if is_stored(store, seq) {
                return Some(at_ns);
            }
            self.expiries.pop_first();
        }
    }
}
