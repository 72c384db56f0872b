//! Collects a segment's subjects while its messages are written with direct I/O, so that building the index need not
//! read them back.

use std::hash::BuildHasher;

use bytes::Bytes;
use hashbrown::HashTable;
use parking_lot::Mutex;

use super::record_meta::RecordMeta;
use super::rows::Rows;
use super::sizes::RecordSize;
use crate::ids::Seq;
use crate::record::{self, RecordView};
use crate::segment::RECORDS_AT;
use crate::sorted::order;
use crate::stubs::Stub;

/// Average size from which records are large, bytes.
const LARGE_BYTES: u64 = 1024;

/// Whether `count` records of `total` bytes are large.
pub(crate) const fn are_large(count: usize, total: u64) -> bool {
    total / LARGE_BYTES >= count as u64
}

/// Collects subjects with their slots.
#[derive(Debug, Default)]
pub(crate) struct SubjectCollector {
    texts: Vec<u8>,
    entries: Vec<Entry>,
    /// Entry and slot of each record.
    records: Vec<(u32, u32)>,
    /// Sizes of the leading records, as far as they were collected.
    sizes: Vec<RecordSize>,
    /// Metadata of the leading records, as far as it was collected.
    metas: Vec<RecordMeta>,
    /// Hash table of indexes into `entries`.
    table: HashTable<u32>,
    hasher: foldhash::fast::RandomState,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    text_at: u32,
    text_len: u32,
    /// Number of records.
    count: u32,
}

/// Text of entry `n`. Offsets fit 32 bits, since a segment is smaller.
fn text<'a>(texts: &'a [u8], entries: &[Entry], n: u32) -> &'a [u8] {
    let entry = entries[n as usize];
    let at = entry.text_at as usize;
    &texts[at..at + entry.text_len as usize]
}

fn narrow(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

impl SubjectCollector {
    /// Adds the subject and size of the record in `slot`, and its metadata if `with_meta` is set. Slots must ascend.
    pub(crate) fn add_record(&mut self, record: RecordView<'_>, slot: u32, with_meta: bool) {
        let entry = self.add(record.subject(), slot);
        self.sizes.push(RecordSize::of(record));
        if with_meta {
            self.metas.extend(RecordMeta::of(record, entry));
        }
    }

    /// Adds the stub in `slot`, and returns its subject's entry, which may be `known` already. Slots must ascend.
    pub(crate) fn add_stub(&mut self, stub: Stub<'_>, known: Option<u32>, slot: u32) -> u32 {
        self.sizes.push(RecordSize::of_body(stub.size));
        let Some(n) = known else {
            return self.add(stub.subject, slot);
        };
        self.entries[n as usize].count += 1;
        self.records.push((n, slot));
        n
    }

    /// Adds `slot` to the subject, and returns the subject's entry. Slots must ascend.
    pub(crate) fn add(&mut self, subject: &[u8], slot: u32) -> u32 {
        let (texts, entries, hasher) = (&self.texts, &self.entries, &self.hasher);
        let hash = hasher.hash_one(subject);
        let found = self.table.find(hash, |n| text(texts, entries, *n) == subject);
        if let Some(n) = found.copied() {
            self.entries[n as usize].count += 1;
            self.records.push((n, slot));
            return n;
        }
        let n = narrow(entries.len());
        self.table
            .insert_unique(hash, n, |n| hasher.hash_one(text(texts, entries, *n)));
        self.records.push((n, slot));
        self.entries.push(Entry {
            text_at: narrow(self.texts.len()),
            text_len: narrow(subject.len()),
            count: 1,
        });
        self.texts.extend_from_slice(subject);
        n
    }

    pub(crate) fn into_table(self) -> SubjectTable {
        let mut order: Vec<u32> = (0..narrow(self.entries.len())).collect();
        order::sort_by_text(&mut order, |n| text(&self.texts, &self.entries, n));
        SubjectTable {
            order,
            subjects: self,
        }
    }
}

/// Collected subjects with their slots, sorted by subject.
#[derive(Debug)]
pub(crate) struct SubjectTable {
    order: Vec<u32>,
    subjects: SubjectCollector,
}

impl SubjectTable {
    pub(super) const fn len(&self) -> usize {
        self.order.len()
    }

    /// Size of all texts, bytes.
    pub(super) const fn text_bytes(&self) -> usize {
        self.subjects.texts.len()
    }

    /// Number of records.
    pub(super) const fn slots(&self) -> usize {
        self.subjects.records.len()
    }

    /// Subjects, with their number of records.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], usize)> {
        let SubjectCollector { texts, entries, .. } = &self.subjects;
        let entry = |n: &u32| (text(texts, entries, *n), entries[*n as usize].count as usize);
        self.order.iter().map(entry)
    }

    /// Returns the row and metadata of every record; empty unless all records have metadata.
    pub(super) fn metas(&self, rows: &Rows) -> Vec<(u32, RecordMeta)> {
        let SubjectCollector {
            entries,
            records,
            metas,
            ..
        } = &self.subjects;
        if metas.len() != records.len() {
            return Vec::new();
        }
        let mut ranks = vec![0; entries.len()];
        for (rank, n) in (0..).zip(&self.order) {
            ranks[*n as usize] = rank;
        }
        let ranked = |(record, meta): (&(u32, u32), &RecordMeta)| {
            let subject = ranks[meta.subject as usize];
            Some((
                narrow(rows.find(record.1 as usize)?),
                RecordMeta { subject, ..*meta },
            ))
        };
        records.iter().zip(metas).filter_map(ranked).collect()
    }

    /// Returns the size of the record in each of the `count` rows; empty unless all sizes are known.
    pub(super) fn sizes(&self, rows: &Rows, count: usize) -> Vec<RecordSize> {
        let SubjectCollector { records, sizes, .. } = &self.subjects;
        let mut by_row = vec![RecordSize::default(); if sizes.len() == records.len() { count } else { 0 }];
        for ((_, slot), size) in records.iter().zip(sizes) {
            if let Some(entry) = rows.find(*slot as usize).and_then(|row| by_row.get_mut(row)) {
                *entry = *size;
            }
        }
        by_row
    }

    /// The slots of the first subject, ascending, then those of the next.
    pub(super) fn list(&self) -> Vec<u32> {
        let SubjectCollector { entries, records, .. } = &self.subjects;
        let mut positions = vec![0; entries.len()];
        let mut position = 0;
        for n in &self.order {
            positions[*n as usize] = position;
            position += entries[*n as usize].count as usize;
        }
        let mut list = vec![0; records.len()];
        for (n, slot) in records {
            let position = &mut positions[*n as usize];
            list[*position] = *slot;
            *position += 1;
        }
        list
    }
}

/// Subjects and metadata collected for a growing segment; shared by the stream's owner and the worker.
#[derive(Debug, Default)]
pub(crate) struct CollectedSubjects(Mutex<Progress>);

#[derive(Debug)]
struct Progress {
    subjects: SubjectCollector,
    /// Offset up to which all records are known.
    end: u64,
}

impl Default for Progress {
    fn default() -> Self {
        Self {
            subjects: SubjectCollector::default(),
            end: RECORDS_AT,
        }
    }
}

impl CollectedSubjects {
    /// Adds the records of `parts`, which were written at `at`. `with_meta` is set for large records.
    pub(crate) fn add(&self, base: Seq, at: u64, parts: &[Bytes], with_meta: bool) {
        let mut progress = self.0.lock();
        if progress.end != at {
            return;
        }
        for part in parts {
            for (_, record) in record::iterate_by(part, RecordView::frame) {
                let slot = u32::try_from(record.seq().0.saturating_sub(base.0)).unwrap_or(u32::MAX);
                progress.subjects.add_record(record, slot, with_meta);
            }
            progress.end += part.len() as u64;
        }
    }

    /// Whether all records before the offset `end` were added.
    pub(crate) fn is_complete(&self, end: u64) -> bool {
        self.0.lock().end == end
    }

    /// Stops collecting and frees the subjects, because later records will not be added.
    pub(crate) fn abandon(&self) {
        *self.0.lock() = Progress {
            end: u64::MAX,
            ..Progress::default()
        };
    }

    /// Takes the subjects of all records up to `len`, if complete.
    pub(crate) fn take(&self, len: u64) -> Option<SubjectTable> {
        let progress = std::mem::take(&mut *self.0.lock());
        (progress.end == len).then(|| progress.subjects.into_table())
    }
}
