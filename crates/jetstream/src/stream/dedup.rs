//! Message ids within the duplicate window, including those in flight.

use natterjack_store::Seq;

use super::id_ring::IdRing;

/// Maximum number of remembered ids. Above it the oldest are dropped early, which shortens the window at extreme rates
/// instead of growing without bound.
const IDS_MAX: usize = if cfg!(test) { 4096 } else { 8 * 1024 * 1024 };
/// Maximum total size of remembered ids, for the same reason.
const ID_BYTES_MAX: usize = if cfg!(test) { 256 * 1024 } else { 256 * 1024 * 1024 };

/// Id of the last message that had one, with its sequence.
pub(crate) type LastId = Option<(Box<[u8]>, Seq)>;

/// The duplicate window: message ids and their sequences.
#[derive(Debug, Default)]
pub(crate) struct Dedup {
    window_ns: i64,
    ids: IdRing,
    last: LastId,
    in_flight: Option<InFlightIds>,
}

/// Ids of messages in flight on the leader of a replicated stream. `Dedup::ids` then holds only applied ids, which
/// expire by record timestamps, so that all replicas agree.
#[derive(Debug, Default)]
struct InFlightIds {
    ids: hashbrown::HashMap<Box<[u8]>, Seq, foldhash::fast::RandomState>,
    now_ns: i64,
}

impl Dedup {
    pub(crate) fn set_window(&mut self, window_ns: i64) {
        self.window_ns = window_ns;
    }

    pub(crate) const fn is_enabled(&self) -> bool {
        self.window_ns > 0
    }

    /// Sequence of the message with `id`, if it is within the window.
    pub(crate) fn get(&self, id: &[u8]) -> Option<Seq> {
        let Some(in_flight) = &self.in_flight else {
            return self.ids.get(id);
        };
        if let Some(seq) = in_flight.ids.get(id) {
            return Some(*seq);
        }
        let oldest = in_flight.now_ns.saturating_sub(self.window_ns);
        let (seq, ts_ns) = self.ids.get_with_time(id)?;
        (ts_ns >= oldest).then_some(seq)
    }

    /// Keeps ids in flight separately from now on, for replicas.
    pub(crate) fn track_in_flight_separately(&mut self) {
        self.in_flight.get_or_insert_default();
    }

    /// Drops ids in flight.
    pub(crate) fn clear_in_flight(&mut self) {
        if let Some(in_flight) = &mut self.in_flight {
            in_flight.ids.clear();
        }
    }

    /// Records the applied message with `id`. An id may come again after the window.
    pub(crate) fn record_applied(&mut self, id: &[u8], seq: Seq, ts_ns: i64) {
        if let Some(in_flight) = &mut self.in_flight
            && in_flight.ids.get(id) == Some(&seq)
        {
            in_flight.ids.remove(id);
        }
        self.replace(id, seq, ts_ns);
    }

    /// Remembers `id`.
    pub(crate) fn insert(&mut self, id: &[u8], seq: Seq, ts_ns: i64) {
        self.update_last(id, seq);
        match &mut self.in_flight {
            Some(in_flight) if self.window_ns > 0 => drop(in_flight.ids.insert(id.into(), seq)),
            Some(_) => {}
            None => self.push(id, seq, ts_ns),
        }
    }

    /// Adds the ids of applied messages that are not stored, in any order.
    pub(crate) fn merge<'a>(&mut self, ids: impl Iterator<Item = (&'a [u8], Seq, i64)>) {
        let known = std::mem::take(&mut self.ids);
        let mut added: Vec<_> = ids.collect();
        added.sort_by_key(|(_, seq, _)| *seq);
        let mut added = added.into_iter().peekable();
        for (id, seq, ts_ns) in known.iter() {
            while let Some((id, seq, ts_ns)) = added.next_if(|(_, earlier, _)| *earlier < seq) {
                self.replace(id, seq, ts_ns);
            }
            self.replace(id, seq, ts_ns);
        }
        added.for_each(|(id, seq, ts_ns)| self.replace(id, seq, ts_ns));
    }

    /// Adds `id` in place of its use before the window.
    fn replace(&mut self, id: &[u8], seq: Seq, ts_ns: i64) {
        self.expire_before(ts_ns);
        if self.last.as_ref().is_none_or(|(_, last)| *last < seq) {
            self.update_last(id, seq);
        }
        self.push(id, seq, ts_ns);
    }

    fn update_last(&mut self, id: &[u8], seq: Seq) {
        match &mut self.last {
            // Usually as long as the previous id, so its memory is reused.
            Some((last, of)) if last.len() == id.len() => {
                last.copy_from_slice(id);
                *of = seq;
            }
            last => *last = Some((id.into(), seq)),
        }
    }

    fn push(&mut self, id: &[u8], seq: Seq, ts_ns: i64) {
        if !self.is_enabled() || self.ids.get(id).is_some() {
            return;
        }
        self.ids.push(id, seq, ts_ns);
        while self.ids.len() > IDS_MAX || self.ids.id_bytes() > ID_BYTES_MAX {
            self.ids.pop();
        }
    }

    /// Drops `id`, whose message the log refused.
    pub(crate) fn remove(&mut self, id: &[u8], seq: Seq) {
        if let Some(in_flight) = &mut self.in_flight {
            if in_flight.ids.get(id) == Some(&seq) {
                in_flight.ids.remove(id);
            }
            return;
        }
        if self.ids.get(id) == Some(seq) {
            self.ids.remove(id);
        }
    }

    /// Drops ids older than the window.
    pub(crate) fn expire(&mut self, now_ns: i64) {
        match &mut self.in_flight {
            Some(in_flight) => in_flight.now_ns = now_ns,
            None => self.expire_before(now_ns),
        }
    }

    fn expire_before(&mut self, now_ns: i64) {
        let oldest = now_ns.saturating_sub(self.window_ns);
        while self
            .ids
            .first_ts_ns()
            .is_some_and(|ts| ts < oldest || natterjack_store::is_far_ahead(ts, now_ns))
        {
            self.ids.pop();
        }
    }

    /// Id of the last message, if it had one.
    pub(crate) fn last_id(&self, last: Seq) -> Option<&[u8]> {
        self.last
            .as_ref()
            .filter(|(_, seq)| *seq == last)
            .map(|(id, _)| &**id)
    }

    /// The last message that had an id.
    pub(crate) const fn last(&self) -> &LastId {
        &self.last
    }

    /// Restores [`Self::last`].
    pub(crate) fn set_last(&mut self, last: LastId) {
        self.last = last;
    }

    /// All ids, for checkpoints.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (&[u8], Seq, i64)> {
        self.ids.iter()
    }

    /// Number of remembered ids.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.ids.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_bounded_by_number_and_by_bytes() {
        for id_bytes in [8, 600] {
            let mut dedup = Dedup::default();
            dedup.set_window(i64::MAX);
            let id = |n: usize| format!("{n:0id_bytes$}").into_bytes();
            for n in 1..=3 * IDS_MAX {
                dedup.insert(&id(n), Seq(n as u64), 1);
            }
            let kept = IDS_MAX.min(ID_BYTES_MAX / id_bytes);
            assert_eq!(dedup.len(), kept, "ids of {id_bytes} bytes");
            let newest = 3 * IDS_MAX;
            assert_eq!(dedup.get(&id(newest)), Some(Seq(newest as u64)));
            assert_eq!(
                dedup.get(&id(newest - kept)),
                None,
                "the oldest are forgotten first"
            );
            assert!(dedup.get(&id(newest - kept + 1)).is_some());
        }
    }

    #[test]
    fn the_window_slides() {
        let mut dedup = Dedup::default();
        dedup.set_window(100);
        dedup.insert(b"a", Seq(1), 0);
        dedup.insert(b"b", Seq(2), 50);
        assert_eq!((dedup.get(b"a"), dedup.get(b"c")), (Some(Seq(1)), None));
        dedup.expire(101);
        assert_eq!(
            (dedup.get(b"a"), dedup.get(b"b"), dedup.len()),
            (None, Some(Seq(2)), 1)
        );
        assert_eq!(
            (dedup.last_id(Seq(2)), dedup.last_id(Seq(3))),
            (Some(&b"b"[..]), None)
        );
        dedup.remove(b"b", Seq(2));
        assert_eq!(dedup.entries().count(), 0);
    }
}
