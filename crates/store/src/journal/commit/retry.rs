//! Retries after transient errors, such as running out of file descriptors. After a failed sync the data may be gone
//! from the file, and a second sync would not bring it back, so the writer rewrites the data from memory to a new file.

use std::io;
use std::time::{Duration, Instant};

use super::round::Size;
use crate::disk::{is_full, is_transient};
use crate::journal::files::CreateError;
use crate::journal::writer::{Entry, Writer};
use crate::journal::{AppendError, Shared};

/// First delay between attempts; it doubles each time.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
/// Longest delay between attempts.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// Exponential backoff between attempts.
#[derive(Debug)]
pub(crate) struct Backoff(Duration);

impl Default for Backoff {
    fn default() -> Self {
        Self(RETRY_DELAY_MIN)
    }
}

impl Backoff {
    /// Waits before the next attempt. Returns `false` if the journal is stopping.
    pub(crate) fn wait(&mut self, shared: &Shared, why: &io::Error) -> bool {
        if self.0 == RETRY_DELAY_MIN {
            let text = format!("a journal write failed and is being retried: {why}");
            shared.warnings.lock().push(text);
        }
        let until = Instant::now() + self.0;
        self.0 = (self.0 * 2).min(RETRY_DELAY_MAX);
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
    pub(crate) fn rewrite_unsynced(&mut self, entries: &[Entry]) -> Result<(), AppendError> {
        if let Some(current) = self.current.as_ref().filter(|_| !entries.is_empty()) {
            current.void_last_round();
        }
        let mut backoff = Backoff::default();
        loop {
            self.abandon_current();
            let Err(error) = self.write_to_new_file(entries) else {
                return Ok(());
            };
            if !is_transient(&error) {
                return Err(self.poison(&error));
            }
            if is_full(&error) {
                return Err(self.on_write_error(&error));
            }
            if !backoff.wait(&self.shared, &error) {
                return Err(self.poison(&error));
            }
        }
    }

    /// Abandons the current file. Its frames after the last sync are void.
    fn abandon_current(&mut self) {
        if let Some(mut current) = self.current.take() {
            // Cached pages may differ from the disk, so the file is not reused.
            current.contents.sync_failed = true;
            self.files.add_full(current.id, current.contents);
        }
        self.next_lsn = self.synced + 1;
        self.last_lsn = self.last_lsn.min(self.synced);
        self.needs_rewrite = !self.unsynced.is_empty();
    }

    /// Starts a new file, writes all unsynced entries and then `entries` to it, and syncs it.
    fn write_to_new_file(&mut self, entries: &[Entry]) -> io::Result<()> {
        self.begin_file(None).map_err(|error| match error {
            CreateError::Write(error) | CreateError::Sync(error) => error,
        })?;
        let all: Vec<Entry> = self.unsynced.iter().chain(entries).cloned().collect();
        if !all.is_empty() {
            self.append_frames(&all, Size::Small)?;
        }
        if let Some(current) = &self.current {
            current.file.sync_data()?;
        }
        self.on_synced();
        Ok(())
    }
}
