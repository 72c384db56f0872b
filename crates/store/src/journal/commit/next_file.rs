//! Decides when to preallocate the next file: when the current one is a quarter full, and at the first pause after a start. The first
//! file is created empty, so that the start is fast, but commits then wait whenever it grows. With the next file ready,
//! the journal rolls over instead.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::journal::writer::Writer;

/// Idle time before a preallocation.
const IDLE_TIME: Duration = Duration::from_millis(250);
/// Minimum free space for preallocating while idle, in journal files. On a smaller disk the space matters more than the latency.
const FREE_FILES_MIN: u64 = 64;

impl Writer {
    /// When to call [`Self::preallocate_idle`] if no work arrives; `None` if there is no need.
    pub(super) fn idle_preallocation_due(&self) -> Option<Instant> {
        let is_growing = self.current.as_ref()?.reserved < self.settings.file_bytes;
        (is_growing && !self.files.was_requested(self.next_file)).then(|| Instant::now() + IDLE_TIME)
    }

    /// Starts preallocating the next file, if there is plenty of space.
    pub(super) fn preallocate_idle(&mut self) {
        let wanted = self.settings.file_bytes.saturating_mul(FREE_FILES_MIN);
        if self.shared.poison().is_none() && self.free_space.free(wanted) >= wanted {
            self.preallocate();
        }
    }

    /// Starts preallocating the next file if the current one is a quarter full.
    pub(in crate::journal) fn preallocate_if_due(&mut self) {
        let quarter = self.settings.file_bytes / 4;
        if self.current.as_ref().is_some_and(|current| current.at > quarter) {
            self.preallocate();
        }
    }

    fn preallocate(&mut self) {
        // While space is low, segments need it more.
        if self.shared.low.load(Ordering::Relaxed) || self.files.was_requested(self.next_file) {
            return;
        }
        let mostly_large = self.current.as_ref().is_some_and(|c| c.large > c.at / 2);
        let (file_bytes, linkable) = (self.settings.file_bytes, self.next_owner().is_some());
        self.files
            .prepare(self.next_file, file_bytes, mostly_large, linkable);
        if self.settings.is_stepped {
            let _ignored = self.files.await_prepared();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::{Arc, mpsc};

    use super::*;
    use crate::disk::sim::{Crash, Faults, SimDisk};
    use crate::{EntryBody, GroupId, Health, Log, Store, StoreOptions};

    const FILE_BYTES: usize = 2 << 20;

    fn open(disk: &SimDisk, is_stepped: bool) -> (Store, Log) {
        let options = StoreOptions {
            journal_file_bytes: FILE_BYTES as u64,
            reserve_bytes: 512,
            ..StoreOptions::default()
        };
        let open = if is_stepped {
            Store::open_stepped
        } else {
            Store::open
        };
        let store = open(Arc::new(disk.clone()), Path::new("/s"), &options).unwrap();
        let log = store.group(GroupId(1)).unwrap();
        (store, log)
    }

    fn commit((store, log): &(Store, Log)) {
        let (sender, synced) = mpsc::channel();
        let done = Box::new(move |result| sender.send(result).unwrap());
        log.append(EntryBody::Command(vec![1; 3000].into()), false, done)
            .unwrap();
        store.step();
        synced.recv().unwrap().unwrap();
    }

    fn file_lengths(disk: &SimDisk) -> Vec<usize> {
        let files = disk.files().into_iter();
        let journal = files.filter(|(path, _)| path.extension().is_some_and(|e| e == "jnl"));
        journal.map(|(_, len)| len).collect()
    }

    #[test]
    fn a_large_disk_has_a_second_file_from_the_first_pause_until_the_stop() {
        let (small, large) = (SimDisk::default(), SimDisk::default());
        small.set_faults(Faults {
            capacity: Some(32 * FILE_BYTES as u64),
            ..Faults::default()
        });
        let stores = [open(&small, false), open(&large, false)];
        stores.iter().for_each(commit);
        let since = Instant::now();
        while file_lengths(&large).get(1) != Some(&FILE_BYTES) {
            assert!(
                since.elapsed() < Duration::from_secs(60),
                "nothing was preallocated"
            );
            // Poll, since the preallocation thread sends no notification.
            std::thread::sleep(Duration::from_millis(5));
        }
        assert_eq!(file_lengths(&small).len(), 1);
        stores[1].0.shutdown();
        assert_eq!(file_lengths(&large).len(), 1);
    }

    #[test]
    fn a_short_file_ends_once_the_next_is_ready_and_survives_power_cuts() {
        let disk = SimDisk::default();
        let (store, mut commits, mut before_roll) = (open(&disk, true), 0, 0);
        while store.0.journal_stats().files < 2 {
            before_roll = disk.operations();
            commit(&store);
            commits += 1;
        }
        assert!(file_lengths(&disk)[0] < FILE_BYTES / 2);
        for cut in before_roll..=disk.operations() {
            for crash in [Crash::Keep, Crash::Lose, Crash::Seed(cut as u64)] {
                let (store, mut log) = open(&disk.crash(cut, crash), true);
                let acknowledged = commits - usize::from(cut < disk.operations());
                assert!(log.replay().count() >= acknowledged, "{cut} {crash:?}");
                assert_eq!(store.health(), Health::Ok, "{cut} {crash:?}");
            }
        }
    }
}
