//! One stream's blocks in memory, ranges on disk and loads in progress. Each map is keyed by the first sequence of its entries.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use natterjack_store::{Message, Seq};
use natterjack_tier::{Manifest, Piece};
use tokio::sync::OwnedSemaphorePermit;

use super::cache::Charge;
use super::disk::Segment;
use super::tables::TableCell;

/// A reader that skips at most this many blocks is sequential.
pub(super) const SKIPPED_BLOCKS_MAX: u64 = 3;
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// How much a sequential reader loads at once.
#[derive(Debug, Clone, Copy)]
pub(super) struct Window {
    /// Decoded size.
    pub(super) bytes: u64,
    /// Identifies the reader across its runs, so that the server can count its sequential readers.
    pub(super) reader: u64,
}

impl Window {
    const fn doubled(self) -> Self {
        Self {
            bytes: self.bytes.saturating_mul(2),
            ..self
        }
    }
}

/// Blocks that entered memory together.
pub(super) struct Run {
    /// The id of its load.
    pub(super) id: u64,
    pub(super) end: Seq,
    pub(super) window: Window,
    /// Number of this run's blocks whose reading triggers the next read-ahead; 0 for no read-ahead.
    pub(super) threshold: usize,
    pub(super) blocks_read: AtomicUsize,
    /// Keeps the piece's table in memory while it is in use.
    pub(super) _table: Arc<TableCell>,
}

pub(super) struct Block {
    pub(super) end: Seq,
    pub(super) messages: Vec<Message>,
    pub(super) run: Arc<Run>,
    pub(super) is_read: bool,
    /// Set until a waiting reader has read the block. Prevents eviction, and counts against the limit on loads.
    pub(super) pin: Option<OwnedSemaphorePermit>,
    pub(super) _charge: Charge,
}

/// A load that is queued, running or backing off.
pub(super) struct Pending {
    pub(super) end: Seq,
    pub(super) id: u64,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) manifest: Option<Arc<Manifest>>,
    pub(super) blocks: BTreeMap<Seq, Block>,
    pub(super) segments: BTreeMap<Seq, Arc<Segment>>,
    pub(super) pending: BTreeMap<Seq, Pending>,
    pub(super) tables: BTreeMap<Seq, Weak<TableCell>>,
    pub(super) suspects: BTreeMap<Seq, Piece>,
    pub(super) wanted: BTreeSet<Seq>,
    /// The latest failure of a wanted load.
    pub(super) problem: Option<(String, Instant)>,
    /// Number of failed loads since the last successful fetch.
    pub(super) failures: u32,
}

pub(super) const fn seqs_of(piece: &Piece) -> Range<Seq> {
    Seq(piece.first)..Seq(piece.last.saturating_add(1))
}

fn covering<T>(map: &BTreeMap<Seq, T>, seq: Seq, end: impl Fn(&T) -> Seq) -> Option<&T> {
    let (_, entry) = map.range(..=seq).next_back()?;
    (seq < end(entry)).then_some(entry)
}

fn take_range<T>(map: &mut BTreeMap<Seq, T>, seqs: &Range<Seq>) -> Vec<T> {
    let taken = map.extract_if(seqs.start..seqs.end.max(seqs.start), |_, _| true);
    taken.map(|(_, entry)| entry).collect()
}

impl State {
    /// Returns the message if it is in memory, and where to read ahead if that is due.
    pub(super) fn read(&mut self, seq: Seq) -> Option<(Message, Option<(Seq, Window)>)> {
        let (_, block) = self.blocks.range_mut(..=seq).next_back()?;
        let at = block.messages.binary_search_by_key(&seq, Message::seq).ok()?;
        let (run, mut next) = (&block.run, None);
        if !std::mem::replace(&mut block.is_read, true) {
            block.pin = None;
            let is_due = run.blocks_read.fetch_add(1, Ordering::Relaxed) + 1 == run.threshold;
            next = is_due.then(|| (run.end, run.window.doubled()));
        }
        Some((block.messages.get(at)?.clone(), next))
    }

    /// The window to load after a miss in the block that begins at `first`; `None` unless the reader appears to be
    /// sequential.
    pub(super) fn window_at(&self, first: Seq) -> Option<Window> {
        let before = self.blocks.range(..first).rev();
        let (start, block) = before
            .zip(0..=SKIPPED_BLOCKS_MAX)
            .map(|(entry, _)| entry)
            .find(|(_, block)| block.is_read)?;
        let reach = block
            .end
            .0
            .saturating_sub(start.0)
            .saturating_mul(SKIPPED_BLOCKS_MAX);
        let is_near = first.0.saturating_sub(block.end.0) <= reach;
        (is_near && self.failures == 0).then(|| block.run.window.doubled())
    }

    pub(super) fn block(&self, seq: Seq) -> Option<&Block> {
        covering(&self.blocks, seq, |block| block.end)
    }

    pub(super) fn segment(&self, seq: Seq) -> Option<&Arc<Segment>> {
        covering(&self.segments, seq, |segment| segment.seqs.end)
    }

    pub(super) fn is_pending(&self, seq: Seq) -> bool {
        covering(&self.pending, seq, |pending| pending.end).is_some()
    }

    /// Whether `seq` is in neither cache, and no load will bring it.
    pub(super) fn lacks(&self, seq: Seq) -> bool {
        self.block(seq).is_none() && !self.is_pending(seq) && self.segment(seq).is_none()
    }

    /// Whether the manifest still lists `piece`, and none of its messages was erased since.
    pub(super) fn is_current(&self, piece: &Piece) -> bool {
        let manifest = self.manifest.as_ref();
        manifest.and_then(|manifest| manifest.piece_of(Seq(piece.first))) == Some(piece)
    }

    pub(super) fn suspect(&mut self, piece: &Piece) {
        if self.is_current(piece) {
            self.suspects.insert(Seq(piece.first), *piece);
        }
    }

    /// Stops waiting for `seqs`. Returns whether any was wanted.
    pub(super) fn take_wanted(&mut self, seqs: Range<Seq>) -> bool {
        self.wanted.extract_if(seqs, |_| true).count() > 0
    }

    /// Records why a wanted load has failed. Returns the time until its readers should ask again.
    pub(super) fn fail(&mut self, problem: String) -> Duration {
        let backoff = BACKOFF_MIN * (1 << self.failures.min(8));
        self.problem = Some((problem, Instant::now()));
        self.failures = self.failures.saturating_add(1);
        backoff.min(BACKOFF_MAX)
    }

    /// Drops everything about `piece`. Returns its segments, whose files the caller must remove.
    pub(super) fn forget(&mut self, piece: &Piece) -> Vec<Arc<Segment>> {
        let seqs = seqs_of(piece);
        take_range(&mut self.blocks, &seqs);
        take_range(&mut self.pending, &seqs);
        self.tables.remove(&seqs.start);
        self.suspects.remove(&seqs.start);
        self.wanted.retain(|seq| !seqs.contains(seq));
        take_range(&mut self.segments, &seqs)
    }
}
