//! The resources that all cold reads of a server share: threads, and the memory for decoded blocks.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Once, Weak};
use std::time::{Duration, Instant};

use natterjack_store::Seq;
use parking_lot::Mutex;

use super::Stream;
use super::state::Run;
use crate::worker::{Pool, Worker};

/// Memory for decoded blocks.
pub(super) const MEMORY_BYTES: u64 = 64 << 20;
/// Decoded blocks are dropped after this time, so that an idle server keeps none.
const BLOCK_EXPIRY: Duration = Duration::from_secs(30);
/// A sequential reader counts as active for this long after a load.
const READER_EXPIRY: Duration = Duration::from_secs(5);

/// A reservation that counts against [`MEMORY_BYTES`] until it is dropped.
pub(super) struct Charge(Arc<AtomicU64>, u64);

impl Drop for Charge {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

#[derive(Debug)]
struct Resident {
    stream: Weak<Stream>,
    run: Weak<Run>,
    seqs: Range<Seq>,
    since: Instant,
}

impl Resident {
    /// Drops the run's blocks. Returns whether pinned ones remain.
    fn evict(&self) -> bool {
        let Some(stream) = self.stream.upgrade() else {
            return false;
        };
        let mut state = stream.state.lock();
        let evicted = state.blocks.extract_if(self.seqs.clone(), |_, block| {
            Arc::as_ptr(&block.run) == self.run.as_ptr() && block.pin.is_none()
        });
        evicted.for_each(drop);
        self.run.strong_count() > 0
    }
}

#[derive(Debug, Default)]
struct Residents {
    /// In order of eviction, oldest first, so that runs that were already read go before those that were read ahead.
    runs: VecDeque<Resident>,
    has_expiry_task: bool,
}

#[derive(Debug)]
pub(crate) struct Cache {
    pub(crate) worker: Worker,
    /// This process's folder of cached ranges. Its name is random, so that the folders of earlier processes can be removed
    /// in the background.
    pub(crate) ranges_dir: PathBuf,
    pub(super) tables_dir: PathBuf,
    /// The pool that decodes blocks, and reads and writes cached ranges.
    pub(super) decoders: Pool,
    /// The pool that writes tables and removes files, one job at a time, since their order matters.
    pub(super) ordered: Pool,
    cleanup: Once,
    used: Arc<AtomicU64>,
    residents: Mutex<Residents>,
    readers: Mutex<BTreeMap<u64, Instant>>,
    next_id: AtomicU64,
}

impl Cache {
    pub(crate) fn new(dir: &Path) -> Self {
        Self {
            worker: Worker::default(),
            ranges_dir: dir.join("ranges").join(crate::random_name()),
            tables_dir: dir.join("tables"),
            decoders: Pool::new(2),
            ordered: Pool::new(1),
            cleanup: Once::new(),
            used: Arc::default(),
            residents: Mutex::default(),
            readers: Mutex::default(),
            next_id: AtomicU64::new(0),
        }
    }

    pub(super) fn new_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn spawn_in_order(self: &Arc<Self>, work: impl FnOnce() + Send + 'static) {
        let cache = Arc::clone(self);
        self.worker.spawn(async move { cache.ordered.run(work).await });
    }

    /// Removes the ranges that earlier processes have cached, once.
    pub(super) fn remove_old_ranges(self: &Arc<Self>) {
        let remove = |own: PathBuf| {
            let all = own.parent().and_then(|parent| parent.read_dir().ok());
            for entry in all
                .into_iter()
                .flatten()
                .flatten()
                .filter(|entry| entry.path() != own)
            {
                drop(std::fs::remove_dir_all(entry.path()));
            }
        };
        self.cleanup.call_once(|| {
            let own = self.ranges_dir.clone();
            self.spawn_in_order(move || remove(own));
        });
    }

    /// Registers `reader` as active, and returns the number of active sequential readers.
    pub(super) fn count_readers(&self, reader: u64) -> u64 {
        let (mut readers, now) = (self.readers.lock(), Instant::now());
        readers.retain(|_, at| now < *at + READER_EXPIRY);
        readers.insert(reader, now);
        readers.len() as u64
    }

    pub(super) fn charge(&self, bytes: u64) -> Charge {
        self.used.fetch_add(bytes, Ordering::Relaxed);
        Charge(Arc::clone(&self.used), bytes)
    }

    /// Registers a run whose blocks are in memory, and evicts older ones to make room. Must be called on the worker,
    /// without a stream's lock.
    pub(super) fn add_run(self: &Arc<Self>, stream: &Arc<Stream>, run: Arc<Run>, seqs: Range<Seq>) {
        let mut residents = self.residents.lock();
        residents.runs.push_back(Resident {
            stream: Arc::downgrade(stream),
            run: Arc::downgrade(&run),
            seqs,
            since: Instant::now(),
        });
        drop(run);
        self.evict(&mut residents.runs);
        if !std::mem::replace(&mut residents.has_expiry_task, true) {
            tokio::spawn(Arc::clone(self).expire());
        }
    }

    fn evict(&self, runs: &mut VecDeque<Resident>) {
        for _ in 0..runs.len() {
            let is_full = self.used.load(Ordering::Relaxed) > MEMORY_BYTES;
            let Some(oldest) = runs.pop_front_if(|run| is_full || run.since.elapsed() > BLOCK_EXPIRY) else {
                return;
            };
            if oldest.evict() {
                runs.push_back(oldest);
            }
        }
    }

    async fn expire(self: Arc<Self>) {
        loop {
            tokio::time::sleep(BLOCK_EXPIRY / 6).await;
            let mut residents = self.residents.lock();
            self.evict(&mut residents.runs);
            if residents.runs.is_empty() {
                *residents = Residents::default();
                return;
            }
        }
    }
}
