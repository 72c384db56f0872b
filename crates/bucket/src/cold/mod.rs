//! Cold reads.
//!
//! [`ColdSource::get`] looks only at decoded blocks in memory. A miss records the sequence as *wanted*, and a task on the
//! worker loads a *run* of blocks for it, from the disk cache or the bucket. Every wanted sequence ends with a wake-up:
//! when its block is in memory, or after a failure and its backoff. A wanted block is *pinned* until it is read, so that
//! each load makes progress however many readers compete for memory.
//!
//! Readers are not identified. A miss just after a block that was read counts as sequential, and doubles that block's
//! *window*; any other miss loads one block. Once a quarter of a sequential run is read, the next two windows are fetched.
//! With many sequential readers, windows shrink to their share of the caches. A consumer whose messages lie far apart
//! names the next ones instead, and their blocks are fetched in parallel.

mod cache;
mod disk;
mod load;
mod state;
mod tables;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use natterjack_store::{ColdSource, Message, Seq};
use natterjack_tier::{Manifest, Piece};
use parking_lot::Mutex;

pub(crate) use self::cache::Cache;
pub(crate) use self::disk::Disk;
use self::state::State;
use crate::Tier;
use crate::shares::Share;

/// Maximum number of wanted sequences per stream. Further readers retry at the next wake-up.
const WANTED_MAX: usize = 1024;
/// Time after which a failed read is no longer reported. A reader that still waits renews the failure well before that.
const PROBLEM_EXPIRY: Duration = Duration::from_secs(15);

/// The cold messages of one stream replica.
pub struct ColdReader(Arc<Stream>);

/// The part of a [`ColdReader`] that its tasks share.
struct Stream {
    tier: Arc<Tier>,
    share: Arc<Share>,
    wake: Box<dyn Fn() + Send + Sync>,
    state: Mutex<State>,
}

impl std::fmt::Debug for ColdReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ColdReader({})", self.0.tier.name())
    }
}

impl ColdReader {
    /// `wake` is called, on any thread, when a `get` that has failed is worth repeating. It must not block.
    #[must_use]
    pub fn new(tier: Arc<Tier>, account: &str, wake: Box<dyn Fn() + Send + Sync>) -> Arc<Self> {
        Arc::new(Self(Arc::new(Stream {
            share: tier.shares.of(account),
            tier,
            wake,
            state: Mutex::default(),
        })))
    }

    /// Sets the pieces to read from. Removes the cached data of pieces that are no longer listed, or have a newly erased
    /// message.
    pub fn set_manifest(&self, manifest: Arc<Manifest>) {
        let stream = &self.0;
        let mut state = stream.state.lock();
        let old = state.manifest.replace(Arc::clone(&manifest));
        let pieces = old.iter().flat_map(|old| &old.pieces);
        let stale: Vec<Piece> = match &old {
            Some(old) if Arc::ptr_eq(old, &manifest) => return,
            Some(old) if old.folder == manifest.folder => {
                // Both lists are in order.
                let mut new = manifest.pieces.iter().peekable();
                let is_stale = |piece: &&Piece| {
                    while new.next_if(|new| new.first < piece.first).is_some() {}
                    new.peek() != Some(piece)
                };
                pieces.filter(is_stale).copied().collect()
            }
            _ => pieces.copied().collect(),
        };
        let wanted = state.wanted.len();
        let segments = stale.iter().flat_map(|piece| state.forget(piece)).collect();
        let has_waiters = state.wanted.len() < wanted;
        drop(state);
        stream.remove_segments(segments);
        stream.update_tables(old, Some(manifest), stale);
        if has_waiters {
            (stream.wake)();
        }
    }

    /// Makes sure that the table of `piece` is on disk and intact, so that a cold get takes one request.
    ///
    /// # Errors
    /// The table cannot be fetched, is corrupt, or the key does not fit. A full disk is no error.
    #[cfg(test)]
    pub(crate) async fn prepare(&self, piece: &Piece) -> Result<(), natterjack_tier::BucketError> {
        let (stream, piece) = (Arc::clone(&self.0), *piece);
        let load = async move { stream.load_table(piece).await.map(drop) };
        self.0.tier.cache.worker.run(load).await
    }

    /// Stores the bytes of [`Piece::table_range`] of a piece that this server has uploaded.
    pub fn remember(&self, piece: &Piece, table: Bytes) {
        // A slice would keep the whole object in memory.
        let (stream, piece, table) = (Arc::clone(&self.0), *piece, Bytes::copy_from_slice(&table));
        let store = async move { stream.store_table(piece, table).await };
        self.0.tier.cache.worker.spawn(store);
    }

    /// Why reads currently fail.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let state = self.0.state.lock();
        let (text, at) = state.problem.as_ref()?;
        (Instant::now() < *at + PROBLEM_EXPIRY).then(|| text.clone())
    }

    /// The names of the pieces that were found missing or corrupt since the last call.
    #[must_use]
    pub fn take_suspects(&self) -> Vec<String> {
        let suspects = std::mem::take(&mut self.0.state.lock().suspects);
        suspects.values().map(Piece::name).collect()
    }

    /// Removes the stream's cached data and tables, and forgets its manifest.
    pub fn clear(&self) {
        let manifest = self.0.reset();
        self.0.update_tables(manifest, None, Vec::new());
    }

    /// Evicts everything from memory.
    #[cfg(test)]
    pub(crate) fn drop_blocks(&self) {
        self.0.state.lock().blocks.clear();
    }
}

impl Drop for ColdReader {
    fn drop(&mut self) {
        self.0.reset();
    }
}

impl Stream {
    /// Drops everything but the tables. Returns the manifest.
    fn reset(&self) -> Option<Arc<Manifest>> {
        let state = std::mem::take(&mut *self.state.lock());
        self.remove_segments(state.segments.into_values().collect());
        state.manifest
    }

    fn remove_segments(&self, segments: Vec<Arc<disk::Segment>>) {
        if !segments.is_empty() {
            let disk = Arc::clone(&self.tier.disk);
            let remove = move || segments.iter().for_each(|segment| disk.remove(segment));
            self.tier.cache.spawn_in_order(remove);
        }
    }
}

impl ColdSource for ColdReader {
    fn get(&self, seq: Seq) -> Option<Message> {
        let (stream, worker) = (&self.0, &self.0.tier.cache.worker);
        let mut state = stream.state.lock();
        if let Some((message, next)) = state.read(seq) {
            drop(state);
            if let Some((from, window)) = next {
                worker.spawn(Arc::clone(stream).read_ahead(from, window));
            }
            return Some(message);
        }
        let is_new = state.wanted.len() < WANTED_MAX && state.wanted.insert(seq);
        drop(state);
        if is_new && worker.spawn(Arc::clone(stream).serve(seq)).is_none() {
            stream.state.lock().wanted.remove(&seq);
        }
        None
    }

    fn prefetch(&self, seqs: &[Seq]) {
        let (stream, worker) = (&self.0, &self.0.tier.cache.worker);
        let Ok(manifest) = stream.manifest() else { return };
        for seqs in seqs.chunk_by(|a, b| manifest.piece_of(*a) == manifest.piece_of(*b)) {
            if let Some(&piece) = manifest.piece_of(seqs[0]) {
                worker.spawn(Arc::clone(stream).prefetch(piece, seqs.to_vec()));
            }
        }
    }
}
