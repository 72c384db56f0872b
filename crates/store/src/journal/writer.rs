//! The journal's writer: commits each round with one write and one sync, rolls over to new files, and handles I/O
//! errors and a full disk. The parent module describes the protocol.

use std::collections::HashMap;
use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::again::Patience;
use super::files::{CreateError, FRAMES_AT, Files};
use super::frame::{BODY_AT, Frame, Seed, stride};
use super::held::Contents;
use super::layout::{FrameContext, GAP_BYTES_MAX, Layout, body_bytes};
use super::lend::Pace;
use super::part::{Heads, Part};
use super::reserve::Reserve;
use super::room::Room;
use super::round::{Round, Size, is_command};
use super::source::Source;
use super::tail::{Tail, piece_bytes};
use super::witness::Witness;
use super::{AppendError, Pending, Settings, Shared, Start, SyncMode};
use crate::batch::EntryBody;
use crate::disk::pieces::Pieces;
use crate::disk::{DiskFile, ZEROS, direct_rest, is_full, passes};
use crate::ids::{GroupId, LogIndex};
use crate::seal::Sealer;
use crate::seeded;

/// Maximum number of entries per round.
const ROUND_FRAMES_MAX: usize = 4096;
/// Maximum bytes per round, unless a single entry is larger.
const ROUND_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Minimum size of a synced round for direct I/O. At 45 KiB that takes two thirds of the time and half of the CPU time;
/// a page or two gain nothing.
const MEDIUM_BYTES_MIN: u64 = 16 * 1024;
/// A synced round of at least the file size divided by this is large: its bodies are written without a copy.
const LARGE_SHARE: u64 = 128;
/// File space is allocated ahead in steps of this size, bytes.
const RESERVE_BYTES: u64 = 4 * 1024 * 1024;
/// The step while space is low, bytes.
const LOW_RESERVE_BYTES: u64 = 512 * 1024;
/// The next file is preallocated once one part in this many of the current file is used.
const AHEAD_SHARE: u64 = 4;
/// Maximum of unsynced bytes, which are also kept in memory.
const UNSYNCED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Allocated bytes of a file that only commands may use, so that deletions can be logged on a full disk.
const COMMAND_BYTES: u64 = 512 * 1024;

#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub(super) group: GroupId,
    pub(super) index: LogIndex,
    pub(super) body: EntryBody,
    /// Extra fields if the entry belongs to a replica's log.
    pub(super) part: Option<Arc<Part>>,
}

pub(super) struct Current {
    pub(super) id: u64,
    seed: Seed,
    sealer: Option<Sealer>,
    pub(super) file: Arc<dyn DiskFile>,
    at: u64,
    /// Bytes written by large rounds.
    large: u64,
    reserved: u64,
    /// Reads back entries of replicas; `None` if the file cannot have any.
    pub(super) source: Option<Arc<Source>>,
    /// Bytes after `at` that may contain refused frames from a partly failed write.
    soiled: u64,
    pub(super) contents: Contents,
    /// The last partial page. Any other write to the file must reset it.
    pub(super) tail: Tail,
}

impl Current {
    /// Appends `frames`, of `total` bytes, to the file.
    fn put(
        &mut self,
        pieces: &mut Pieces,
        mut frames: Vec<&[u8]>,
        total: u64,
        direct: bool,
    ) -> io::Result<()> {
        frames.push(self.padding(total));
        let file = self.file.as_ref();
        self.tail.write(pieces, file, self.at, &frames, total, direct)
    }

    /// Returns zeros to pad `total` bytes of frames to the end of the page or file; the next frames overwrite them. The
    /// kernel would have to read a partial page that is not cached.
    fn padding(&self, total: u64) -> &'static [u8] {
        let end = self.at + total;
        let rest = usize::try_from(self.reserved.saturating_sub(end)).unwrap_or(usize::MAX);
        &ZEROS[..direct_rest(end).min(rest)]
    }
}

pub(super) struct Writer {
    pub(super) shared: Arc<Shared>,
    pub(super) settings: Settings,
    pub(super) files: Files,
    pub(super) reserve: Reserve,
    pub(super) room: Room,
    pub(super) witness: Witness,
    pub(super) pace: Pace,
    pieces: Pieces,
    pub(super) current: Option<Current>,
    pub(super) next_lsn: u64,
    /// LSN of the last valid frame written.
    pub(super) last_lsn: u64,
    next_file: u64,
    /// Last durable LSN.
    pub(super) synced: u64,
    /// Acknowledged entries that may not be durable yet.
    pub(super) unsynced: Vec<Entry>,
    unsynced_bytes: usize,
    /// Whether `unsynced` is in no valid file, and must be rewritten first.
    pub(super) is_behind: bool,
    /// Error of the last write, if it is transient.
    hitch: Option<io::Error>,
    /// Last LSN that a marker records as durable.
    pub(super) marked: u64,
    pub(super) dirty_since: Option<Instant>,
    /// Time of the next poll for free space, while the disk is full.
    pub(super) look_at: Option<Instant>,
    pub(super) released: HashMap<GroupId, LogIndex>,
    pub(super) heads: Heads,
    /// Entries of replicas that wait for space.
    pub(super) held: Vec<Pending>,
    /// Whether the file header must announce entries of replicas, which earlier versions take for damage.
    needs_mark: bool,
    /// Whether writes may use the space for commands.
    is_pressed: bool,
}

impl Writer {
    pub(super) fn new(
        shared: Arc<Shared>,
        settings: Settings,
        files: Files,
        reserve: Reserve,
        room: Room,
        witness: Witness,
        start: Start,
    ) -> Self {
        let Start {
            next_lsn,
            last_lsn,
            next_file,
            released,
            heads,
            ..
        } = start;
        let synced = next_lsn.saturating_sub(1);
        Self {
            shared,
            settings,
            files,
            reserve,
            room,
            witness,
            pace: Pace::default(),
            pieces: Pieces::new(piece_bytes(settings.file_bytes)),
            current: None,
            next_lsn,
            last_lsn,
            next_file,
            synced,
            unsynced: Vec::new(),
            unsynced_bytes: 0,
            is_behind: false,
            hitch: None,
            marked: synced,
            dirty_since: None,
            look_at: None,
            released,
            heads: Heads::new(heads),
            held: Vec::new(),
            needs_mark: false,
            is_pressed: false,
        }
    }

    pub(super) fn round(&mut self, pending: Vec<Pending>) {
        if let Some(why) = self.shared.poison() {
            return fail(pending, &AppendError::Poisoned(why));
        }
        let mut round = Round::default();
        for item in pending {
            round.take(item);
        }
        let is_forced = round.has_vote || round.needs_sync && self.settings.sync == SyncMode::Always;
        let outcome = match self.put_round(&round.frames, is_forced) {
            Err(AppendError::Full) if round.may_shrink() => {
                round.refuse_messages();
                self.is_pressed = true;
                let outcome = self.put_round(&round.frames, true);
                self.is_pressed = false;
                outcome
            }
            outcome => outcome,
        };
        if outcome == Err(AppendError::Full) {
            self.held.extend(round.hold_members());
        }
        round.tell(&outcome);
    }

    /// Writes `frames`, and syncs them if `must_sync`. Retries after transient errors.
    pub(super) fn put_round(&mut self, frames: &[Entry], is_forced: bool) -> Result<(), AppendError> {
        let mut patience = Patience::default();
        loop {
            let written = self.write(frames, is_forced);
            let Some(why) = self.hitch.take() else {
                written?;
                break;
            };
            if !patience.wait(&self.shared, &why) {
                return Err(self.poison(&why));
            }
        }
        if is_forced {
            return self.sync(frames);
        }
        self.dirty_since.get_or_insert_with(Instant::now);
        self.unsynced.extend_from_slice(frames);
        self.unsynced_bytes += frames.iter().map(|f| body_bytes(&f.body).len()).sum::<usize>();
        if self.unsynced_bytes > UNSYNCED_BYTES_MAX {
            return self.sync(&[]);
        }
        Ok(())
    }

    fn write(&mut self, frames: &[Entry], is_forced: bool) -> Result<(), AppendError> {
        if self.is_behind {
            self.write_again(&[])?;
        }
        let total: usize = frames
            .iter()
            .map(|f| stride(BODY_AT + body_bytes(&f.body).len() + self.files.seal_bytes()))
            .sum();
        let commands = self.is_pressed || frames.iter().all(|f| is_command(&f.body));
        self.needs_mark = frames.iter().any(|f| f.part.is_some());
        let may_write = commands || self.has_reserve() && self.has_room(total as u64);
        if !may_write {
            return Err(self.refuse());
        }
        // Do this before starting another file, since the LSNs of refused frames are reused.
        self.clean()?;
        let size = match total as u64 {
            _ if !is_forced => Size::Small,
            total if total >= self.settings.file_bytes / LARGE_SHARE => Size::Large,
            MEDIUM_BYTES_MIN.. => Size::Medium,
            _ => Size::Small,
        };
        let between = usize::from(size == Size::Large) * frames.len() * GAP_BYTES_MAX;
        self.ensure_file((total + between) as u64, commands)?;
        self.put_frames(frames, size)
            .map_err(|error| match error.downcast::<AppendError>() {
                Ok(refused) => refused,
                Err(error) => self.failed(&error),
            })?;
        if !commands {
            self.shared.full.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Appends `frames` to the current file.
    pub(super) fn put_frames(&mut self, frames: &[Entry], size: Size) -> io::Result<()> {
        let (large, direct) = (size == Size::Large, size != Size::Small);
        let (heads, released) = (&self.heads, &self.released);
        let let_go = |group| match released.get(&group) {
            Some(lsn) if heads.has(group) => lsn.0,
            _ => 0,
        };
        let Some(current) = &mut self.current else {
            return Err(io::Error::other("the journal has no file"));
        };
        let place = FrameContext {
            seed: &current.seed,
            sealer: current.sealer.as_ref(),
            at: current.at,
            lsn: self.next_lsn,
            synced: self.synced,
            released: &let_go,
            large,
        };
        let layout = Layout::new(&place, frames).map_err(io::Error::other)?;
        if let Err(error) = current.put(&mut self.pieces, layout.parts(), layout.total, direct) {
            current.soiled = current.soiled.max(layout.total);
            return Err(error);
        }
        current.at += layout.total;
        current.large += if large { layout.total } else { 0 };
        // While space is low no file is preallocated, since segments need the space more.
        if current.at > self.settings.file_bytes / AHEAD_SHARE && !self.shared.low.load(Ordering::Relaxed) {
            let mostly = current.large > current.at / 2;
            self.files
                .prepare(self.next_file, self.settings.file_bytes, mostly);
            if self.settings.is_stepped {
                let _made_when_needed = self.files.settle();
            }
        }
        let noted = layout.entries.iter().zip(frames);
        noted
            .filter(|(_, entry)| entry.part.is_none())
            .for_each(|(frame, _)| current.contents.note(frame));
        if !layout.of_members.is_empty() {
            self.note_members(frames, &layout);
        }
        self.room.note(layout.total);
        self.next_lsn = layout.next_lsn;
        self.last_lsn = layout.next_lsn.saturating_sub(1);
        let mut stats = self.shared.stats.lock();
        stats.rounds += 1;
        stats.frames += frames.len() as u64;
        stats.bytes += layout.total;
        stats.files = self.files.full_count() as u64 + 1;
        Ok(())
    }

    /// Refuses messages until there is more space.
    fn refuse(&mut self) -> AppendError {
        if !self.shared.full.swap(true, Ordering::Relaxed) {
            // Checkpoints free files.
            self.ask_pinning();
        }
        let has_entries = self.current.as_ref().is_some_and(|c| c.at > FRAMES_AT);
        if has_entries && self.files.full_count() == 0 {
            // On a small disk the current file takes much of the space. Roll over, so that checkpoints can free it.
            if let Err(refused) = self.roll() {
                return refused;
            }
            self.heads.lets_go = true;
        }
        AppendError::Full
    }

    /// Whether `entries` with bodies of `bytes` fit in the space already allocated in the current file.
    pub(super) fn has_space_for(&self, entries: usize, bytes: usize) -> bool {
        let most = bytes + entries * stride(BODY_AT + self.files.seal_bytes() + 1);
        let has_space = |c: &Current| c.at + most as u64 + self.command_bytes() <= c.reserved;
        self.current.as_ref().is_some_and(has_space)
    }

    /// Bytes of a file that only commands may use.
    fn command_bytes(&self) -> u64 {
        COMMAND_BYTES.min(self.settings.file_bytes / 8)
    }

    /// Makes room for `bytes` more: rolls over when the file is full, and allocates space ahead. On a full disk
    /// commands stay in the current file.
    fn ensure_file(&mut self, bytes: u64, commands: bool) -> Result<(), AppendError> {
        let spare = if commands { 0 } else { self.command_bytes() };
        // A file never grows beyond its configured size: syncs would wait for its new length and for zeros.
        let is_marked = |c: &Current| c.source.is_some() || !self.needs_mark;
        let has_room = |c: &Current| c.at <= FRAMES_AT || c.at + bytes + spare <= self.settings.file_bytes;
        let fits = |c: &Current| is_marked(c) && has_room(c);
        if !self.current.as_ref().is_some_and(fits) {
            let rolled = self.roll();
            let stay = |c: &Current| {
                commands && c.at + bytes <= c.reserved && (c.source.is_some() || !self.needs_mark)
            };
            match rolled {
                Err(AppendError::Full) if self.current.as_ref().is_some_and(stay) => return Ok(()),
                other => other?,
            }
        }
        let step = if self.shared.low.load(Ordering::Relaxed) {
            LOW_RESERVE_BYTES
        } else {
            RESERVE_BYTES
        };
        let step = step.min(self.settings.file_bytes);
        let Some(current) = &self.current else {
            return Err(AppendError::Closed);
        };
        if current.at + bytes + spare <= current.reserved {
            return Ok(());
        }
        let wanted = (current.at + bytes + spare).next_multiple_of(step);
        let more = wanted - current.reserved;
        if !commands && !self.has_room(more + bytes) {
            return Err(self.refuse());
        }
        let Some(current) = &mut self.current else {
            return Err(AppendError::Closed);
        };
        if let Err(error) = current.file.fill(wanted) {
            return Err(self.failed(&error));
        }
        current.reserved = wanted;
        Ok(())
    }

    /// Syncs the current file and starts a new one.
    fn roll(&mut self) -> Result<(), AppendError> {
        // The old file must be durable before anything in the new one is.
        if let Some(current) = &self.current
            && let Err(error) = current.file.sync_data()
        {
            // This also starts a new file.
            return self.doubt(&[], error);
        }
        match self.begin_file() {
            Ok(()) => Ok(()),
            // After a transient error, the header can be written and the name synced again.
            Err(CreateError::Sync(error)) if !passes(&error) => Err(self.poison(&error)),
            Err(CreateError::Write(error) | CreateError::Sync(error)) => Err(self.failed(&error)),
        }
    }

    /// Starts a new file. The current one must be synced, or its unsynced entries be about to be rewritten.
    pub(super) fn begin_file(&mut self) -> Result<(), CreateError> {
        // If this fails, the next release retries.
        let _left = self.files.release(&self.released, &self.heads);
        let has_members = self.needs_mark || !self.heads.is_empty();
        let current = self.current.as_ref().map(|current| current.id);
        let files = &mut self.files;
        let created = files.create(self.next_file, self.next_lsn, self.last_lsn, current, has_members)?;
        let reserved = created.file.len().map_err(CreateError::Write)?;
        let old = self.current.replace(Current {
            id: self.next_file,
            seed: created.seed,
            file: created.file,
            at: FRAMES_AT,
            large: 0,
            reserved,
            source: created.source,
            soiled: 0,
            tail: created.tail,
            contents: Contents {
                sealed: created.sealer.is_some(),
                stale: created.stale,
                ..Contents::default()
            },
            sealer: created.sealer,
        });
        self.next_file += 1;
        if let Some(old) = old {
            self.files.add_full(old.id, old.contents);
            self.ask_pinning();
        }
        Ok(())
    }

    /// Zeroes frames that a failed write may have left: they were refused and must never be recovered.
    fn clean(&mut self) -> Result<(), AppendError> {
        let Some(current) = self.current.as_mut().filter(|c| c.soiled > 0) else {
            return Ok(());
        };
        let until = (current.at + current.soiled).min(current.file.len().unwrap_or(current.at));
        let zeros = vec![0; usize::try_from(until.saturating_sub(current.at)).unwrap_or(0)];
        if let Err(error) = current.file.write_at(&mut [IoSlice::new(&zeros)], current.at) {
            return Err(self.failed(&error));
        }
        if let Err(error) = current.file.sync_data() {
            return self.doubt(&[], error);
        }
        current.soiled = 0;
        current.tail = Tail::default();
        Ok(())
    }

    /// Stops all writing, because the content of the disk is unknown after a failed sync.
    pub(super) fn poison(&self, error: &io::Error) -> AppendError {
        AppendError::Poisoned(self.shared.set_poison(&error.to_string()))
    }

    /// Handles a failed sync of the current file. After a transient error, rewrites its unsynced entries and `entries`
    /// to a new file. Otherwise poisons the journal.
    pub(super) fn doubt(&mut self, entries: &[Entry], error: io::Error) -> Result<(), AppendError> {
        if passes(&error) {
            self.write_again(entries)
        } else {
            Err(self.poison(&error))
        }
    }

    /// Syncs the current file; `last` are the newest entries, which are not acknowledged yet.
    fn sync(&mut self, last: &[Entry]) -> Result<(), AppendError> {
        let Some(current) = &self.current else {
            return Ok(());
        };
        let began = Instant::now();
        if !seeded::has("journal-unsynced")
            && let Err(error) = current.file.sync_data()
        {
            return self.doubt(last, error);
        }
        self.note_synced();
        let took = began.elapsed();
        self.pace.note(took);
        self.shared.stats.lock().note_sync(took);
        Ok(())
    }

    /// Records that everything written is durable.
    pub(super) fn note_synced(&mut self) {
        self.synced = self.next_lsn - 1;
        // Not `synced`, which may be a frame that recovery discarded.
        self.witness.durable = self.last_lsn;
        self.shared.synced.store(self.synced, Ordering::Release);
        self.dirty_since = None;
        self.is_behind = false;
        self.unsynced_bytes = 0;
        self.unsynced.clear();
        self.settle_heads();
    }

    pub(super) fn sync_now(&mut self) {
        // A failure poisons the journal, and the next append reports it.
        if self.shared.poison().is_none() {
            if self.is_behind {
                let _full_still = self.write_again(&[]);
            } else if self.synced + 1 < self.next_lsn {
                let _poisoned = self.sync(&[]);
            }
        }
        // Reset even without a sync, since a whole round may have been refused.
        self.dirty_since = self.is_behind.then(Instant::now);
    }

    /// Writes a marker frame that records the durable LSN, without a sync.
    pub(super) fn mark(&mut self) {
        self.marked = self.synced;
        let bytes = BODY_AT as u64;
        let Some(current) = &mut self.current else { return };
        if current.at + bytes > current.reserved || current.soiled > 0 || self.shared.poison().is_some() {
            return;
        }
        let frame = Frame::mark(self.next_lsn, self.synced);
        let Some(head) = frame.encode(&current.seed, &[]) else {
            return;
        };
        let written = current.put(&mut self.pieces, vec![&head], bytes, false);
        if written.is_ok() {
            current.at += bytes;
            self.last_lsn = self.next_lsn;
            self.next_lsn += 1;
        } else {
            current.soiled = bytes;
        }
    }

    /// Handles a failed write. On a full disk, refuses messages until there is space. Other transient errors are
    /// retried, and anything else poisons the journal.
    pub(super) fn failed(&mut self, error: &io::Error) -> AppendError {
        if is_full(error) {
            self.shared.full.store(true, Ordering::Relaxed);
            self.shared.out_of_space.store(true, Ordering::Relaxed);
            self.reserve.give_up();
            // The current file may need to grow, and the preallocated one would hold the space for that.
            self.files.drop_next();
            self.files.drop_spares();
            // Checkpoints free files.
            self.ask_pinning();
            return AppendError::Full;
        }
        if passes(error) {
            self.hitch = Some(io::Error::new(error.kind(), error.to_string()));
            return AppendError::Io(error.to_string());
        }
        self.poison(error)
    }
}

fn fail(pending: Vec<Pending>, why: &AppendError) {
    for item in pending {
        (item.done)(Err(why.clone()));
    }
}

/// Leaves the entries of one round in `pending`, and returns the rest.
pub(super) fn split_round(pending: &mut Vec<Pending>) -> Vec<Pending> {
    let mut bytes = 0;
    let fits = pending
        .iter()
        .take(ROUND_FRAMES_MAX)
        .take_while(|p| {
            let first = bytes == 0;
            bytes += body_bytes(&p.body).len() + BODY_AT;
            first || bytes <= ROUND_BYTES_MAX
        })
        .count();
    pending.split_off(fits)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::sync::mpsc;

    use bytes::Bytes;

    use super::super::{Journal, files};
    use super::*;
    use crate::batch::Batch;
    use crate::disk::{Disk as _, OsDisk};
    use crate::ids::Seq;

    const FILE_BYTES: u64 = 256 * 1024;

    fn journal(dir: PathBuf) -> Journal {
        let settings = Settings {
            sync: SyncMode::Always,
            file_bytes: FILE_BYTES,
            reserve_bytes: 4096,
            files_max: 16,
            is_stepped: false,
        };
        let start = Start {
            next_lsn: 1,
            last_lsn: 0,
            next_file: 1,
            files: Vec::new(),
            released: HashMap::new(),
            heads: HashMap::new(),
            newest: super::super::newest::Record::default(),
            witness: dir.join("WITNESS"),
        };
        Journal::start(Arc::new(OsDisk), dir, settings, None, start).unwrap()
    }

    #[test]
    fn no_file_grows_once_it_is_full() {
        let folder = tempfile::tempdir().unwrap();
        let journal = journal(folder.path().to_owned());
        for n in 1..=200 {
            let (sender, receiver) = mpsc::channel();
            let batch = Batch::read(Bytes::from(vec![1; 8 * 1024]), Seq(n), 1);
            let pending = Pending {
                group: GroupId(1),
                index: LogIndex(n),
                body: EntryBody::Messages(batch),
                refused: Arc::default(),
                relaxed: false,
                part: None,
                done: Box::new(move |told| sender.send(told).unwrap()),
            };
            journal.append(pending).unwrap();
            receiver.recv().unwrap().unwrap();
        }
        drop(journal);
        let names = OsDisk.list(folder.path()).unwrap();
        let ids = names.iter().filter(|name| files::id_of(name).is_some());
        let lengths: Vec<u64> = ids
            .map(|name| folder.path().join(name).metadata().unwrap().len())
            .collect();
        assert!(lengths.len() > 5, "{lengths:?}");
        assert!(lengths.iter().all(|len| *len == FILE_BYTES), "{lengths:?}");
    }
}
