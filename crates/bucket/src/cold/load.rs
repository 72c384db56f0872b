//! The tasks that bring blocks into memory. They run on the worker.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use natterjack_store::{Message, Seq};
use natterjack_tier::{BucketError, Piece};

use super::Stream;
use super::cache::MEMORY_BYTES;
use super::disk::Segment;
use super::state::{Block, Pending, Run, SKIPPED_BLOCKS_MAX, State, Window};
use super::tables::{OpenPiece, corrupt};
use crate::shares::Admission;

const WINDOW_BYTES_MAX: u64 = 8 << 20;
/// A window up to this size is not limited, and its reader is not counted as sequential, since random gets reach such
/// windows by chance.
const WINDOW_BYTES_FREE: u64 = 160 << 10;
/// Number of windows that a sequential reader needs in a cache: two ahead, the current one, and the previous one.
const WINDOWS_PER_READER: u64 = 4;
/// Maximum number of pieces that one read-ahead visits. Only a window of many small pieces reaches it.
const AHEAD_LOADS_MAX: usize = 16;
/// Largest block that is prefetched, so that the blocks of one reader fit into memory together.
const PREFETCHED_BYTES_MAX: u64 = 2 << 20;
/// How long a block stays pinned if its reader does not return.
const PIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The messages of each block; `None` for a corrupt block.
type Decoded = Vec<Option<Vec<Message>>>;

impl OpenPiece {
    fn seqs(&self, block: usize) -> Range<Seq> {
        self.table.seqs(block..block + 1)
    }

    /// Estimates the decoded size of a block.
    fn size(&self, block: usize) -> u64 {
        let (raw, records) = (
            self.table.range(block..block + 1),
            u64::from(self.piece.record_bytes),
        );
        let scaled = (raw.end - raw.start) * records / u64::from(self.piece.listing_at).max(1);
        scaled.max(records / self.table.blocks().max(1) as u64).max(1)
    }

    fn total_size(&self, blocks: Range<usize>) -> u64 {
        blocks.map(|block| self.size(block)).sum()
    }

    /// Verifies and decodes `raw`, which should be the bytes of `blocks`.
    fn decode(&self, blocks: Range<usize>, raw: &[u8]) -> Decoded {
        let start = self.table.range(blocks.clone()).start;
        let decode = |block| {
            let range = self.table.range(block..block + 1);
            let within =
                usize::try_from(range.start - start).ok()?..usize::try_from(range.end - start).ok()?;
            self.table.decode_block(block, raw.get(within)?)
        };
        blocks.map(decode).collect()
    }
}

/// A load of consecutive blocks of one piece into memory.
struct Load {
    id: u64,
    open: OpenPiece,
    blocks: Range<usize>,
    /// The segment of the disk cache that has the blocks; `None` if they are fetched from the bucket.
    source: Option<Arc<Segment>>,
    window: Window,
    is_sequential: bool,
    /// How many decoded bytes to keep in memory if the blocks are also in the disk cache.
    memory_share: u64,
}

struct Loaded {
    blocks: Decoded,
    /// The segment that was written, if any.
    stored: Option<Arc<Segment>>,
    is_fetched: bool,
}

impl Load {
    fn seqs(&self) -> Range<Seq> {
        self.open.table.seqs(self.blocks.clone())
    }

    /// Whether the load is still wanted. A change of the manifest cancels the loads of replaced pieces.
    fn is_current(&self, state: &State) -> bool {
        let pending = state.pending.get(&self.seqs().start);
        pending.is_some_and(|pending| pending.id == self.id)
    }
}

fn describe(piece: &Piece, error: &BucketError) -> String {
    match error {
        BucketError::NotFound => format!("the piece {} is missing from the bucket", piece.name()),
        other => other.to_string(),
    }
}

impl Stream {
    /// Loads message `seq` for a waiting reader, which is woken whether the load succeeds or fails.
    pub(super) async fn serve(self: Arc<Self>, seq: Seq) {
        match self.start_load(seq).await {
            Ok(true) => return,
            Ok(false) => {}
            Err(problem) => {
                let backoff = self.state.lock().fail(problem);
                tokio::time::sleep(backoff).await;
            }
        }
        if self.state.lock().wanted.remove(&seq) {
            (self.wake)();
        }
    }

    /// Starts a load for `seq` unless one is pending. Returns `false` if none is needed, so that the reader can retry at
    /// once.
    async fn start_load(self: &Arc<Self>, seq: Seq) -> Result<bool, String> {
        let unlisted = || format!("no piece has message {}", seq.0);
        let piece = self
            .manifest()
            .ok()
            .and_then(|manifest| manifest.piece_of(seq).copied());
        let piece = piece.ok_or_else(unlisted)?;
        let open = self.open(piece).await;
        let mut state = self.state.lock();
        if !state.is_current(&piece) {
            return Ok(false);
        }
        let open = open.map_err(|error| describe(&piece, &error))?;
        if let Some(block) = state.block(seq) {
            let found = block.messages.binary_search_by_key(&seq, Message::seq);
            return found.map(|_| false).map_err(|_| unlisted());
        }
        if !state.is_pending(seq) {
            let block = open.table.block_of(seq).ok_or_else(unlisted)?;
            let window = state.window_at(open.seqs(block).start);
            self.spawn_load(&mut state, &open, block, window);
        }
        Ok(true)
    }

    /// Fetches the uncached blocks of the next two windows, starting at `from`.
    pub(super) async fn read_ahead(self: Arc<Self>, mut from: Seq, window: Window) {
        let mut ahead = 0;
        for _ in 0..AHEAD_LOADS_MAX {
            let next = self.manifest().ok().and_then(|manifest| {
                let at = manifest.pieces.partition_point(|piece| piece.last < from.0);
                manifest.pieces.get(at).copied()
            });
            let Some(piece) = next else { return };
            let Ok(open) = self.open(piece).await else { return };
            let mut state = self.state.lock();
            let first = open.table.block_of(from.max(Seq(piece.first)));
            let Some(first) = first.filter(|_| state.is_current(&piece)) else {
                return;
            };
            let (window, _) = self.limit(window, &piece);
            for block in first..open.table.blocks() {
                let (seqs, size) = (open.seqs(block), open.size(block));
                // A huge message would push the one that is being read out of memory.
                if ahead > window.bytes * 3 / 2 || size > MEMORY_BYTES / WINDOWS_PER_READER {
                    return;
                }
                if state.lacks(seqs.start) {
                    self.spawn_load(&mut state, &open, block, Some(window));
                }
                (from, ahead) = (seqs.end, ahead + size);
            }
        }
    }

    /// Fetches the blocks of those of the ascending `seqs` in `piece` that lie too far apart for [`Self::read_ahead`].
    pub(super) async fn prefetch(self: Arc<Self>, piece: Piece, seqs: Vec<Seq>) {
        if self.state.lock().failures > 0 {
            return;
        }
        let Ok(open) = self.open(piece).await else { return };
        let (mut state, mut previous) = (self.state.lock(), None);
        if !state.is_current(&piece) {
            return;
        }
        for seq in seqs {
            let Some(block) = open.table.block_of(seq) else {
                continue;
            };
            let is_near = |before: usize| block.abs_diff(before) as u64 <= SKIPPED_BLOCKS_MAX + 1;
            let is_covered = previous.replace(block).is_some_and(is_near) || state.wanted.contains(&seq);
            if !is_covered && state.lacks(seq) && open.size(block) <= PREFETCHED_BYTES_MAX {
                self.spawn_load(&mut state, &open, block, None);
            }
        }
    }

    /// Whether the disk cache may have ranges of `piece`. An erased message must not return to the disk, and neither may
    /// plain text once the tier has a key, since the store may then be encrypted.
    fn may_store(&self, piece: &Piece) -> bool {
        piece.erased_at == 0 && (piece.is_encrypted || self.tier.options().key.is_none())
    }

    /// Limits a window to its reader's share of the caches. Also returns its share of memory.
    fn limit(&self, window: Window, piece: &Piece) -> (Window, u64) {
        if window.bytes <= WINDOW_BYTES_FREE {
            return (window, u64::MAX);
        }
        let shares = self.tier.cache.count_readers(window.reader) * WINDOWS_PER_READER;
        let disk = if self.may_store(piece) {
            self.tier.disk.reliable_capacity()
        } else {
            0
        };
        let bytes = window
            .bytes
            .min(WINDOW_BYTES_MAX)
            .min(MEMORY_BYTES.max(disk) / shares);
        (Window { bytes, ..window }, MEMORY_BYTES / shares)
    }

    /// Starts a load at the block `first`, which is neither in memory nor pending. A load reads either one cached segment
    /// or the bucket, so it ends where the source of the blocks changes.
    fn spawn_load(
        self: &Arc<Self>,
        state: &mut State,
        open: &OpenPiece,
        first: usize,
        window: Option<Window>,
    ) {
        let (id, is_sequential) = (self.tier.cache.new_id(), window.is_some());
        let bytes = open.size(first);
        let (window, memory_share) = match window {
            Some(window) => self.limit(window, &open.piece),
            None => (Window { bytes, reader: id }, u64::MAX),
        };
        let source = state.segment(open.seqs(first).start).cloned();
        let mut limit = window
            .bytes
            .min(source.as_ref().map_or(u64::MAX, |_| memory_share));
        // Include a short remainder of the piece, which is not worth a request of its own.
        if open.total_size(first..open.table.blocks()) <= limit + limit / 4 {
            limit = u64::MAX;
        }
        let mut total = bytes;
        let ends_load = |block: &usize| {
            let seq = open.seqs(*block).start;
            let has_same_source = state.segment(seq).map(Arc::as_ptr) == source.as_ref().map(Arc::as_ptr);
            total += open.size(*block);
            // Blocks differ a little in size, so a window may be exceeded by half of one.
            let is_beyond = total - open.size(*block) / 2 > limit;
            !is_sequential
                || is_beyond
                || !has_same_source
                || state.block(seq).is_some()
                || state.is_pending(seq)
        };
        let end = (first + 1..open.table.blocks()).find(ends_load);
        let load = Load {
            id,
            open: open.clone(),
            blocks: first..end.unwrap_or_else(|| open.table.blocks()),
            source,
            window,
            is_sequential,
            memory_share,
        };
        let Range { start, end } = load.seqs();
        state.pending.insert(start, Pending { end, id });
        tokio::spawn(Arc::clone(self).run_load(load));
    }

    async fn run_load(self: Arc<Self>, load: Load) {
        let bytes = load.open.total_size(load.blocks.clone());
        let is_early = self.state.lock().wanted.range(load.seqs()).next().is_none();
        let mut admission = self.tier.shares.admit(&self.share, bytes, is_early).await;
        if !load.is_current(&self.state.lock()) {
            return;
        }
        let loaded = self.load_blocks(&load).await;
        let result = loaded.and_then(|loaded| self.install(&load, loaded, &mut admission));
        drop(admission);
        let (id, seqs, piece) = (load.id, load.seqs(), load.open.piece);
        let backoff = {
            let mut state = self.state.lock();
            let is_wanted = load.is_current(&state) && state.wanted.range(seqs.clone()).next().is_some();
            let error = result.err().filter(|_| is_wanted);
            error.map(|error| state.fail(describe(&piece, &error)))
        };
        if let Some(backoff) = backoff {
            tokio::time::sleep(backoff).await;
        }
        let has_waiters = {
            let mut state = self.state.lock();
            load.is_current(&state)
                && state.pending.remove(&seqs.start).is_some()
                && state.take_wanted(seqs.clone())
        };
        if has_waiters {
            (self.wake)();
        }
        drop(load);
        let stream = Arc::downgrade(&self);
        drop(self);
        tokio::time::sleep(PIN_TIMEOUT).await;
        if let Some(stream) = stream.upgrade() {
            let mut state = stream.state.lock();
            let blocks = state.blocks.range_mut(seqs).map(|(_, block)| block);
            blocks
                .filter(|block| block.run.id == id)
                .for_each(|block| block.pin = None);
        }
    }

    /// Reads the blocks from their segment, or else fetches them and writes one.
    async fn load_blocks(self: &Arc<Self>, load: &Load) -> Result<Loaded, BucketError> {
        let (decoders, piece) = (&self.tier.cache.decoders, load.open.piece);
        let range = load.open.table.range(load.blocks.clone());
        let inputs = || {
            (
                Arc::clone(&self.tier.disk),
                load.open.clone(),
                load.blocks.clone(),
            )
        };
        if let Some(segment) = load.source.clone() {
            let ((disk, open, blocks), range) = (inputs(), range.clone());
            let read = move || {
                let decoded = disk.read(&segment, &range).map(|raw| open.decode(blocks, &raw));
                let intact = decoded.filter(|decoded| decoded.iter().all(Option::is_some));
                if intact.is_none() {
                    disk.remove(&segment);
                }
                intact
            };
            if let Some(blocks) = decoders.run(read).await? {
                return Ok(Loaded {
                    blocks,
                    stored: None,
                    is_fetched: false,
                });
            }
        }
        let object = self.manifest()?.object(&piece);
        let raw = self.fetch(&piece, &object, range.clone()).await?;
        let ((disk, open, blocks), segment) = (inputs(), Segment::new(self, load.seqs(), range));
        let may_store = self.may_store(&piece);
        let decode = move || {
            let blocks = open.decode(blocks, &raw);
            let is_stored = may_store && blocks.iter().all(Option::is_some) && disk.store(&segment, &raw);
            Loaded {
                blocks,
                stored: is_stored.then_some(segment),
                is_fetched: true,
            }
        };
        decoders.run(decode).await
    }

    /// Puts the intact blocks into memory, and wakes their readers. Then fails if any block was corrupt.
    fn install(
        self: &Arc<Self>,
        load: &Load,
        loaded: Loaded,
        admission: &mut Admission<'_>,
    ) -> Result<(), BucketError> {
        let (open, cache) = (&load.open, &self.tier.cache);
        let mut state = self.state.lock();
        if !load.is_current(&state) {
            drop(state);
            self.remove_segments(loaded.stored.into_iter().collect());
            return Ok(());
        }
        let is_intact = loaded.blocks.iter().all(Option::is_some);
        if !is_intact {
            state.suspect(&open.piece);
        } else if loaded.is_fetched {
            (state.problem, state.failures) = (None, 0);
        }
        let share = loaded.stored.as_ref().map_or(u64::MAX, |_| load.memory_share);
        let replaced = loaded
            .stored
            .and_then(|segment| state.segments.insert(segment.seqs.start, segment));
        let (run, kept) = load.new_run(share);
        let mut has_waiters = false;
        for (block, messages) in load.blocks.clone().zip(loaded.blocks) {
            let Some(messages) = messages else { continue };
            let seqs = open.seqs(block);
            let is_wanted = state.take_wanted(seqs.clone());
            if !is_wanted && block >= kept {
                continue;
            }
            let size = |message: &Message| (message.view().stride() + size_of::<Message>()) as u64;
            let bytes = messages.iter().map(size).sum();
            let block = Block {
                end: seqs.end,
                messages,
                run: Arc::clone(&run),
                is_read: false,
                pin: is_wanted.then(|| admission.pin(bytes)).flatten(),
                _charge: cache.charge(bytes),
            };
            state.blocks.insert(seqs.start, block);
            has_waiters |= is_wanted;
        }
        drop(state);
        self.remove_segments(replaced.into_iter().collect());
        cache.add_run(self, run, load.seqs());
        if has_waiters {
            (self.wake)();
        }
        if is_intact {
            Ok(())
        } else {
            Err(corrupt(&open.piece))
        }
    }
}

impl Load {
    /// Creates a run of the load's first blocks, up to `bytes`. Also returns the index of the block after the run.
    fn new_run(&self, bytes: u64) -> (Arc<Run>, usize) {
        let mut total = 0;
        let fits = |block: &usize| {
            total += self.open.size(*block);
            total <= bytes
        };
        let count = self.blocks.clone().take_while(fits).count().max(1);
        let end = self.blocks.start + count;
        let run = Run {
            id: self.id,
            end: self.open.seqs(end - 1).end,
            window: self.window,
            // At least two blocks, since a single read is no evidence of a sequential reader.
            threshold: usize::from(self.is_sequential) * (count / 4).max(2).min(count),
            blocks_read: AtomicUsize::new(0),
            _table: Arc::clone(&self.open.cell),
        };
        (Arc::new(run), end)
    }
}
