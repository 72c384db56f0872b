//! A tier's disk cache of fetched byte ranges, stored as they are in the bucket. Each range is a file, called a *segment*.
//! It is verified on every read, so the folder may be damaged or deleted at any time. Methods that touch files block.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::{fs, io};

use natterjack_files::private;
use natterjack_store::{Disk as _, OsDisk, Seq};
use parking_lot::Mutex;

use super::{Cache, Stream};

/// Minimum disk space that a file is assumed to take.
const FILE_BYTES_MIN: u64 = 4096;
/// The cache may use the space available to it divided by this, so that the streams keep the rest.
const FREE_SPACE_DIVISOR: u64 = 8;

#[derive(Debug)]
pub(super) struct Segment {
    id: u64,
    stream: Weak<Stream>,
    pub(super) seqs: Range<Seq>,
    /// The cached byte range of the piece's object.
    range: Range<u64>,
    /// Its key in [`Usage::segments`].
    last_use: AtomicU64,
}

impl Segment {
    pub(super) fn new(stream: &Arc<Stream>, seqs: Range<Seq>, range: Range<u64>) -> Arc<Self> {
        Arc::new(Self {
            id: stream.tier.cache.new_id(),
            stream: Arc::downgrade(stream),
            seqs,
            range,
            last_use: AtomicU64::new(0),
        })
    }

    fn bytes(&self) -> u64 {
        (self.range.end - self.range.start).max(FILE_BYTES_MIN)
    }
}

#[derive(Debug, Default)]
struct Usage {
    /// The tier's `cache_size`.
    size: u64,
    /// The cache's share of the free space as of the last write, if that is known.
    share: Option<u64>,
    /// Includes the files that are being written or removed.
    used: u64,
    /// Least recently used first.
    segments: BTreeMap<u64, Arc<Segment>>,
    uses: u64,
    has_write_failed: bool,
}

impl Usage {
    fn capacity(&self) -> u64 {
        self.size.min(self.share.unwrap_or(u64::MAX))
    }

    fn insert(&mut self, segment: Arc<Segment>) {
        self.uses += 1;
        segment.last_use.store(self.uses, Ordering::Relaxed);
        self.segments.insert(self.uses, segment);
    }

    fn take(&mut self, segment: &Segment) -> Option<Arc<Segment>> {
        self.segments.remove(&segment.last_use.load(Ordering::Relaxed))
    }
}

#[derive(Debug)]
pub(crate) struct Disk {
    dir: PathBuf,
    usage: Mutex<Usage>,
}

/// Writes a file of the cache, which need not survive a crash.
pub(super) fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    let write = || {
        let mut options = private::options();
        options
            .write(true)
            .create(true)
            .truncate(true)
            .open(path)?
            .write_all(content)
    };
    let written = write().or_else(|_| {
        path.parent().map_or(Ok(()), private::create_dir_all)?;
        write()
    });
    written.inspect_err(|_| drop(fs::remove_file(path)))
}

impl Disk {
    pub(crate) fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            usage: Mutex::default(),
        }
    }

    pub(crate) fn used(&self) -> u64 {
        self.usage.lock().used
    }

    /// The capacity that read-ahead may plan with: 0 while writes to the cache fail.
    pub(super) fn reliable_capacity(&self) -> u64 {
        let usage = self.usage.lock();
        if usage.has_write_failed {
            0
        } else {
            usage.capacity()
        }
    }

    /// Sets the capacity. Any excess is removed in the background.
    pub(crate) fn resize(self: &Arc<Self>, capacity: u64, cache: &Arc<Cache>) {
        self.usage.lock().size = capacity;
        if self.used() > capacity {
            let disk = Arc::clone(self);
            cache.spawn_in_order(move || _ = disk.reserve(0));
        }
    }

    fn path(&self, segment: &Segment) -> PathBuf {
        self.dir.join(segment.id.to_string())
    }

    /// Evicts segments until `bytes` fit. Returns whether they are reserved.
    fn reserve(&self, bytes: u64) -> bool {
        loop {
            let mut usage = self.usage.lock();
            if usage.used + bytes <= usage.capacity() {
                usage.used += bytes;
                return true;
            }
            let oldest = usage.segments.values().next().cloned();
            let Some(oldest) = oldest.filter(|_| bytes <= usage.capacity()) else {
                return false;
            };
            drop(usage);
            self.remove(&oldest);
        }
    }

    /// Writes `content` as the segment's file. Returns `false` if there is no room, or the write fails.
    pub(super) fn store(&self, segment: &Arc<Segment>, content: &[u8]) -> bool {
        // The folder is created by the first write.
        let free = self.dir.ancestors().find_map(|folder| OsDisk.free_bytes(folder));
        self.store_with_free_space(free, segment, content)
    }

    fn store_with_free_space(&self, free: Option<u64>, segment: &Arc<Segment>, content: &[u8]) -> bool {
        let share = free.map(|free| free.saturating_add(self.used()) / FREE_SPACE_DIVISOR);
        self.usage.lock().share = share;
        if !self.reserve(segment.bytes()) {
            self.reserve(0);
            return false;
        }
        let is_written = write(&self.path(segment), content).is_ok();
        let mut usage = self.usage.lock();
        usage.has_write_failed = !is_written;
        if is_written {
            usage.insert(Arc::clone(segment));
        } else {
            usage.used -= segment.bytes();
        }
        is_written
    }

    /// Reads the object's bytes in `range`, unverified.
    pub(super) fn read(&self, segment: &Segment, range: &Range<u64>) -> Option<Vec<u8>> {
        let mut usage = self.usage.lock();
        let used = usage.take(segment)?;
        usage.insert(used);
        drop(usage);
        let start = segment.range.start;
        let within = range.start.checked_sub(start)?..range.end.checked_sub(start)?;
        crate::folder::read(&self.path(segment), Some(within)).ok()
    }

    /// Removes the segment from the disk and from its stream.
    pub(super) fn remove(&self, segment: &Segment) {
        if let Some(stream) = segment.stream.upgrade() {
            let (segments, first) = (&mut stream.state.lock().segments, segment.seqs.start);
            if segments.get(&first).is_some_and(|listed| listed.id == segment.id) {
                segments.remove(&first);
            }
        }
        if self.usage.lock().take(segment).is_some() {
            drop(fs::remove_file(self.path(segment)));
            self.usage.lock().used -= segment.bytes();
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    /// Random stores, removals and reloads, on disks of any size that the streams fill and free meanwhile.
    #[test]
    fn the_cache_keeps_to_its_size_and_its_share_of_the_disk() {
        for seed in 0..20 {
            let (dir, mut random) = (tempfile::tempdir().unwrap(), StdRng::seed_from_u64(seed));
            let disk = Disk::new(dir.path().to_owned());
            let on_disk = || -> u64 {
                let files = fs::read_dir(dir.path()).unwrap();
                files.map(|file| file.unwrap().metadata().unwrap().len()).sum()
            };
            let (mut size, mut room, mut segments) = (1 << 20, 1 << 24, Vec::<Arc<Segment>>::new());
            for id in 0..100 {
                match random.random_range(0..10) {
                    0 => size = 1 << random.random_range(12..22),
                    1 => room = 1 << random.random_range(14..25),
                    2 if id > 0 => disk.remove(&segments[random.random_range(..segments.len())]),
                    _ => {}
                }
                disk.usage.lock().size = size;
                let content = vec![0; random.random_range(1..50_000)];
                let segment = Arc::new(Segment {
                    id,
                    stream: Weak::new(),
                    seqs: Seq(id)..Seq(id + 1),
                    range: 0..content.len() as u64,
                    last_use: AtomicU64::new(0),
                });
                // The streams can take only what the cache has left them.
                room = disk.used().max(room);
                let is_stored = disk.store_with_free_space(Some(room - disk.used()), &segment, &content);
                let allowed = size.min(room / 8);
                assert_eq!(is_stored, segment.bytes() <= allowed, "seed {seed}, step {id}");
                assert!(on_disk() <= allowed, "seed {seed}, step {id}");
                segments.push(segment);
            }
        }
    }
}
