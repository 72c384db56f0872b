//! Truncates the unsealed segment to its checkpointed length at start-up. The replay writes later records to a new
//! segment. Their old copies would take the space that it needs on a full disk, and a secure erase would miss them.

use std::io;

use crate::disk::{DiskFile, ZEROS};
use crate::log::StreamLog;
use crate::log::checkpoint::Checkpoint;
use crate::segment::MAGIC;

impl StreamLog {
    /// Trims the last segment of `checkpoint`, which has just been loaded. The journal must have all later messages.
    pub(super) fn trim_unsealed(&self, checkpoint: &Checkpoint) -> io::Result<()> {
        let (Some(entry), Some(segment)) = (checkpoint.segments.last(), self.segments.back()) else {
            return Ok(());
        };
        if entry.sealed || segment.data.end() < entry.len {
            return Ok(());
        }
        let disk = self.context.disk.as_ref();
        if let Some(blocks) = segment.data.blocks() {
            // An erase appends a block, and the worker may be doing that now.
            let is_erasing = checkpoint.erase.iter().any(|erase| erase.segment == entry.id());
            return if is_erasing {
                Ok(())
            } else {
                blocks.trim(disk, entry.len)
            };
        }
        // A file without this magic may be linked to the journal.
        if segment.data.plain().unwrap_or_default().starts_with(&MAGIC) {
            let [path, _] = segment.paths(&self.dir);
            trim_plain(disk.open_existing(&path)?.as_ref(), entry.len)?;
        }
        Ok(())
    }
}

/// Truncates `file` to `len` bytes, unless less than a page of zeros follows. That spares a write for each small stream.
fn trim_plain(file: &dyn DiskFile, len: u64) -> io::Result<()> {
    let mut rest = ZEROS;
    if file.read_at(&mut rest, len)? < rest.len() && rest == ZEROS {
        return Ok(());
    }
    file.shrink(len)
}
