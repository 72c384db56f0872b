//! Reads the messages of a stream from a nats-server store directory, block by block. Skips and reports damaged
//! messages.

use std::path::{Path, PathBuf};
use std::{fs, io};

use natterjack_formats::archive::Entry;
use natterjack_formats::filestore::{Block, Found, Index, Keys, Layout, Message, Record, Walk};
use natterjack_subject::routable::Routable;

use super::error::NatsStoreError;
use super::nats_store;

/// Maximum number of damaged sequence ranges that are reported individually.
const REPORTED_RANGES_MAX: usize = 100;

/// The result of reading a stream's messages.
#[derive(Debug, Default)]
pub struct ReadSummary {
    pub messages: u64,
    /// The stream's last sequence.
    pub last_seq: u64,
    /// Timestamp of the last message, nanoseconds since 1970.
    pub last_ts_ns: i64,
    /// Whether the last block ends with a truncated or corrupt record.
    pub is_cut: bool,
    /// Descriptions of all damage found.
    pub damage: Vec<String>,
}

/// Reads the message blocks of a stream.
struct Blocks<'a> {
    stream: &'a str,
    folder: PathBuf,
    keys: &'a Keys,
    damage: Vec<String>,
}

impl Blocks<'_> {
    fn read(&self, number: u32, name: &str) -> Result<Block, NatsStoreError> {
        let mut file = fs::read(self.folder.join(name))?;
        let key_name = format!("{}:{number}", self.stream);
        if let Some(key) =
            nats_store::file_key(self.keys, &self.folder.join(format!("{number}.key")), &key_name)?
        {
            file = key.open_block(file).ok_or(NatsStoreError::UndecryptableBlock)?;
        }
        Block::open(self.stream, number, file).map_err(NatsStoreError::BadBlock)
    }

    /// Reads a block, or records it as damaged.
    fn open(&mut self, number: u32) -> Option<Block> {
        let name = format!("{number}.blk");
        let block = self.read(number, &name);
        block
            .map_err(|why| {
                let line = format!("{name} cannot be read: {why}");
                if !self.damage.contains(&line) {
                    self.damage.push(line);
                }
            })
            .ok()
    }
}

fn entry(message: &Message<'_>) -> Entry {
    Entry {
        name: message.subject.to_vec(),
        ts_ns: message.ts_ns,
        seq: message.seq,
        headers: message.headers.to_vec(),
        payload: message.payload.to_vec(),
    }
}

/// The ranges of sequences that are left out.
#[derive(Default)]
struct Missing {
    /// Descriptions of the first ranges.
    lines: Vec<String>,
    further: u64,
}

impl Missing {
    fn add(&mut self, first: u64, last: u64) {
        if self.lines.len() == REPORTED_RANGES_MAX {
            self.further += 1;
        } else if first == last {
            self.lines
                .push(format!("message {first} is damaged and left out"));
        } else {
            self.lines
                .push(format!("messages {first} to {last} are damaged and left out"));
        }
    }

    fn report(self, damage: &mut Vec<String>) {
        damage.extend(self.lines);
        if self.further > 0 {
            damage.push(format!("and {} further ranges of messages", self.further));
        }
    }
}

/// What [`walk`] comes across.
pub(crate) enum Step<'a> {
    Message(Message<'a>),
    /// These sequences are lost, or have an invalid subject.
    Damaged {
        first: u64,
        last: u64,
    },
    BlockEnd,
}

/// Whether a client could have published to `subject`.
pub(crate) fn is_routable(subject: &[u8]) -> bool {
    Routable::literal(subject).is_ok()
}

/// Visits the live messages in the blocks `numbers` of a stream. `open` may be called for a block more than once, and
/// returns `None` to skip one that cannot be read.
pub(crate) fn walk<E>(
    numbers: &[u32],
    index: Option<Index>,
    is_valid: fn(&[u8]) -> bool,
    mut open: impl FnMut(u32) -> Result<Option<Block>, E>,
    mut visit: impl FnMut(Step<'_>) -> Result<(), E>,
) -> Result<Layout, E> {
    let mut layout = Layout::new(index);
    let last = match numbers.last() {
        Some(&number) => open(number)?.map(|block| (number, block)),
        None => None,
    };
    let is_complete = layout.is_complete(last.as_ref().map(|(number, block)| (*number, block)));
    drop(last);
    for number in numbers.iter().filter(|_| !is_complete) {
        if let Some(block) = open(*number)? {
            layout.scan_block(&block);
        }
    }
    let mut walk = Walk::new(layout);
    for number in numbers {
        walk.block(open(*number)?.as_ref(), &mut |found| visit(step(found, is_valid)))?;
        visit(Step::BlockEnd)?;
    }
    walk.end(&mut |found| visit(step(found, is_valid)))
}

fn step(found: Found<'_>, is_valid: fn(&[u8]) -> bool) -> Step<'_> {
    match found {
        Found::Message(message) if is_valid(message.subject) => Step::Message(message),
        Found::Message(Message { seq, .. }) => Step::Damaged {
            first: seq,
            last: seq,
        },
        Found::Lost { first, last } => Step::Damaged { first, last },
    }
}

/// Reads the messages of the stream in `folder`, decrypting them with `keys` where necessary. Passes those of each
/// block to `on_block`.
///
/// # Errors
/// The folder cannot be read, or `on_block` fails.
pub fn read(
    folder: &Path,
    stream: &str,
    keys: &Keys,
    on_block: &mut dyn FnMut(Vec<Entry>) -> io::Result<()>,
) -> Result<ReadSummary, NatsStoreError> {
    read_where(folder, stream, keys, is_routable, on_block)
}

/// Like [`read`]; a message counts as damaged unless its subject `is_valid`.
pub(super) fn read_where(
    folder: &Path,
    stream: &str,
    keys: &Keys,
    is_valid: fn(&[u8]) -> bool,
    on_block: &mut dyn FnMut(Vec<Entry>) -> io::Result<()>,
) -> Result<ReadSummary, NatsStoreError> {
    let numbers = nats_store::blocks(folder).map_err(|error| NatsStoreError::File { name: "msgs", error })?;
    let mut blocks = Blocks {
        stream,
        folder: folder.join("msgs"),
        keys,
        damage: Vec::new(),
    };
    let key = nats_store::file_key(keys, &folder.join("meta.key"), stream)?;
    let index = fs::read(blocks.folder.join("index.db")).ok();
    let index = index.and_then(|file| Index::read(stream, &file, key.as_ref()));
    let (mut read, mut missing, mut entries) = (ReadSummary::default(), Missing::default(), Vec::new());
    let visit = |step: Step<'_>| -> Result<(), NatsStoreError> {
        match step {
            Step::Message(message) => entries.push(entry(&message)),
            Step::Damaged { first, last } => missing.add(first, last),
            Step::BlockEnd => {
                read.messages += entries.len() as u64;
                on_block(std::mem::take(&mut entries))?;
            }
        }
        Ok(())
    };
    let mut is_cut = false;
    let open = |number| {
        let block = blocks.open(number);
        if let Some(last) = block.as_ref().filter(|_| numbers.last() == Some(&number)) {
            is_cut = matches!(last.records().last(), Some(Record::Damaged { .. }));
        }
        Ok(block)
    };
    let layout = walk(&numbers, index, is_valid, open, visit)?;
    read.is_cut = is_cut;
    read.last_seq = layout.last_seq();
    read.last_ts_ns = layout.last_ts_ns();
    read.damage = blocks.damage;
    missing.report(&mut read.damage);
    Ok(read)
}
