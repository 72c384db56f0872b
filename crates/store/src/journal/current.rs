//! The journal file that is being written.

use std::io;
use std::sync::Arc;

use super::commit::layout::Layout;
use super::commit::linking::{Linking, bulk_bytes};
use super::commit::round::Size;
use super::commit::tail::TailPage;
use super::files::FRAMES_AT;
use super::files::contents::FileContents;
use super::frame::{BODY_AT, Seed};
use super::reader::FrameReader;
use super::writer::Entry;
use crate::batch::EntryBody;
use crate::crypto::Sealer;
use crate::disk::direct::DirectWriter;
use crate::disk::{DIRECT_BYTES, DiskFile, ZEROS, page_remainder};

/// A growth step holds at least this many average rounds.
const STEP_ROUNDS: u64 = 64;
const STEP_BYTES_MIN: u64 = 256 * 1024;
const STEP_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Group commits larger than this are not padded to a page boundary. That limits padding to about a third of the file.
const PADDED_BYTES_MAX: u64 = DIRECT_BYTES as u64 / 2;
/// Number of messages in a small round from which further rounds are likely to follow at once.
const BUSY_MESSAGES_MIN: u32 = 4;

pub(super) struct CurrentFile {
    pub(super) id: u64,
    pub(super) seed: Seed,
    pub(super) sealer: Option<Sealer>,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) at: u64,
    /// Offset at which the last round that was synced at once ends.
    pub(super) synced_end: u64,
    /// Number of rounds written.
    pub(super) rounds: u64,
    /// Bytes written by large rounds.
    pub(super) large: u64,
    /// Bytes of large messages in bulk rounds, see [`bulk_bytes`].
    pub(super) bulk: u64,
    /// Set if the file is linkable.
    pub(super) linking: Option<Linking>,
    pub(super) reserved: u64,
    /// Reads back entries of replicas; `None` if the file cannot have any.
    pub(super) reader: Option<Arc<FrameReader>>,
    /// Bytes after `at` that may contain refused frames from a partly failed write.
    pub(super) dirty_bytes: u64,
    pub(super) contents: FileContents,
    /// The last partial page. Any other write to the file must reset it.
    pub(super) tail: TailPage,
}

impl CurrentFile {
    /// Appends `frames`, of `total` bytes, to the file.
    pub(super) fn append(
        &mut self,
        direct_writer: &mut DirectWriter,
        mut frames: Vec<&[u8]>,
        total: u64,
        direct: bool,
    ) -> io::Result<()> {
        frames.push(self.padding(total));
        let file = self.file.as_ref();
        self.tail
            .write(direct_writer, file, self.at, &frames, total, direct)
    }

    /// Whether small rounds follow each other closely enough for direct I/O. Switching to it costs an extra write, so it
    /// starts only with concurrent messages in `entries`, and lasts until a marker or an unsynced entry is written.
    pub(super) fn is_busy(&self, entries: &[Entry]) -> bool {
        let messages = entries.iter().map(|entry| match &entry.body {
            EntryBody::Messages(batch) => batch.count,
            EntryBody::Command(_) => 0,
        });
        self.tail.is_uncached() || messages.fold(0, u32::saturating_add) >= BUSY_MESSAGES_MIN
    }

    /// Whether to pad a small synced round of `bytes` to the end of its page. If as much is written for the next sync as
    /// for this one, and it does not fit there, that sync would write two pages instead of one. The last `spare` bytes
    /// of the file stay free.
    pub(super) fn should_pad(&self, bytes: u64, spare: u64) -> bool {
        let end = self.at + bytes;
        let (per_sync, rest) = (end - self.synced_end, page_remainder(end) as u64);
        self.sealer.is_none()
            && per_sync <= PADDED_BYTES_MAX
            && (BODY_AT as u64..per_sync).contains(&rest)
            && end + rest + spare <= self.reserved
    }

    /// Records the round `entries` that was appended to a file of `file_bytes`.
    pub(super) fn record_round(&mut self, entries: &[Entry], layout: &Layout, size: Size, file_bytes: u64) {
        if let Some(linking) = &mut self.linking {
            linking.record(entries, layout, self.at);
        }
        self.at += layout.total;
        self.rounds += 1;
        if size != Size::Unsynced {
            self.synced_end = self.at;
        }
        if matches!(size, Size::Medium | Size::Large) {
            self.bulk += bulk_bytes(entries, file_bytes);
        }
        if size == Size::Large {
            self.large += layout.total;
        }
        let frames = layout.entries.iter().zip(entries);
        for (frame, _) in frames.filter(|(_, entry)| entry.replica.is_none()) {
            self.contents.record(frame);
        }
    }

    /// Returns the step in which the file grows for a round of `bytes`, if it was not preallocated. Entries wait for the
    /// zeros of a step, so small steps shorten the tail latency. Each also makes a sync write metadata, so large rounds
    /// need large steps to keep their throughput.
    pub(super) fn growth_step(&self, bytes: u64) -> u64 {
        let average = (self.at - FRAMES_AT + bytes) / (self.rounds + 1);
        (average * STEP_ROUNDS)
            .clamp(STEP_BYTES_MIN, STEP_BYTES_MAX)
            .next_power_of_two()
    }

    /// Extends the file to `len` bytes. Zeros make small syncs faster, but would double the writes of bulk rounds.
    pub(super) fn grow(&self, len: u64, is_bulk: bool) -> io::Result<()> {
        if is_bulk {
            self.file.reserve(len)
        } else {
            self.file.fill(len)
        }
    }

    /// Returns zeros to pad `total` bytes of frames to the end of the page or file; the next frames overwrite them. The
    /// kernel would have to read a partial page that is not cached.
    fn padding(&self, total: u64) -> &'static [u8] {
        let end = self.at + total;
        let rest = usize::try_from(self.reserved.saturating_sub(end)).unwrap_or(usize::MAX);
        &ZEROS[..page_remainder(end).min(rest)]
    }
}
