//! Blocks of a subject run: sorted entries with prefix compression and a checksum per block. Every sixteenth entry is a
//! restart point with its full text. Their offsets are at the end of the block, so that a search decodes only a few
//! entries.

use std::cmp::Ordering;

use prost::encoding::{decode_varint, encode_varint};

use super::SubjectState;
use crate::ids::Seq;
use crate::sorted::order::common_prefix_len;

/// Number of entries between restart points.
const RESTART_INTERVAL: usize = 16;

/// State of a subject in one layer. A count of 0 is a tombstone, which hides the subject in older layers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LayerEntry {
    pub(super) state: SubjectState,
    /// Count in the layers below, which this entry replaces.
    pub(super) below: u64,
}

impl LayerEntry {
    /// The change that this entry makes to the message count over all layers.
    pub(super) const fn delta(&self) -> i64 {
        self.state.count.cast_signed() - self.below.cast_signed()
    }
}

/// A block that is being filled.
#[derive(Debug, Default)]
pub(super) struct BlockWriter {
    bytes: Vec<u8>,
    last: Vec<u8>,
    entries: usize,
    /// Offsets of the restart points, except the first.
    restarts: Vec<[u8; 4]>,
    /// Sum of [`LayerEntry::delta`].
    pub(super) delta: i64,
}

/// Reads a varint and advances `bytes`.
pub(super) fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    decode_varint(bytes).ok()
}

fn take_len(bytes: &mut &[u8]) -> Option<usize> {
    usize::try_from(take_varint(bytes)?).ok()
}

impl BlockWriter {
    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Adds an entry with the subject's history, if known; texts must ascend.
    pub(super) fn push(&mut self, text: &[u8], entry: &LayerEntry, history: &[u8]) {
        if self.entries.is_multiple_of(RESTART_INTERVAL) {
            self.last.clear();
            if self.entries > 0 {
                let at = u32::try_from(self.bytes.len()).unwrap_or(u32::MAX);
                self.restarts.push(at.to_le_bytes());
            }
        }
        self.entries += 1;
        let common = common_prefix_len(&self.last, text);
        encode_varint(common as u64, &mut self.bytes);
        encode_varint((text.len() - common) as u64, &mut self.bytes);
        self.bytes.extend_from_slice(&text[common..]);
        self.last.truncate(common);
        self.last.extend_from_slice(&text[common..]);
        let state = &entry.state;
        let has_history = state.count > 0 && !history.is_empty();
        let bits = u64::from(has_history) << 1 | u64::from(state.last_stale);
        encode_varint(state.count << 2 | bits, &mut self.bytes);
        if state.count > 0 {
            encode_varint(state.last.0, &mut self.bytes);
            encode_varint(state.last.0.wrapping_sub(state.first_bound.0), &mut self.bytes);
        }
        if has_history {
            encode_varint(history.len() as u64, &mut self.bytes);
            self.bytes.extend_from_slice(history);
        }
        encode_varint(entry.below, &mut self.bytes);
        self.delta += entry.delta();
    }

    /// Finishes the block with a checksum that also covers `salt`, and starts the next.
    pub(super) fn finish(&mut self, salt: u64, out: &mut Vec<u8>) {
        let restarts = u32::try_from(self.restarts.len()).unwrap_or(u32::MAX);
        self.bytes.extend_from_slice(self.restarts.as_flattened());
        self.bytes.extend_from_slice(&restarts.to_le_bytes());
        out.extend_from_slice(&checksum(&self.bytes, salt).to_le_bytes());
        out.append(&mut self.bytes);
        self.last.clear();
        self.restarts.clear();
        self.entries = 0;
        self.delta = 0;
    }
}

fn checksum(content: &[u8], salt: u64) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&salt.to_le_bytes());
    hasher.update(content);
    hasher.finalize()
}

/// Returns the content of a block, if its checksum with `salt` is valid.
pub(super) fn open(block: &[u8], salt: u64) -> Option<&[u8]> {
    let (crc, content) = block.split_first_chunk::<4>()?;
    (u32::from_le_bytes(*crc) == checksum(content, salt)).then_some(content)
}

/// Splits a block into its entries and the offsets of its restart points, except the first.
fn parts(content: &[u8]) -> Option<(&[u8], &[[u8; 4]])> {
    let (rest, count) = content.split_last_chunk::<4>()?;
    let restarts = usize::try_from(u32::from_le_bytes(*count)).ok()?.checked_mul(4)?;
    let (entries, restarts) = rest.split_at(rest.len().checked_sub(restarts)?);
    Some((entries, restarts.as_chunks().0))
}

/// The entries of a block, for [`next`].
pub(super) fn entries(content: &[u8]) -> Option<&[u8]> {
    parts(content).map(|(entries, _)| entries)
}

fn take_entry<'a>(bytes: &mut &'a [u8]) -> Option<(LayerEntry, &'a [u8])> {
    let head = take_varint(bytes)?;
    let count = head >> 2;
    let (mut last, mut first) = (0, 0);
    if count > 0 {
        last = take_varint(bytes)?;
        first = last.wrapping_sub(take_varint(bytes)?);
    }
    let mut history: &[u8] = &[];
    if head & 2 != 0 {
        let len = take_len(bytes)?;
        (history, *bytes) = bytes.split_at_checked(len)?;
    }
    let entry = LayerEntry {
        state: SubjectState {
            count,
            last: Seq(last),
            last_stale: head & 1 != 0,
            first_bound: Seq(first),
        },
        below: take_varint(bytes)?,
    };
    Some((entry, history))
}

/// Reads the next entry and its history, and advances `bytes`. `text` holds the previous subject and receives the next.
pub(super) fn next<'a>(bytes: &mut &'a [u8], text: &mut Vec<u8>) -> Option<(LayerEntry, &'a [u8])> {
    let (common, more) = (take_len(bytes)?, take_len(bytes)?);
    let (suffix, rest) = bytes.split_at_checked(more)?;
    text.truncate(common);
    text.extend_from_slice(suffix);
    *bytes = rest;
    take_entry(bytes)
}

/// Returns the text of an entry that is a restart point.
fn restart_text(mut entry: &[u8]) -> Option<&[u8]> {
    let (_, len) = (take_len(&mut entry)?, take_len(&mut entry)?);
    entry.get(..len)
}

/// Finds `wanted` in a block.
pub(super) fn find<'a>(content: &'a [u8], wanted: &[u8]) -> Option<(LayerEntry, &'a [u8])> {
    let (entries, restarts) = parts(content)?;
    let from = |start: &[u8; 4]| {
        let at = usize::try_from(u32::from_le_bytes(*start)).ok()?;
        entries.get(at..)
    };
    let is_not_after = |start: &[u8; 4]| {
        from(start)
            .and_then(restart_text)
            .is_some_and(|text| text <= wanted)
    };
    let before = restarts.partition_point(is_not_after);
    let start = before.checked_sub(1).and_then(|n| from(&restarts[n]));
    find_from(start.unwrap_or(entries), wanted)
}

/// Searches for `wanted` from a restart point on, without reconstructing texts. An entry can match more of `wanted`
/// only if its shared prefix is exactly as long as the part matched so far.
fn find_from<'a>(mut bytes: &'a [u8], wanted: &[u8]) -> Option<(LayerEntry, &'a [u8])> {
    let mut matched = 0;
    while !bytes.is_empty() {
        let (common, more) = (take_len(&mut bytes)?, take_len(&mut bytes)?);
        let (suffix, rest) = bytes.split_at_checked(more)?;
        bytes = rest;
        let entry = take_entry(&mut bytes)?;
        match common.cmp(&matched) {
            Ordering::Greater => {}
            Ordering::Less => return None,
            Ordering::Equal => {
                let ahead = &wanted[matched..];
                let more = common_prefix_len(suffix, ahead);
                if more == suffix.len() && more == ahead.len() {
                    return Some(entry);
                }
                let is_after = more == ahead.len() || suffix.get(more) > ahead.get(more);
                if is_after {
                    return None;
                }
                matched += more;
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn known(n: u64) -> LayerEntry {
        LayerEntry {
            state: SubjectState {
                count: n % 5,
                last: Seq(if n.is_multiple_of(5) { 0 } else { n }),
                last_stale: n.is_multiple_of(3),
                first_bound: Seq(if n.is_multiple_of(5) { 0 } else { n + 1 - n % 3 }),
            },
            below: n % 7,
        }
    }

    fn history(entry: &LayerEntry) -> Vec<u8> {
        let len = if entry.state.count.is_multiple_of(2) {
            0
        } else {
            entry.state.count
        };
        (1..=len).map(|n| u8::try_from(n).unwrap()).collect()
    }

    proptest! {
        #[test]
        fn blocks_read_back(entries in proptest::collection::btree_map("[ab]{1,6}", any::<u32>(), 0..90), others in proptest::collection::vec("[abc]{1,6}", 20)) {
            let entries: BTreeMap<String, LayerEntry> = entries.into_iter().map(|(t, n)| (t, known(u64::from(n)))).collect();
            let mut writer = BlockWriter::default();
            let histories: BTreeMap<&String, Vec<u8>> = entries.iter().map(|(text, entry)| (text, history(entry))).collect();
            entries.iter().for_each(|(text, entry)| writer.push(text.as_bytes(), entry, &histories[text]));
            prop_assert_eq!(writer.delta, entries.values().map(LayerEntry::delta).sum::<i64>());
            let mut block = Vec::new();
            writer.finish(9, &mut block);
            prop_assert!(open(&block, 8).is_none());
            let content = open(&block, 9).unwrap();
            for text in entries.keys().chain(&others) {
                let expected = entries.get(text).map(|entry| (*entry, histories[text].as_slice()));
                prop_assert_eq!(find(content, text.as_bytes()), expected);
            }
            let (mut rest, mut text) = (super::entries(content).unwrap(), Vec::new());
            for (expected, state) in &entries {
                prop_assert_eq!(next(&mut rest, &mut text), Some((*state, histories[expected].as_slice())));
                prop_assert_eq!(&text, expected.as_bytes());
            }
            prop_assert!(rest.is_empty());
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..60)) {
            let _found = find(&bytes, b"aa");
            let (mut rest, mut text) = (&bytes[..], Vec::new());
            while next(&mut rest, &mut text).is_some() {}
        }
    }
}
