//! Handles failures that pass, such as a lack of file descriptors. After a failed sync the data may be gone from the
//! file, and another sync would not bring it back: the writer writes it again, from memory, to another file.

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

/// Delay between attempts.
#[derive(Debug)]
pub(super) struct Patience(Duration);

impl Default for Patience {
    fn default() -> Self {
        Self(WAIT_MIN)
    }
}

impl Patience {
    /// Waits before the next attempt. Returns `false` if the journal is to stop instead.
    pub(super) fn wait(&mut self, shared: &Shared, why: &io::Error) -> bool {
        if self.0 == WAIT_MIN {
            let text = format!("the journal waits to be written: {why}");
            shared.troubles.lock().push(text);
        }
        let until = Instant::now() + self.0;
        self.0 = (self.0 * 2).min(WAIT_MAX);
        let mut queue = shared.queue.lock();
        // New entries wake the thread as well.
        while !queue.stop && !shared.wake.wait_until(&mut queue, until).timed_out() {}
        !queue.stop
    }
}

impl Writer {
    /// Handles a failed sync of the current file with a passing cause. Writes everything since the last successful sync to
    /// another file, then `entries`, and syncs that file. Frame numbers stay the same: the new file's header names the frame
    /// before it, and later frames of the old file are void.
    ///
    /// # Errors
    /// When the disk is full: `entries` are refused, and acknowledged ones are kept for the next attempt. Also when the
    /// journal stops first, or the cause does not pass.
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

    /// Leaves the current file, whose frames after the last sync are void.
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

    /// Begins another file with all unsynced entries, then `entries`.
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
