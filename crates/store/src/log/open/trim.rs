//! Cuts the records that were written after the checkpoint off its unsealed segment. The replay writes them to a new
//! segment, and on a full disk it needs their space for that.

use std::io;

use crate::disk::DIRECT_BYTES;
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
        // Any other file may be linked to the journal.
        if segment
            .data
            .plain()
            .is_some_and(|content| content.starts_with(&MAGIC))
        {
            let [path, _] = segment.paths(&self.dir);
            let len = entry.len.next_multiple_of(DIRECT_BYTES as u64);
            disk.open_existing(&path)?.shrink(len)?;
        }
        Ok(())
    }
}
