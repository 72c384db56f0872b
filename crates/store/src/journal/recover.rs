//! Journal recovery: reads the journal after a stop or crash, and returns each group's entries in order, and all
//! damage.
//!
//! 1. Scan all files for frames, correcting single-bit errors, and sort the frames by LSN.
//! 2. Take the highest `synced` field of any frame as the durable LSN. An invalid or missing frame up to that LSN is
//!    damage: it is reported, its intact messages are salvaged, and later frames stay valid. The first one above that
//!    LSN is a torn write, and ends the journal.
//! 3. Compare with `NEWEST` and `WITNESS`, to detect lost files and a journal that was rolled back.
//! 4. Record any loss in `NEWEST`. Then zero the headers of the frames after the torn write, rewrite the valid frames
//!    above the durable LSN, sync, and remove unused files.
//!
//! No sync covered the discarded frames, so none was acknowledged as durable. Zeroing their headers keeps a later
//! recovery from taking them for entries. Every frame that recovery returns is durable before a new one is written.
//! Steps 1 to 3 change nothing, and fsck runs them alone.

pub(crate) mod replay;
pub(crate) mod salvage;
pub(super) mod scan;

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::Start;
use super::files::contents::{FileContents, SeqRanges};
use super::files::newest::{self, Newest, Record};
use super::files::{self, Headers, Salt};
use super::frame::{BODY_AT, Frame, Kind};
use super::replica::{HardState, hard_state_of};
use super::witness::{self, Claim};
use crate::batch::EntryBody;
use crate::codec::unknown_format;
use crate::crypto::Vault;
use crate::disk::stored::named;
use crate::disk::{Disk, is_full};
use crate::ids::{GroupId, LogIndex};
use crate::seeded;
use replay::RecoveredEntry;
use salvage::salvage;
use scan::{Integrity, Scan, ScannedFrame, Suspicion};

/// Name of the journal's folder in the store.
pub(crate) const FOLDER: &str = "journal";

/// Result of reading the journal.
#[derive(Debug)]
pub(crate) struct Recovered {
    pub(crate) start: Start,
    /// Entries of each group, in order.
    pub(crate) entries: HashMap<GroupId, Vec<RecoveredEntry>>,
    /// Groups with erased entries, whose remaining entries are incomplete.
    pub(crate) erased: HashSet<GroupId>,
    /// Latest hard state of each replica.
    pub(crate) hard_states: HashMap<GroupId, HardState>,
    /// Groups with damaged entries.
    pub(crate) damaged: HashSet<GroupId>,
    /// Descriptions of damage.
    pub(crate) damage: Vec<String>,
    /// Whether durable entries are lost.
    pub(crate) lossy: bool,
    /// Whether entries of unknown groups are lost.
    pub(crate) has_gap: bool,
    /// An LSN in each range of frames that this or an earlier recovery found lost, ascending. The range after the last frame
    /// counts if the journal may have lost its end.
    pub(crate) gaps: Vec<u64>,
    /// Whether all files are empty. A new journal cannot be told from one whose content is lost.
    pub(crate) is_blank: bool,
    /// LSN of each group's last frame of messages, and of its last corrupt command.
    last_messages: HashMap<GroupId, u64>,
    last_corrupt_commands: HashMap<GroupId, u64>,
    /// `NEWEST` as it was read.
    newest: newest::Copies,
    /// File and offset of each frame after a torn write.
    torn: Vec<(u64, u64)>,
    /// Files without valid content. After a crash during a rename, one may be a second name of a file in use.
    unused: Vec<u64>,
    /// File, offset and bytes of valid frames that may exist only in the page cache. After a failed sync, another sync
    /// would not write them.
    unsynced: Vec<(u64, u64, Bytes)>,
}

/// Reads the journal of the store in `root`, changing nothing.
///
/// # Errors
/// On an I/O error, and when `vault` cannot decrypt an encrypted file.
pub(crate) fn read(disk: &Arc<dyn Disk>, root: &Path, vault: Option<&Vault>) -> io::Result<Recovered> {
    let dir = &root.join(FOLDER);
    let mut ids: Vec<u64> = disk.list(dir)?.iter().filter_map(|n| files::id_of(n)).collect();
    ids.sort_unstable();
    let newest = newest::read(disk.as_ref(), dir)?;
    let mut scan = Scan::new(vault);
    for id in &ids {
        scan.file(disk.as_ref(), dir, *id)?;
    }
    let mut found = std::mem::take(&mut scan.found);
    found.sort_by_key(|f| f.frame.lsn);
    let highest = found.last().map_or(0, |f| f.frame.lsn);
    let claim = witness::read(disk.as_ref(), &root.join(witness::NAME))?;
    // No later frame vouches for the last write, but `WITNESS` may.
    let witnessed = Some(claim.frame).filter(|lsn| claim.holds(&newest) && *lsn <= highest);
    let vouched = found.iter().map(|f| f.frame.synced).chain(witnessed);
    let synced = vouched.fold(scan.durable_lsn, u64::max);
    let first = scan.first_lsn.unwrap_or(1);
    let torn = found.split_off(valid_prefix_len(&found, first, synced));
    let mut recovered = Recovered {
        start: Start {
            // Skip the LSNs of discarded frames, so that a later recovery cannot confuse them with new ones.
            next_lsn: highest + 1,
            last_lsn: found
                .last()
                .map_or_else(|| first.saturating_sub(1), |f| f.frame.lsn),
            next_file: ids.last().map_or(0, |id| *id).max(newest.record.id) + 1,
            files: Vec::new(),
            released: HashMap::new(),
            hard_states: HashMap::new(),
            newest: newest.record.clone(),
            witness: root.join(witness::NAME),
        },
        newest,
        hard_states: HashMap::new(),
        damaged: HashSet::new(),
        entries: HashMap::new(),
        erased: HashSet::new(),
        damage: Vec::new(),
        lossy: false,
        has_gap: false,
        gaps: Vec::new(),
        last_messages: HashMap::new(),
        last_corrupt_commands: HashMap::new(),
        unsynced: found
            .iter()
            .filter(|f| f.frame.lsn > synced)
            .map(|f| (f.file, f.offset, f.bytes.clone()))
            .collect(),
        is_blank: !scan.unused.is_empty() && scan.first_lsn.is_none(),
        unused: [std::mem::take(&mut scan.unused), std::mem::take(&mut scan.blank)].concat(),
        torn: torn.iter().map(|f| (f.file, f.offset)).collect(),
    };
    let contents_of = |id: &u64| FileContents {
        encrypted: scan.encrypted.contains(id),
        may_be_linked: scan.linkable.contains(id),
        ..unknown_contents()
    };
    let used = ids.iter().filter(|id| !recovered.unused.contains(*id));
    let mut contents: HashMap<u64, FileContents> = used.map(|id| (*id, contents_of(id))).collect();
    recovered.report_damage(std::mem::take(&mut scan.suspicions), synced, &mut contents);

    // Blank files are removed before the journal starts.
    contents.retain(|id, _| !recovered.unused.contains(id));
    recovered.report_losses(found.last().map_or(0, |f| f.file), &ids, &scan, claim);
    recovered.find_gaps(&found);
    recovered.find_hard_states(&found);
    for item in found {
        recovered.add_frame(&item, synced, &mut contents);
    }
    recovered.read_votes();
    recovered.start.files = contents.into_iter().collect();
    Ok(recovered)
}

/// Describes the loss of the file that `NEWEST` names as current, if it is missing or has shrunk. `last_file` is the
/// last file with entries, and `sizes` has the sizes of all readable files.
fn describe_lost_newest(
    newest: &newest::Copies,
    last_file: u64,
    sizes: &HashMap<u64, u64>,
) -> Option<String> {
    let Record { id, bytes, .. } = newest.record;
    // Entries in a later file come from an earlier version, which frees files without updating `NEWEST`.
    if id == 0 || id < last_file || !newest.both_intact {
        return None;
    }
    let loss = match sizes.get(&id) {
        Some(size) if *size >= bytes => return None,
        Some(size) => format!("has {size} bytes instead of {bytes}"),
        None => "is lost".to_owned(),
    };
    let name = files::name(id);
    Some(format!(
        "journal {name}: the newest file {loss}; the last entries may be missing"
    ))
}

/// Describes the loss of each needed file that is not among `ids`. `last_file` is the last file with entries.
fn describe_lost_needed(newest: &newest::Copies, last_file: u64, ids: &[u64]) -> Vec<String> {
    // The list may be outdated for the same reasons as in `describe_lost_newest`.
    if newest.record.id < last_file || !newest.both_intact {
        return Vec::new();
    }
    let lost = newest.record.needed.iter().filter(|id| !ids.contains(id));
    lost.map(|id| files::name(*id))
        .map(|name| format!("journal {name}: the file is lost, and its entries were still needed"))
        .collect()
}

/// Describes a rollback: the journal ends at LSN `end`, but `WITNESS` recorded a later frame as durable.
fn describe_lost_end(newest: &newest::Copies, claim: Claim, end: u64) -> Option<String> {
    ((claim.holds(newest) || claim.outlives(newest)) && end < claim.frame).then(|| {
        format!(
            "journal: it ends with entry {end}, though entry {} was on disk; it was put back to an earlier state, or lost its end",
            claim.frame
        )
    })
}

/// Fails if any journal file is encrypted. Used for a store that has no `KEYS` file.
///
/// # Errors
/// If a file is encrypted or has an unknown format, and on an I/O error.
pub(crate) fn reject_encrypted(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    for id in disk.list(dir)?.iter().filter_map(|n| files::id_of(n)) {
        let mut state = vec![0; files::HEADERS_BYTES];
        let path = dir.join(files::name(id));
        let file = disk.open_existing(&path).map_err(|error| named(&path, &error))?;
        let read = file.read_at(&mut state, 0)?;
        match files::read_headers(id, &state[..read]) {
            Headers::Found(header, _) if matches!(header.salt, Salt::Encrypted(_)) => {
                return Err(files::wrong_key_error(id));
            }
            Headers::Unknown(magic) => return Err(unknown_format(&dir.join(files::name(id)), magic)),
            Headers::Found(..) | Headers::Unused | Headers::Damaged => {}
        }
    }
    Ok(())
}

/// Summary for a file from before this start, whose stale content is unknown.
fn unknown_contents() -> FileContents {
    FileContents {
        stale: SeqRanges::unknown(),
        ..FileContents::default()
    }
}

/// Returns how many leading frames of `found` are valid, given that LSNs should start at `first`. Frames from the first
/// gap or unverified frame above `synced` on belong to a torn write.
fn valid_prefix_len(found: &[ScannedFrame], first: u64, synced: u64) -> usize {
    let mut next = first;
    for (n, item) in found.iter().enumerate() {
        let is_unverified =
            matches!(item.integrity, Integrity::Unconfirmed | Integrity::Corrupt) && item.frame.lsn > synced;
        // A file is synced before the next one begins, so the gap left by a freed file is never a torn write.
        let follows_freed = item.frame.lsn == item.file_first
            && item.frame.lsn > next
            && found[..n].last().is_none_or(|before| before.file + 1 < item.file);
        let gap = item.frame.lsn != next && !follows_freed;
        // Files in between may have been freed, but frames missing within a file were in it.
        let is_torn = item.frame.lsn > next.max(item.file_first) && item.frame.lsn - 1 > synced;
        if is_unverified || is_torn || (gap && next > synced) {
            return n;
        }
        next = item.frame.lsn + 1;
    }
    found.len()
}

impl Recovered {
    /// Records the losses in `NEWEST`, and discards a torn tail on disk.
    pub(crate) fn repair(&mut self, disk: &Arc<dyn Disk>, root: &Path) -> io::Result<()> {
        let dir = &root.join(FOLDER);
        // Write `NEWEST` first: it records the loss of files that are about to be removed.
        self.write_newest(disk, dir)?;
        self.discard_torn_tail(disk, dir)
    }

    /// The groups that have messages in the journal.
    pub(crate) fn streams(&self) -> impl Iterator<Item = GroupId> {
        self.last_messages.keys().copied()
    }

    /// Whether the unreplicated stream `id` may have lost a frame after its last messages. Even a command may have skipped
    /// sequences. A replica's log judges that by itself.
    pub(crate) fn may_have_lost_end(&self, id: GroupId) -> bool {
        let last = self.last_messages.get(&id);
        let follows_gaps = self.gaps.last().is_some_and(|gap| Some(gap) < last);
        let has_lost_frame = self.has_gap && !follows_gaps || self.last_corrupt_commands.get(&id) > last;
        has_lost_frame && !self.hard_states.contains_key(&id)
    }

    /// Records each replica's latest hard state, without its vote.
    fn find_hard_states(&mut self, found: &[ScannedFrame]) {
        for item in found.iter().filter(|item| item.frame.kind == Kind::HardState) {
            let state = hard_state_of(&item.frame, item.file, Bytes::new());
            self.hard_states.insert(item.frame.group, state);
        }
    }

    /// Reports suspected damage that lies before the durable LSN, where it cannot be a torn write.
    fn report_damage(
        &mut self,
        notes: Vec<Suspicion>,
        synced: u64,
        contents: &mut HashMap<u64, FileContents>,
    ) {
        for note in notes.into_iter().filter(|note| note.after_lsn < synced) {
            contents.entry(note.file).or_default().damaged = true;
            self.lossy |= note.lossy;
            self.has_gap |= note.lossy;
            self.damage.push(note.text);
        }
    }

    /// Reports losses that only `NEWEST` and `WITNESS` reveal, and determines the next content of `NEWEST`. `last_file`
    /// is the last of the files `ids` that has entries.
    fn report_losses(&mut self, last_file: u64, ids: &[u64], scan: &Scan<'_>, claim: Claim) {
        let end = self.start.last_lsn.max(scan.max_prev_lsn);
        let loss = describe_lost_newest(&self.newest, last_file, &scan.sizes);
        let loss = loss.or_else(|| describe_lost_end(&self.newest, claim, end));
        let loss = loss.filter(|_| !seeded::has("newest-forgotten"));
        if loss.is_some() || scan.has_lost_end || end > self.start.last_lsn && self.has_gap {
            self.gaps.push(u64::MAX);
        }
        for text in loss
            .into_iter()
            .chain(describe_lost_needed(&self.newest, last_file, ids))
        {
            (self.lossy, self.has_gap) = (true, true);
            self.damage.push(text);
        }
        let newest = &mut self.start.newest;
        newest
            .needed
            .retain(|id| ids.contains(id) && !self.unused.contains(id));
        // The next write must void the claim, even if `NEWEST` was lost or rolled back.
        newest.count = newest.count.max(claim.count);
        if self.has_gap {
            newest.lost_lsn = self.start.next_lsn - 1;
        }
        if self.has_gap || newest.id < last_file {
            (newest.id, newest.bytes) = (last_file, 0);
        }
    }

    /// Lists where `found` skips LSNs, up to the last loss. Freed files leave such gaps too.
    fn find_gaps(&mut self, found: &[ScannedFrame]) {
        let lsns = || found.iter().map(|item| item.frame.lsn);
        let gaps = lsns()
            .zip(lsns().skip(1))
            .filter(|(before, after)| before + 1 < *after);
        let gaps = gaps.map(|(before, _)| before + 1);
        self.gaps
            .extend(gaps.take_while(|lsn| *lsn <= self.start.newest.lost_lsn));
        self.gaps.sort_unstable();
    }

    fn write_newest(&mut self, disk: &Arc<dyn Disk>, dir: &Path) -> io::Result<()> {
        let wanted = self.start.newest.clone();
        // An empty store gets `NEWEST` with its first entry.
        let is_written =
            wanted == Record::default() || self.newest.both_intact && wanted == self.newest.record;
        if is_written {
            return Ok(());
        }
        let mut newest = Newest::new(Arc::clone(disk), dir, wanted.clone());
        // Write twice, since one copy may be damaged.
        for _ in 0..2 {
            match newest.write(wanted.clone()) {
                // Creating the next journal file writes `NEWEST` again.
                Err(error) if is_full(&error) => break,
                written => written?,
            }
        }
        self.start.newest.clone_from(newest.record());
        Ok(())
    }

    fn add_frame(&mut self, item: &ScannedFrame, synced: u64, contents: &mut HashMap<u64, FileContents>) {
        let group = item.frame.group;
        let content = contents.entry(item.file).or_insert_with(unknown_contents);
        let location = format!("journal {}: the entry at {}", files::name(item.file), item.offset);
        // A torn write can leave old bytes that differ in a single bit, so above the durable LSN this is not damage.
        // Corrected frames are rewritten before any new frame is written.
        let integrity = match item.integrity {
            Integrity::Repaired if item.frame.lsn > synced => Integrity::Intact,
            integrity => integrity,
        };
        if integrity != Integrity::Intact {
            content.damaged = true;
        }
        let entry = match (integrity, &item.reader) {
            (Integrity::Intact, Some(source)) => RecoveredEntry::in_file(item, Arc::clone(source)),
            _ => self
                .salvaged(integrity, item, &location)
                .map(|body| RecoveredEntry::from_body(&item.frame, body, integrity == Integrity::Corrupt)),
        };
        if item.frame.kind == Kind::HardState && item.frame.restarts() {
            // A log that restarted needs nothing from before.
            self.damaged.remove(&group);
        }
        if item.frame.kind == Kind::Marker {
            // A marker belongs to no group.
        } else if self.hard_states.contains_key(&group) {
            content.record_replica(&item.frame);
        } else {
            content.record(&item.frame);
        }
        if item.frame.kind == Kind::Messages {
            self.last_messages.insert(group, item.frame.lsn);
        } else if item.frame.kind != Kind::Marker && integrity == Integrity::Corrupt {
            self.last_corrupt_commands.insert(group, item.frame.lsn);
        }
        if item.frame.is_erased {
            self.erased.insert(group);
        }
        self.entries.entry(group).or_default().extend(entry);
    }

    /// Reads the vote of each replica's latest hard state, and releases the frames that it voids.
    fn read_votes(&mut self) {
        let (entries, damaged) = (&self.entries, &mut self.damaged);
        self.hard_states.retain(|group, state| {
            let of_group = entries.get(group).map(Vec::as_slice).unwrap_or_default();
            let is_newest =
                |entry: &&RecoveredEntry| entry.frame().is_some_and(|frame| frame.lsn == state.lsn);
            let vote = of_group.iter().rfind(is_newest).and_then(RecoveredEntry::command);
            // A replica that lost its vote could vote twice, so it counts as damaged.
            damaged.extend(vote.is_none().then_some(*group));
            state.vote = vote.unwrap_or_default();
            true
        });
        self.start.hard_states.clone_from(&self.hard_states);
        let released = self
            .hard_states
            .iter()
            .map(|(group, state)| (*group, LogIndex(state.void_through)));
        self.start.released = released.collect();
    }

    /// Reports a damaged entry and returns its readable part.
    fn salvaged(&mut self, integrity: Integrity, item: &ScannedFrame, location: &str) -> Option<EntryBody> {
        let Frame { group, index, .. } = item.frame;
        match integrity {
            Integrity::Intact => item.frame.entry(item.body.clone()),
            Integrity::Repaired | Integrity::Unconfirmed => {
                self.damage.push(format!(
                    "{location} (group {group}, index {index}) had a flipped bit, which was corrected"
                ));
                item.frame.entry(item.body.clone())
            }
            Integrity::Corrupt => {
                self.damage
                    .push(format!("{location} (group {group}, index {index}) is corrupt"));
                self.lossy = true;
                let void_through = self.hard_states.get(&group).map_or(0, |state| state.void_through);
                if item.frame.kind != Kind::Marker && item.frame.lsn > void_through {
                    self.damaged.insert(group);
                }
                match item.frame.kind {
                    Kind::Messages => Some(EntryBody::Messages(salvage(
                        &item.body,
                        item.frame.base_seq,
                        item.frame.count,
                    ))),
                    Kind::Marker => None,
                    // A replica's log keeps the entry's place, and fetches its content.
                    _ => self
                        .hard_states
                        .contains_key(&group)
                        .then(|| EntryBody::Command(Bytes::new())),
                }
            }
        }
    }

    /// Zeroes the headers of torn frames, rewrites valid frames that may not be durable, syncs, and removes unused
    /// files. Runs before anything new is written.
    fn discard_torn_tail(&self, disk: &Arc<dyn Disk>, dir: &Path) -> io::Result<()> {
        let headers = self.torn.iter().map(|(file, at)| (*file, *at, &[0; BODY_AT][..]));
        let frames = self
            .unsynced
            .iter()
            .map(|(file, at, bytes)| (*file, *at, &bytes[..]));
        let mut open = HashMap::new();
        for (file, at, bytes) in headers.chain(frames) {
            let handle = match open.entry(file) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(disk.open_existing(&dir.join(files::name(file)))?),
            };
            handle.write_at(&mut [IoSlice::new(bytes)], at)?;
        }
        open.values().try_for_each(|file| file.sync_data())?;
        for id in &self.unused {
            disk.remove(&dir.join(files::name(*id)))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Seq;

    /// Counts the valid frames among `entries`, each given as (file, first LSN of the file, LSN).
    fn count_valid(entries: &[(u64, u64, u64)], synced: u64) -> usize {
        let found = entries.iter().map(|(file, file_first, lsn)| ScannedFrame {
            frame: Frame {
                lsn: *lsn,
                synced: 0,
                group: GroupId(1),
                kind: Kind::Command,
                is_erased: false,
                count: 0,
                term: 1,
                index: LogIndex(*lsn),
                base_seq: Seq(0),
            },
            bytes: Bytes::new(),
            body: Bytes::new(),
            reader: None,
            len: 0,
            file: *file,
            file_first: *file_first,
            offset: 0,
            integrity: Integrity::Intact,
        });
        valid_prefix_len(&found.collect::<Vec<_>>(), 1, synced)
    }

    #[test]
    fn frames_after_a_torn_write_are_void() {
        assert_eq!(count_valid(&[(1, 1, 1), (1, 1, 2), (1, 1, 4)], 1), 2);
        // Also when the files before it were freed.
        assert_eq!(count_valid(&[(1, 1, 1), (3, 24, 26)], 23), 1);
        assert_eq!(count_valid(&[(1, 1, 1), (3, 24, 24), (3, 24, 26)], 23), 2);
    }

    #[test]
    fn freed_files_leave_no_gap() {
        assert_eq!(count_valid(&[(1, 1, 1), (3, 24, 24), (3, 24, 25)], 23), 3);
        // The last frame of a freed file may be above the durable LSN that later frames record.
        assert_eq!(count_valid(&[(1, 1, 1), (3, 31, 31)], 28), 2);
        // So may all of its frames.
        assert_eq!(count_valid(&[(1, 1, 1), (3, 3, 3)], 1), 2);
        // A frame missing below the durable LSN was on disk: that is damage, not a torn write.
        assert_eq!(count_valid(&[(1, 1, 1), (1, 1, 3), (1, 1, 4)], 3), 3);
    }
}
