//! Compact listings of stubs: the sequence, time, subject and size of each message, in about 7 bytes.
//!
//! A listing has one entry for each message, without a header or checksum. All numbers are varints:
//!
//! ```text
//! body_len << 2 | has_headers << 1 | has_gap
//! [skipped sequences, if has_gap]
//! zigzag difference from the previous time stamp
//! number of the subject from 1 in order of appearance, or 0 | shared prefix length | suffix length | suffix
//! ```
//! The prefix is shared with the previous new subject.

use std::ops::Range;

use bytes::Bytes;
use prost::encoding::{decode_varint, encode_varint};

use crate::batch::Batch;
use crate::ids::Seq;
use crate::record::{self, BodySize, Message, NewRecord, RecordView, flags};

/// Maximum size of the stub records of one listing, bytes. A stub is at most 8 bytes larger than its message's record.
pub const UNPACKED_BYTES_MAX: usize = 256 << 20;

/// Builds a listing. Its stubs must not exceed [`UNPACKED_BYTES_MAX`].
#[derive(Debug, Default)]
pub struct Packer {
    out: Vec<u8>,
    last_seq: u64,
    last_ts_ns: i64,
    numbers: hashbrown::HashMap<Box<[u8]>, u64, foldhash::fast::RandomState>,
    newest_subject: Vec<u8>,
    unpacked_bytes: usize,
}

impl Packer {
    /// Adds a full record or a stub. Sequences must ascend from 1 or later.
    pub fn push(&mut self, record: RecordView<'_>) {
        self.push_parts(record.seq(), record.ts_ns(), record.subject(), record.body_size());
    }

    pub(crate) fn push_parts(&mut self, seq: Seq, ts_ns: i64, subject: &[u8], size: BodySize) {
        let gap = seq.0.wrapping_sub(self.last_seq).wrapping_sub(1);
        encode_varint(u64::from(size.0) << 1 | u64::from(gap != 0), &mut self.out);
        if gap != 0 {
            encode_varint(gap, &mut self.out);
        }
        let elapsed = ts_ns.wrapping_sub(self.last_ts_ns);
        encode_varint((elapsed << 1 ^ elapsed >> 63).cast_unsigned(), &mut self.out);
        (self.last_seq, self.last_ts_ns) = (seq.0, ts_ns);
        self.push_subject(subject);
        self.unpacked_bytes += record::stub_stride(subject.len());
    }

    fn push_subject(&mut self, subject: &[u8]) {
        if let Some(number) = self.numbers.get(subject) {
            return encode_varint(*number, &mut self.out);
        }
        let pairs = subject.iter().zip(&self.newest_subject);
        let shared = pairs.take_while(|(a, b)| a == b).count();
        for n in [0, shared, subject.len() - shared] {
            encode_varint(n as u64, &mut self.out);
        }
        self.out.extend_from_slice(&subject[shared..]);
        subject.clone_into(&mut self.newest_subject);
        self.numbers.insert(subject.into(), self.numbers.len() as u64 + 1);
    }

    /// Size of the listing so far, bytes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.out.len()
    }

    /// Size of the stub records that the listing stands for so far, bytes.
    #[must_use]
    pub const fn unpacked_bytes(&self) -> usize {
        self.unpacked_bytes
    }

    /// Returns the listing and leaves the packer empty.
    pub fn finish(&mut self) -> Vec<u8> {
        std::mem::take(self).out
    }
}

/// Returns the stubs of a listing, or `None` if it is malformed or exceeds [`UNPACKED_BYTES_MAX`].
#[must_use]
pub fn unpack(listing: &[u8]) -> Option<Vec<Message>> {
    let records = expand(listing)?;
    let stubs = record::iterate_by(&records, RecordView::frame)
        .map(|(at, stub)| Message::trusted(records.slice(at..at + stub.stride())));
    Some(stubs.collect())
}

/// Like [`unpack`], with one batch for each run of consecutive sequences.
#[must_use]
pub fn unpack_batches(listing: &[u8]) -> Option<Vec<Batch>> {
    let records = expand(listing)?;
    let (mut batches, mut start, mut count) = (Vec::new(), 0, 0);
    let mut stubs = record::iterate_by(&records, RecordView::frame).peekable();
    while let Some((at, stub)) = stubs.next() {
        count += 1;
        if stubs
            .peek()
            .is_none_or(|(_, next)| next.seq().0 - 1 != stub.seq().0)
        {
            let (end, base) = (at + stub.stride(), Seq(stub.seq().0 - u64::from(count - 1)));
            batches.push(Batch::trusted(records.slice(start..end), base, count));
            (start, count) = (end, 0);
        }
    }
    Some(batches)
}

/// Returns a listing with a checksum, if [`unpack_batch`] turns that into exactly `batch`. Any other batch than one of stubs
/// costs only a look at its first record.
#[must_use]
pub fn pack_batch(batch: &Batch) -> Option<Vec<u8>> {
    RecordView::frame(&batch.body).filter(|first| first.is_stub())?;
    let mut packer = Packer::default();
    batch.records().for_each(|(_, record)| packer.push(record));
    let mut packed = packer.finish();
    packed.extend(crc32fast::hash(&packed).to_le_bytes());
    (unpack_batch(&packed)?.body == batch.body).then_some(packed)
}

/// The reverse of [`pack_batch`]. Returns `None` if `packed` is damaged.
#[must_use]
pub fn unpack_batch(packed: &[u8]) -> Option<Batch> {
    let (listing, checksum) = packed.split_last_chunk()?;
    let listing = (crc32fast::hash(listing).to_le_bytes() == *checksum).then_some(listing)?;
    let [batch] = unpack_batches(listing)?.try_into().ok()?;
    Some(batch)
}

fn expand(listing: &[u8]) -> Option<Bytes> {
    let mut records = Vec::new();
    each(listing, |stub| stub.encode(&mut records))?;
    Some(records.into())
}

/// An entry of a listing.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stub<'a> {
    pub(crate) seq: Seq,
    pub(crate) ts_ns: i64,
    pub(crate) subject: &'a [u8],
    /// Number of the subject, from 0 in order of appearance.
    pub(crate) number: usize,
    pub(crate) size: BodySize,
}

impl Stub<'_> {
    /// Appends the stub's record to `out`.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let stub = NewRecord {
            seq: self.seq,
            ts_ns: self.ts_ns,
            subject: self.subject,
            payload: &self.size.0.to_le_bytes(),
            flags: flags::STUB,
            ..NewRecord::default()
        };
        // The length of the subject was checked.
        let _stride = record::encode(&stub, out);
    }
}

/// Calls `visit` with the entries of a listing. Returns `None` once it is malformed or exceeds [`UNPACKED_BYTES_MAX`].
pub(crate) fn each(mut listing: &[u8], mut visit: impl FnMut(Stub<'_>)) -> Option<()> {
    let input = &mut listing;
    let (mut texts, mut subjects) = (Vec::new(), Vec::<Range<usize>>::new());
    let (mut seq, mut ts_ns, mut bytes_left) = (0_u64, 0_i64, UNPACKED_BYTES_MAX);
    while !input.is_empty() {
        let head = take(input)?;
        let size = BodySize::check(u32::try_from(head >> 1).ok()?)?;
        let gap = if head & 1 == 0 { 0 } else { take(input)? };
        seq = seq.checked_add(gap)?.checked_add(1)?;
        let elapsed = take(input)?;
        ts_ns = ts_ns.wrapping_add((elapsed >> 1).cast_signed() ^ -(elapsed & 1).cast_signed());
        let known = take_len(input)?.checked_sub(1);
        if known.is_none() {
            let (previous, at) = (subjects.last().cloned().unwrap_or_default(), texts.len());
            let shared = take_len(input).filter(|shared| *shared <= previous.len())?;
            texts.extend_from_within(previous.start..previous.start + shared);
            let suffix = take_len(input)?;
            texts.extend_from_slice(input.split_off(..suffix)?);
            u16::try_from(texts.len() - at).ok()?;
            subjects.push(at..texts.len());
        }
        let number = known.unwrap_or_else(|| subjects.len() - 1);
        let subject = &texts[subjects.get(number)?.clone()];
        bytes_left = bytes_left.checked_sub(record::stub_stride(subject.len()))?;
        visit(Stub {
            seq: Seq(seq),
            ts_ns,
            subject,
            number,
            size,
        });
    }
    Some(())
}

fn take(input: &mut &[u8]) -> Option<u64> {
    decode_varint(input).ok()
}

fn take_len(input: &mut &[u8]) -> Option<usize> {
    usize::try_from(take(input)?).ok()
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn pack<'a>(records: impl Iterator<Item = RecordView<'a>>) -> Vec<u8> {
        let mut packer = Packer::default();
        records.for_each(|record| packer.push(record));
        packer.finish()
    }

    #[test]
    fn listing_that_expands_too_far_is_refused() {
        let mut listing = vec![0, 0, 0, 0];
        encode_varint(60_000, &mut listing);
        listing.extend([b'a'; 60_000]);
        assert_eq!(unpack(&listing).unwrap().len(), 1);
        listing.extend([0, 0, 1].repeat(UNPACKED_BYTES_MAX / 60_000));
        assert!(unpack(&listing).is_none());
    }

    proptest! {
        #[test]
        fn listings_read_back(messages in vec((prop_oneof![Just(1), 1..1_u64 << 50], any::<i64>(), "[ab]{0,4}", 0..3_usize, 0..200_usize), 0..40)) {
            let (mut records, mut seq) = (Vec::new(), 0);
            for (step, ts_ns, subject, headers, payload) in &messages {
                seq += step;
                let (headers, payload) = (&[1; 3][..*headers], &[2; 200][..*payload]);
                let new = NewRecord { seq: Seq(seq), ts_ns: *ts_ns, subject: subject.as_bytes(), headers, payload, flags: flags::MSG_ID, ttl_s: 5 };
                record::encode(&new, &mut records).unwrap();
            }
            let listing = pack(record::iterate(&records).map(|(_, record)| record));
            let stubs = unpack(&listing).unwrap();
            prop_assert_eq!(stubs.len(), messages.len());
            for (stub, (_, full)) in stubs.iter().zip(record::iterate(&records)) {
                let stub = RecordView::check(stub.record()).unwrap();
                prop_assert_eq!((stub.flags(), stub.seq(), stub.ts_ns()), (flags::STUB, full.seq(), full.ts_ns()));
                prop_assert_eq!((stub.subject(), stub.body_size()), (full.subject(), full.body_size()));
            }
            let batches = unpack_batches(&listing).unwrap();
            prop_assert!(batches.iter().all(|b| Batch::received(b.body.clone(), b.base_seq, b.count).is_some()));
            prop_assert_eq!(&pack(batches.iter().flat_map(Batch::records).map(|(_, stub)| stub)), &listing);
            prop_assert_eq!(pack(stubs.iter().map(Message::view)), listing);
            for batch in batches {
                let mut packed = pack_batch(&batch).unwrap();
                prop_assert_eq!(unpack_batch(&packed).map(|b| (b.base_seq, b.count, b.body)), Some((batch.base_seq, batch.count, batch.body.clone())));
                packed[0] ^= 2;
                prop_assert!(unpack_batch(&packed).is_none());
                // A full record, alone or behind stubs, would lose its body.
                for body in [records.clone(), [&batch.body, &records[..]].concat()] {
                    prop_assert!(pack_batch(&Batch::trusted(body.into(), batch.base_seq, batch.count)).is_none());
                }
            }
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(listing in vec(prop_oneof![0..4_u8, any::<u8>()], 0..60)) {
            let stubs = unpack(&listing).unwrap_or_default();
            prop_assert!(stubs.is_sorted_by(|a, b| a.seq() < b.seq()));
        }
    }
}
