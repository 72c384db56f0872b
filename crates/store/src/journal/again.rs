//! Retries after transient errors, such as running out of file descriptors. After a failed sync the data may be gone
//! from the file, and a second sync would not bring it back, so the writer rewrites the data from memory to a new file.

use std::io;
use std::time::{Duration, Instant};

use super::files::CreateError;
use super::round::Size;
use super::writer::{Entry, Writer};
use super::{AppendError, Shared};
use crate::disk::{is_full, passes};

/// First delay between attempts; it doubles each time.
const WAIT_MIN: Duration = Duration::from_millis(10);
/// Longest delay between attempts.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Exponential backoff between attempts.
#[derive(Debug)]
pub(super) struct Patience(Duration);

impl Default for Patience {
    fn default() -> Self {
        Self(WAIT_MIN)
    }
}

impl Patience {
    /// Waits before the next attempt. Returns `false` if the journal is stopping.
    pub(super) fn wait(&mut self, shared: &Shared, why: &io::Error) -> bool {
        if self.0 == WAIT_MIN {
            let text = format!("a journal write failed and is being retried: {why}");
            shared.troubles.lock().push(text);
        }
        let until = Instant::now() + self.0;
        self.0 = (self.0 * 2).min(WAIT_MAX);
        let mut queue = shared.queue.lock();
        // New entries also wake the thread, so wait in a loop.
        while !queue.stop && !shared.wake.wait_until(&mut queue, until).timed_out() {}
        !queue.stop
    }
}

impl Writer {
    /// Recovers from a transient sync error of the current file: writes everything since the last successful sync to a
    /// new file, then `entries`, and syncs that file. The LSNs are reused: the new file's header names the preceding
    /// frame, which voids the later frames of the old file.
    ///
    /// # Errors
    /// When the disk is full: `entries` are refused, and acknowledged entries are kept for the next attempt. Also when
    /// the journal stops first, or on a permanent error.
    pub(super) fn write_again(&mut self, entries: &[Entry]) -> Result<(), AppendError> {
        let mut patience = Patience::default();
        loop {
            self.abandon_current();
            let Err(error) = self.write_behind(entries) else {
                return Ok(());
            };
            if !passes(&error) {
                return Err(self.poison(&error));
            }
            if is_full(&error) {
                return Err(self.failed(&error));
            }
            if !patience.wait(&self.shared, &error) {
                return Err(self.poison(&error));
            }
        }
    }

    /// Abandons the current file. Its frames after the last sync are void.
    fn abandon_current(&mut self) {
        if let Some(mut current) = self.current.take() {
            // Cached pages may differ from the disk, so the file is not reused.
            current.contents.doubtful = true;
            self.files.add_full(current.id, current.contents);
        }
        self.next_lsn = self.synced + 1;
        self.last_lsn = self.last_lsn.min(self.synced);
        self.is_behind = !self.unsynced.is_empty();
    }

    /// Starts a new file, writes all unsynced entries and then `entries` to it, and syncs it.
    fn write_behind(&mut self, entries: &[Entry]) -> io::Result<()> {
        self.begin_file().map_err(|error| match error {
            CreateError::Write(error) | CreateError::Sync(error) => error,
        })?;
        let all: Vec<Entry> = self.unsynced.iter().chain(entries).cloned().collect();
        if !all.is_empty() {
            self.put_frames(&all, Size::Small)?;
        }
        if let Some(current) = &self.current {
            current.file.sync_data()?;
        }
        self.note_synced();
        Ok(())
    }
}
