//! Reads the messages of a stream from a nats-server store directory, block by block. Skips and reports damaged
//! messages.

use std::path::{Path, PathBuf};
use std::{fs, io};

use natterjack_jetstream::archive::Entry;
use natterjack_jetstream::filestore::{Block, Found, Index, Keys, Layout, Message, Walk};
use natterjack_subject::is_valid_literal;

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

fn report_lost(ranges: &[(u64, u64)], damage: &mut Vec<String>) {
    for (first, last) in ranges.iter().take(REPORTED_RANGES_MAX) {
        damage.push(if first == last {
            format!("message {first} is damaged and left out")
        } else {
            format!("messages {first} to {last} are damaged and left out")
        });
    }
    if let Some(more) = ranges
        .len()
        .checked_sub(REPORTED_RANGES_MAX)
        .filter(|more| *more > 0)
    {
        damage.push(format!("and {more} further ranges of messages"));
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
    let numbers = nats_store::blocks(folder).map_err(|error| NatsStoreError::File { name: "msgs", error })?;
    let mut blocks = Blocks {
        stream,
        folder: folder.join("msgs"),
        keys,
        damage: Vec::new(),
    };
    let key = nats_store::file_key(keys, &folder.join("meta.key"), stream)?;
    let index = fs::read(blocks.folder.join("index.db")).ok();
    let mut layout = Layout::new(index.and_then(|file| Index::read(stream, &file, key.as_ref())));
    let last = numbers
        .last()
        .and_then(|number| Some((*number, blocks.open(*number)?)));
    if !layout.is_complete(last.as_ref().map(|(number, block)| (*number, block))) {
        let all = numbers.iter();
        all.filter_map(|number| blocks.open(*number))
            .for_each(|block| layout.scan_block(&block));
    }
    drop(last);
    let mut read = ReadSummary::default();
    let mut missing = Vec::new();
    let mut walk = Walk::new(layout);
    for number in numbers {
        let mut entries = Vec::new();
        let block = blocks.open(number);
        let mut found = |found: Found<'_>| -> Result<(), NatsStoreError> {
            match found {
                Found::Message(message) if is_valid_literal(message.subject) => entries.push(entry(&message)),
                Found::Message(Message { seq, .. }) => missing.push((seq, seq)),
                Found::Lost { first, last } => missing.push((first, last)),
            }
            Ok(())
        };
        walk.block(block.as_ref(), &mut found)?;
        read.messages += entries.len() as u64;
        on_block(entries)?;
    }
    let layout = walk.end(&mut |found| -> Result<(), NatsStoreError> {
        if let Found::Lost { first, last } = found {
            missing.push((first, last));
        }
        Ok(())
    })?;
    read.last_seq = layout.last_seq();
    read.last_ts_ns = layout.last_ts_ns();
    read.damage = blocks.damage;
    report_lost(&missing, &mut read.damage);
    Ok(read)
}
