//! An immutable sorted run of subjects in a file. The block index (first text, offset and running message count of each
//! block) and a Bloom filter stay in memory, about two bytes per subject. They are also in the file's footer, so that a
//! run is opened without reading any block.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;

use super::Damaged;
use super::block::{self, LayerEntry};
use super::bloom::fingerprint_of;
use super::cache::BlockCache;
use super::footer::Footer;
use crate::crypto::{Sealer, Vault};
use crate::disk::{Disk, DiskFile, is_near_map_limit, read_exact};
use crate::memory::MemoryBudget;

/// Size at which a block is full.
pub(super) const BLOCK_BYTES: usize = 4 * 1024;
/// Largest run that is mapped, bytes.
const MAPPED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Upper bound of a block's size: a subject has at most 64 KiB.
const BLOCK_BYTES_MAX: u64 = 128 * 1024;

/// Folder of a stream's runs, with the store's memory budget and block cache.
#[derive(Debug, Clone)]
pub(crate) struct RunFolder {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
    pub(super) memory: Arc<MemoryBudget>,
    /// The store's key, if it is encrypted.
    pub(super) vault: Option<Arc<Vault>>,
    /// Number of the next run in the folder.
    pub(super) next: Arc<AtomicU64>,
}

impl RunFolder {
    pub(crate) fn new(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        memory: Arc<MemoryBudget>,
        vault: Option<Arc<Vault>>,
    ) -> Self {
        Self {
            disk: Arc::clone(disk),
            dir: dir.to_owned(),
            memory,
            vault,
            next: Arc::default(),
        }
    }

    pub(super) fn next_number(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Makes the numbers of new runs start after `number`.
    pub(super) fn start_numbers_after(&self, number: u64) {
        self.next.fetch_max(number.saturating_add(1), Ordering::Relaxed);
    }

    pub(super) fn path(&self, number: u64) -> PathBuf {
        self.dir.join(file_name(number))
    }
}

/// Name of a run's file.
fn file_name(number: u64) -> String {
    format!("subj-{number:016x}.run")
}

/// Number in a run's file name.
pub(crate) fn run_number(name: &str) -> Option<u64> {
    let number = name.strip_prefix("subj-")?.strip_suffix(".run")?;
    u64::from_str_radix(number, 16).ok()
}

/// Entry of the block index: where a block and its first text start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fence {
    pub(super) text_at: usize,
    pub(super) at: u64,
    /// Sum of [`LayerEntry::delta`] over all earlier blocks.
    pub(super) delta_before: i64,
}

/// How a run's file is read. Small runs are mapped, so that descriptors do not grow with the streams. Large ones are
/// not, so that resident memory does not grow with the subjects.
#[derive(Debug)]
enum Content {
    Mapped(Bytes),
    Open(Arc<dyn DiskFile>),
}

impl Content {
    fn new(file: Arc<dyn DiskFile>, len: u64) -> Self {
        let len = usize::try_from(len)
            .ok()
            .filter(|len| *len <= MAPPED_BYTES_MAX && !is_near_map_limit());
        len.and_then(|len| file.map(len).ok())
            .map_or(Self::Open(file), Self::Mapped)
    }

    fn read(&self, at: u64, len: u64) -> Option<Vec<u8>> {
        match self {
            Self::Mapped(bytes) => Some(
                bytes
                    .get(usize::try_from(at).ok()?..)?
                    .get(..usize::try_from(len).ok()?)?
                    .to_vec(),
            ),
            Self::Open(file) => read_exact(file.as_ref(), at, len),
        }
    }
}

#[derive(Debug)]
pub(super) struct Run {
    pub(super) number: u64,
    /// Identifies the run's blocks in the cache.
    cache_id: u64,
    path: PathBuf,
    content: Content,
    cache: Arc<BlockCache>,
    sealer: Option<Sealer>,
    footer: Footer,
    /// Size of the file, bytes.
    pub(super) len: u64,
    /// Checksum of the trailer, which identifies the run.
    pub(super) checksum: u32,
    /// Whether the file was synced.
    pub(super) durable: AtomicBool,
    /// Whether a checkpoint refers to the run, or is about to.
    pub(super) in_checkpoint: AtomicBool,
    pub(super) entries: usize,
}

/// A run's file and its properties, apart from the footer.
pub(super) struct RunFile {
    pub(super) number: u64,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) sealer: Option<Sealer>,
    pub(super) len: u64,
    pub(super) checksum: u32,
    pub(super) durable: bool,
}

impl Run {
    pub(super) fn new(folder: &RunFolder, file_info: RunFile, footer: Footer) -> Self {
        Self {
            number: file_info.number,
            cache_id: folder.memory.cache.next_run(),
            path: folder.path(file_info.number),
            content: Content::new(file_info.file, file_info.len),
            cache: Arc::clone(&folder.memory.cache),
            sealer: file_info.sealer,
            entries: footer.entries,
            footer,
            len: file_info.len,
            checksum: file_info.checksum,
            durable: AtomicBool::new(file_info.durable),
            in_checkpoint: AtomicBool::new(file_info.durable),
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn blocks(&self) -> usize {
        self.footer.fences.len()
    }

    fn first_text(&self, n: usize) -> &[u8] {
        let end = self
            .footer
            .fences
            .get(n + 1)
            .map_or(self.footer.texts.len(), |f| f.text_at);
        &self.footer.texts[self.footer.fences[n].text_at..end]
    }

    /// Number of blocks whose first text satisfies `is_before`.
    fn blocks_before(&self, is_before: impl Fn(&[u8]) -> bool) -> usize {
        let (mut low, mut high) = (0, self.footer.fences.len());
        while low < high {
            let middle = usize::midpoint(low, high);
            if is_before(self.first_text(middle)) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    /// The only block that may have `text`.
    pub(super) fn block_of(&self, text: &[u8]) -> usize {
        self.blocks_before(|first| first <= text).saturating_sub(1)
    }

    /// Reads and verifies block `n`. With `use_cache`, adds it to the cache.
    pub(super) fn block(&self, n: usize, use_cache: bool) -> Result<Arc<[u8]>, Damaged> {
        let at = self.footer.fences.get(n).ok_or(Damaged)?.at;
        if let Some(block) = self.cache.get((self.cache_id, at)) {
            return Ok(block);
        }
        let end = self
            .footer
            .fences
            .get(n + 1)
            .map_or(self.footer.blocks_end, |f| f.at);
        let len = end.checked_sub(at).filter(|len| *len <= BLOCK_BYTES_MAX);
        let stored = len.and_then(|len| self.content.read(at, len));
        let mut bytes = stored.ok_or(Damaged)?;
        if let Some(sealer) = &self.sealer {
            bytes = sealer.open(&at.to_le_bytes(), &bytes).ok_or(Damaged)?;
        }
        let content = block::open(&bytes, self.number ^ at);
        if content.and_then(block::entries).is_none() {
            return Err(Damaged);
        }
        bytes.drain(..4);
        let block: Arc<[u8]> = bytes.into();
        if use_cache {
            self.cache.put((self.cache_id, at), Arc::clone(&block));
        }
        Ok(block)
    }

    /// Looks up `text`, which has this `fingerprint`, and writes its history to `history`.
    pub(super) fn get(
        &self,
        text: &[u8],
        fingerprint: u64,
        history: &mut Vec<u8>,
    ) -> Result<Option<LayerEntry>, Damaged> {
        debug_assert_eq!(
            fingerprint,
            fingerprint_of(text),
            "the fingerprint belongs to the text"
        );
        if !self.footer.bloom.may_contain(fingerprint) {
            return Ok(None);
        }
        let block = self.block(self.block_of(text), true)?;
        let found = block::find(&block, text);
        Ok(found.map(|(known, bytes)| {
            history.clear();
            history.extend_from_slice(bytes);
            known
        }))
    }

    /// Sum of [`LayerEntry::delta`] of the subjects that start with `prefix`. Reads at most two blocks.
    pub(super) fn delta(&self, prefix: &[u8]) -> Result<i64, Damaged> {
        let start = self.block_of(prefix);
        let end = self.blocks_before(|first| first < prefix || first.starts_with(prefix));
        if end == 0 {
            return Ok(0);
        }
        let inner = start + 1..end - 1;
        let mut sum = if inner.is_empty() {
            0
        } else {
            self.footer.fences[inner.end].delta_before - self.footer.fences[inner.start].delta_before
        };
        for n in [start, end - 1].iter().take(if start == end - 1 { 1 } else { 2 }) {
            let block = self.block(*n, true)?;
            let (mut rest, mut text) = (block::entries(&block).unwrap_or_default(), Vec::new());
            while let Some((known, _)) = block::next(&mut rest, &mut text) {
                sum += if text.starts_with(prefix) {
                    known.delta()
                } else {
                    0
                };
            }
        }
        Ok(sum)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.footer.memory_bytes()
    }
}

/// A forward cursor over the entries of a run.
#[derive(Debug)]
pub(super) struct Cursor {
    run: Arc<Run>,
    /// Next block.
    next: usize,
    block: Option<Arc<[u8]>>,
    read: Range<usize>,
    pub(super) text: Vec<u8>,
    /// Current entry; `None` after the end.
    pub(super) entry: Option<LayerEntry>,
    /// Range of its history in the block.
    history: Range<usize>,
    /// Whether to cache blocks, for searches but not for full scans.
    use_cache: bool,
}

impl Cursor {
    /// Creates a cursor at the first entry at or after `from`.
    pub(super) fn new(run: Arc<Run>, from: &[u8]) -> Result<Self, Damaged> {
        let mut cursor = Self {
            next: run.block_of(from),
            run,
            block: None,
            read: 0..0,
            text: Vec::new(),
            entry: None,
            history: 0..0,
            use_cache: false,
        };
        cursor.advance()?;
        while cursor.entry.is_some() && cursor.text.as_slice() < from {
            cursor.advance()?;
        }
        Ok(cursor)
    }

    /// Skips to the first entry at or after `from`, without reading blocks in between.
    pub(super) fn seek(&mut self, from: &[u8]) -> Result<(), Damaged> {
        let block = self.run.block_of(from);
        if self.entry.is_some() && block >= self.next {
            self.next = block;
            self.read = 0..0;
            self.use_cache = true;
            self.advance()?;
        }
        while self.entry.is_some() && self.text.as_slice() < from {
            self.advance()?;
        }
        Ok(())
    }

    /// History of the current subject, if known.
    pub(super) fn history(&self) -> &[u8] {
        let bytes = self
            .block
            .as_ref()
            .and_then(|block| block.get(self.history.clone()));
        bytes.unwrap_or_default()
    }

    pub(super) fn advance(&mut self) -> Result<(), Damaged> {
        self.entry = None;
        if self.read.is_empty() {
            if self.next >= self.run.blocks() {
                return Ok(());
            }
            let block = self.run.block(self.next, self.use_cache)?;
            self.next += 1;
            self.read = 0..block::entries(&block).map_or(0, <[u8]>::len);
            self.block = Some(block);
            self.text.clear();
        }
        let Some(block) = &self.block else { return Ok(()) };
        let mut rest = &block[self.read.clone()];
        let (known, history) = block::next(&mut rest, &mut self.text).ok_or(Damaged)?;
        let at = history.as_ptr().addr().wrapping_sub(block.as_ptr().addr());
        self.history = if history.is_empty() {
            0..0
        } else {
            at..at + history.len()
        };
        self.entry = Some(known);
        self.read.start = self.read.end - rest.len();
        Ok(())
    }
}
