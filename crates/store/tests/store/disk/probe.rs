//! The real disk, with a record of its writes and a switch that refuses mappings.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use natterjack_store::{Disk, DiskFile, OsDisk};
use parking_lot::Mutex;

#[derive(Debug)]
pub(super) enum Event {
    Write(Range<u64>),
    Writeback(Range<u64>),
    DirectWrite,
    Sync,
}

#[derive(Debug, Default)]
pub(super) struct Probe {
    pub(super) refuses_mappings: AtomicBool,
    /// Enables direct writes, which take this long. Zero-filling stays buffered.
    pub(super) direct_latency: OnceLock<Duration>,
    pub(super) events: Mutex<BTreeMap<PathBuf, Vec<Event>>>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct ProbeDisk(pub(super) Arc<Probe>);

impl ProbeDisk {
    fn wrap(&self, path: &Path, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        let (path, probe) = (path.to_owned(), Arc::clone(&self.0));
        Arc::new(ProbeFile { file, path, probe })
    }
}

impl Disk for ProbeDisk {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        OsDisk.create_dir_all(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        OsDisk.list(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.wrap(path, OsDisk.open(path)?))
    }

    fn open_existing(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.wrap(path, OsDisk.open_existing(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        OsDisk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        OsDisk.remove(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        OsDisk.remove_dir_all(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        OsDisk.sync_dir(path)
    }
}

#[derive(Debug)]
struct ProbeFile {
    file: Arc<dyn DiskFile>,
    path: PathBuf,
    probe: Arc<Probe>,
}

impl ProbeFile {
    fn record(&self, event: Event) {
        self.probe
            .events
            .lock()
            .entry(self.path.clone())
            .or_default()
            .push(event);
    }
}

impl DiskFile for ProbeFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buffer, offset)
    }

    fn write_at(&self, slices: &mut [IoSlice<'_>], offset: u64) -> io::Result<()> {
        let len: u64 = slices.iter().map(|slice| slice.len() as u64).sum();
        self.record(Event::Write(offset..offset + len));
        self.file.write_at(slices, offset)
    }

    fn write_direct(&self, slices: &mut [IoSlice<'_>], offset: u64) -> io::Result<bool> {
        let has_data = || slices.iter().any(|slice| slice.iter().any(|byte| *byte != 0));
        let Some(latency) = self.probe.direct_latency.get().filter(|_| has_data()) else {
            return Ok(false);
        };
        self.record(Event::DirectWrite);
        // Time passes: this is the disk's latency.
        std::thread::sleep(*latency);
        self.file.write_at(slices, offset).map(|()| true)
    }

    fn start_writeback(&self, range: Range<u64>) {
        self.record(Event::Writeback(range.clone()));
        self.file.start_writeback(range);
    }

    fn sync_data(&self) -> io::Result<()> {
        self.record(Event::Sync);
        self.file.sync_data()
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        self.file.reserve(len)
    }

    fn map(&self, len: usize) -> io::Result<Bytes> {
        if self.probe.refuses_mappings.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        self.file.map(len)
    }
}
