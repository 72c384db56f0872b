//! `index.db`: a stream's state per block, as of the last time the file was written. It does not cover later messages.

use super::block::TOMBSTONE;
use super::checksum::{Checksums, LEN as SUM};
use super::cipher::FileKey;
use super::fields::Fields;

const MAGIC: u8 = 11;
/// Versions that nats-server 2.15.1 reads.
const VERSIONS: std::ops::RangeInclusive<u8> = 1..=4;
const SET_MAGIC: u8 = 22;
/// Number of 64-bit words per node of a sequence set, by set version.
const SET_WORDS: [usize; 2] = [64, 32];

/// The interior deletes of a block.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Removed(Vec<Node>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Node {
    base: u64,
    words: Vec<u64>,
}

impl Removed {
    fn read(fields: &mut Fields<'_>) -> Option<Self> {
        let head = fields.bytes(2)?;
        let version = usize::from(head[1]);
        let words = *SET_WORDS.get(version.checked_sub(1)?)?;
        if head[0] != SET_MAGIC {
            return None;
        }
        let count = usize::try_from(fields.u32()?).ok()?;
        let _size = fields.u32()?;
        if count > fields.0.len() / (words * 8) {
            return None;
        }
        let mut nodes = Vec::with_capacity(count);
        for _ in 0..count {
            let base = fields.u64()?;
            let words: Option<Vec<u64>> = (0..words).map(|_| fields.u64()).collect();
            nodes.push(Node { base, words: words? });
            let _height = fields.u16()?;
        }
        nodes.sort_unstable_by_key(|node| node.base);
        Some(Self(nodes))
    }

    /// Whether `seq` is deleted.
    #[must_use]
    pub fn contains(&self, seq: u64) -> bool {
        let at = self.0.partition_point(|node| node.base <= seq);
        let Some(node) = at.checked_sub(1).and_then(|at| self.0.get(at)) else {
            return false;
        };
        let offset = seq - node.base;
        let word = usize::try_from(offset / 64)
            .ok()
            .and_then(|at| node.words.get(at));
        word.is_some_and(|word| word >> (offset % 64) & 1 == 1)
    }

    /// The deleted sequences from `first` to `last`, in order. Visits only the sequences that a node covers.
    pub(super) fn between(&self, first: u64, last: u64) -> impl Iterator<Item = u64> {
        let start = self
            .0
            .partition_point(|node| node.base <= first)
            .saturating_sub(1);
        let nodes = self.0.iter().enumerate().skip(start);
        let covered = nodes
            .take_while(move |(_, node)| node.base <= last)
            .flat_map(move |(at, node)| {
                let next = self.0.get(at + 1).map_or(u64::MAX, |next| next.base);
                let end = node.base.saturating_add(node.words.len() as u64 * 64).min(next);
                node.base.max(first)..end.min(last.saturating_add(1))
            });
        covered.filter(|seq| self.contains(*seq))
    }
}

/// A block in the index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndexedBlock {
    /// Number in the name of its file.
    pub index: u32,
    /// Sequence of the first live message.
    pub first: u64,
    /// Last sequence.
    pub last: u64,
    /// Deleted sequences between `first` and `last`.
    pub removed: Removed,
}

/// The index of a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Index {
    /// Number of messages.
    pub messages: u64,
    /// First sequence.
    pub first_seq: u64,
    /// Last assigned sequence.
    pub last_seq: u64,
    /// Timestamp of the last message, nanoseconds since the Unix epoch.
    pub last_ts_ns: i64,
    /// Blocks in order.
    pub blocks: Vec<IndexedBlock>,
    /// Checksum of the last record of the last block.
    pub last_sum: [u8; SUM],
}

impl Index {
    /// Reads the index of `stream`, with the stream's key if it is encrypted; `None` when it is damaged or of another version.
    #[must_use]
    pub fn read(stream: &str, file: &[u8], key: Option<&FileKey>) -> Option<Self> {
        let (content, sum) = file.split_last_chunk::<SUM>()?;
        if Checksums::of_stream(stream).sum(&[content]) != *sum {
            return None;
        }
        match key {
            Some(key) => Self::parse(&key.open(content)?),
            None => Self::parse(content),
        }
    }

    fn parse(content: &[u8]) -> Option<Self> {
        let mut fields = Fields(content);
        let head = fields.bytes(2)?;
        let version = head[1];
        if head[0] != MAGIC || !VERSIONS.contains(&version) {
            return None;
        }
        let (messages, _bytes) = (fields.uvarint()?, fields.uvarint()?);
        let first_seq = fields.uvarint()?;
        let _first_ts = fields.varint()?;
        let (last_seq, last_ts_ns) = (fields.uvarint()?, fields.varint()?);
        // The higher bits of a record's sequence are flags.
        if last_seq >= TOMBSTONE {
            return None;
        }
        for _subject in 0..fields.uvarint()? {
            skip_subject(&mut fields, version)?;
        }
        let mut blocks = Vec::new();
        for _block in 0..fields.uvarint()? {
            blocks.push(read_block(&mut fields, version)?);
        }
        let _last_block = fields.uvarint()?;
        let last_sum = fields.bytes(SUM)?.try_into().ok()?;
        Some(Self {
            messages,
            first_seq,
            last_seq,
            last_ts_ns,
            blocks,
            last_sum,
        })
    }
}

fn skip_subject(fields: &mut Fields<'_>, version: u8) -> Option<()> {
    let len = usize::try_from(fields.uvarint()?).ok()?;
    if len > 0 {
        fields.bytes(len)?;
        let (total, _first_block) = (fields.uvarint()?, fields.uvarint()?);
        if total > 1 || version >= 4 {
            let _last_block = fields.uvarint()?;
        }
    }
    Some(())
}

fn read_block(fields: &mut Fields<'_>, version: u8) -> Option<IndexedBlock> {
    let index = u32::try_from(fields.uvarint()?).ok()?;
    let _bytes = fields.uvarint()?;
    let (first, _first_ts) = (fields.uvarint()?, fields.varint()?);
    let (last, _last_ts) = (fields.uvarint()?, fields.varint()?);
    let removed = fields.uvarint()?;
    // Skip the counts of messages with a TTL (since version 2) and with a schedule (since version 3).
    for _ in 1..version.min(3) {
        fields.uvarint()?;
    }
    let removed = if removed > 0 {
        Removed::read(fields)?
    } else {
        Removed::default()
    };
    Some(IndexedBlock {
        index,
        first,
        last,
        removed,
    })
}
