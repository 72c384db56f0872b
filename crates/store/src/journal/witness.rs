//! The file `WITNESS`, which records how far the journal was durable. It is outside the journal's folder, because a
//! journal that was rolled back to an earlier state looks consistent by itself.
//!
//! The file is never synced: an outdated or missing claim only detects less.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::files::newest;
use super::writer::Writer;
use crate::codec::{Decoder, Encoder, open_envelope, wrap_envelope};
use crate::disk::stored::read_if_found;
use crate::disk::{Disk, DiskFile};

/// Name of the file in the store's folder.
pub(super) const NAME: &str = "WITNESS";
const MAGIC: [u8; 8] = *b"NJWITN01";
/// Delay between a change of the claim and its write.
const WRITE_DELAY: Duration = Duration::from_secs(1);
/// The write delay in steps, for simulations, which must not depend on the clock.
const DELAY_STEPS: u32 = 16;

/// Content of the file. The default claims nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Claim {
    /// Write counter of `NEWEST` when it named the current file. A later write voids the claim: the journal may have
    /// freed that file, and then reuses LSNs.
    pub(super) count: u64,
    /// Last durable LSN.
    pub(super) frame: u64,
}

impl Claim {
    /// Whether no later write of `NEWEST` has voided the claim. A damaged copy may have been that write.
    pub(super) const fn holds(self, newest: &newest::Copies) -> bool {
        newest.both_intact && newest.record.count <= self.count
    }

    /// Whether the claim is all that is left: `NEWEST` was durable, and has lost both copies. No crash does that, so a
    /// journal that ends earlier has more likely lost its last files too than freed them.
    pub(super) const fn outlives(self, newest: &newest::Copies) -> bool {
        self.count > 0 && newest.record.count == 0
    }

    fn encode(self) -> Vec<u8> {
        let mut out = Encoder::default();
        out.u64(self.count);
        out.u64(self.frame);
        wrap_envelope(MAGIC, &out.0)
    }

    fn decode(file: &[u8]) -> Option<Self> {
        let mut fields = Decoder(open_envelope(MAGIC, file)?);
        Some(Self {
            count: fields.u64()?,
            frame: fields.u64()?,
        })
    }
}

/// Reads `WITNESS`. A missing or damaged file claims nothing, since a power cut can leave either.
///
/// # Errors
/// On an I/O error.
pub(super) fn read(disk: &dyn Disk, path: &Path) -> io::Result<Claim> {
    let file = read_if_found(disk, path)?;
    Ok(file
        .and_then(|file| Claim::decode(&file.bytes))
        .unwrap_or_default())
}

/// Writer of `WITNESS`.
#[derive(Debug)]
pub(super) struct Witness {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    file: Option<Arc<dyn DiskFile>>,
    /// Last valid LSN that was synced since this start; 0 before the first sync.
    pub(super) durable: u64,
    written: Claim,
    /// Time of the next write, while the file is outdated.
    pub(super) due: Option<Instant>,
    /// Simulation steps since the file became outdated.
    steps: u32,
}

impl Witness {
    pub(super) fn new(disk: Arc<dyn Disk>, path: PathBuf) -> Self {
        Self {
            disk,
            path,
            file: None,
            durable: 0,
            written: Claim::default(),
            due: None,
            steps: 0,
        }
    }

    /// Starts the write delay if it is not running, and returns whether it has elapsed.
    fn is_due(&mut self, is_stepped: bool) -> bool {
        if is_stepped {
            self.steps += 1;
            return self.steps >= DELAY_STEPS;
        }
        let now = Instant::now();
        *self.due.get_or_insert_with(|| now + WRITE_DELAY) <= now
    }

    fn write(&mut self, claim: Claim) -> io::Result<()> {
        (self.written, self.due, self.steps) = (claim, None, 0);
        let file = match self.file.take() {
            Some(file) => file,
            None => self.disk.open(&self.path)?,
        };
        file.write_at(&mut [IoSlice::new(&claim.encode())], 0)?;
        self.file = Some(file);
        Ok(())
    }
}

impl Writer {
    /// Rewrites an outdated `WITNESS` after the write delay, or at once if the journal `is_stopping`.
    pub(super) fn update_witness(&mut self, is_stopping: bool) {
        // Without a current file, the journal may already have freed the last durable frame.
        let current = self.current.as_ref();
        let count = current.and_then(|current| self.files.newest_count_for(current.id));
        let frame = self.witness.durable;
        let claim = count.map(|count| Claim { count, frame });
        let Some(claim) = claim.filter(|claim| frame > 0 && *claim != self.witness.written) else {
            self.witness.due = None;
            return;
        };
        if is_stopping || self.witness.is_due(self.settings.is_stepped) {
            // After a failure the file stays outdated until the journal grows again.
            let _outdated = self.witness.write(claim);
        }
    }
}
