//! The reserve: a file that holds back disk space. It is released when the disk is full, so that deletions can still be
//! logged and files removed. Messages are accepted again only once it has been reallocated.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::disk::Disk;

/// Reallocating the reserve needs its size divided by this in extra free space. The released space is meant for
/// segments and checkpoints, which free more.
const HEADROOM_SHARE: u64 = 4;
/// Interval between attempts to reallocate the reserve.
const RETRY: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(crate) struct Reserve {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    bytes: u64,
    held: bool,
    tried: Option<Instant>,
}

impl Reserve {
    /// Reserves the space, if there is enough.
    pub(crate) fn new(disk: Arc<dyn Disk>, path: PathBuf, bytes: u64) -> Self {
        let mut reserve = Self {
            disk,
            path,
            bytes,
            held: false,
            tried: None,
        };
        reserve.held = reserve.set_aside(bytes);
        reserve
    }

    /// Releases the space.
    pub(crate) fn give_up(&mut self) {
        self.held = false;
        // If this fails, there is less space but no other harm.
        let _left = self.disk.remove(&self.path);
    }

    /// Whether the reserve was released and has not been reallocated.
    pub(crate) const fn is_given_up(&self) -> bool {
        !self.held
    }

    /// Whether the reserve is allocated. If not, retries at most once per [`RETRY_INTERVAL`].
    pub(crate) fn is_held(&mut self) -> bool {
        if !self.held && self.tried.is_none_or(|at| at.elapsed() >= RETRY) {
            self.tried = Some(Instant::now());
            let is_plenty = self.set_aside(self.bytes + self.bytes / HEADROOM_SHARE);
            self.give_up();
            self.held = is_plenty && self.set_aside(self.bytes);
        }
        self.held
    }

    /// Reserves `bytes`; returns whether there was enough space.
    fn set_aside(&mut self, bytes: u64) -> bool {
        let taken = self.disk.open(&self.path).and_then(|file| file.reserve(bytes));
        if taken.is_err() {
            self.give_up();
        }
        taken.is_ok()
    }
}
