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

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::Start;
use super::files::{self, Headers, Salt};
use super::frame::{BODY_AT, Frame, Kind};
use super::held::{Contents, Spans};
use super::newest::{self, Newest, Record};
use super::part::{ReplicaHead, kept};
use super::scan::{Found, How, Note, Scan};
use super::waiting::Waiting;
use super::witness::{self, Claim};
use crate::batch::{Batch, EntryBody};
use crate::codec::unknown_format;
use crate::disk::{Disk, is_full};
use crate::ids::{GroupId, LogIndex, Seq};
use crate::record::{self, NewRecord, RecordView, flags};
use crate::seal::Vault;
use crate::seeded;

/// Name of the journal's folder in the store.
pub(crate) const FOLDER: &str = "journal";

/// Result of reading the journal.
#[derive(Debug)]
pub(crate) struct Recovered {
    pub(crate) start: Start,
    /// Entries of each group, in order.
    pub(crate) entries: HashMap<GroupId, Vec<Waiting>>,
    /// Groups with erased entries, whose remaining entries are incomplete.
    pub(crate) erased: HashSet<GroupId>,
    /// Latest hard state of each replica.
    pub(crate) heads: HashMap<GroupId, ReplicaHead>,
    /// Groups with damaged entries.
    pub(crate) damaged: HashSet<GroupId>,
    /// Descriptions of damage.
    pub(crate) damage: Vec<String>,
    /// Whether durable entries are lost.
    pub(crate) lossy: bool,
    /// Whether entries of unknown groups are lost.
    pub(crate) has_gap: bool,
    /// Whether all files are empty. A new journal cannot be told from one whose content is lost.
    pub(crate) is_blank: bool,
    /// `NEWEST` as it was read.
    named: newest::Found,
    /// File and offset of each frame after a torn write.
    cut: Vec<(u64, u64)>,
    /// Files without valid content. After a crash during a rename, one may be a second name of a file in use.
    unused: Vec<u64>,
    /// File, offset and bytes of valid frames that may exist only in the page cache. After a failed sync, another sync
    /// would not write them.
    unsure: Vec<(u64, u64, Bytes)>,
}

/// Reads the journal of the store in `root`, and discards a torn tail on disk.
pub(crate) fn recover(disk: &Arc<dyn Disk>, root: &Path, vault: Option<&Vault>) -> io::Result<Recovered> {
    let mut recovered = read(disk, root, vault)?;
    let dir = &root.join(FOLDER);
    // Write `NEWEST` first: it records the loss of files that are about to be removed.
    recovered.name_newest(disk, dir)?;
    recovered.cut_off(disk, dir)?;
    Ok(recovered)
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
    let synced = found.iter().map(|f| f.frame.synced).max().unwrap_or(0);
    let highest = found.last().map_or(0, |f| f.frame.lsn);
    let first = scan.first_lsn.unwrap_or(1);
    let cut = found.split_off(whole_until(&found, first, synced));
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
            heads: HashMap::new(),
            newest: newest.record.clone(),
            witness: root.join(witness::NAME),
        },
        named: newest,
        heads: HashMap::new(),
        damaged: HashSet::new(),
        entries: HashMap::new(),
        erased: HashSet::new(),
        damage: Vec::new(),
        lossy: false,
        has_gap: false,
        unsure: found
            .iter()
            .filter(|f| f.frame.lsn > synced)
            .map(|f| (f.file, f.offset, f.bytes.clone()))
            .collect(),
        is_blank: !scan.unused.is_empty() && scan.first_lsn.is_none(),
        unused: [std::mem::take(&mut scan.unused), std::mem::take(&mut scan.blank)].concat(),
        cut: cut.iter().map(|f| (f.file, f.offset)).collect(),
    };
    let mut contents: HashMap<u64, Contents> = ids
        .iter()
        .filter(|id| !recovered.unused.contains(*id))
        .map(|id| (*id, unread()))
        .collect();
    for id in &scan.sealed {
        contents.entry(*id).or_insert_with(unread).sealed = true;
    }
    recovered.note_damage(std::mem::take(&mut scan.notes), synced, &mut contents);
    let claim = witness::read(disk.as_ref(), &recovered.start.witness)?;
    // Blank files are removed before the journal starts.
    contents.retain(|id, _| !recovered.unused.contains(id));
    recovered.note_losses(found.last().map_or(0, |f| f.file), &ids, &scan, claim);
    let heads = found.iter().filter(|item| item.frame.kind == Kind::Head);
    recovered.heads = heads
        .map(|item| (item.frame.group, kept(&item.frame, item.file, Bytes::new())))
        .collect();
    for item in found {
        recovered.take(&item, synced, &mut contents);
    }
    recovered.read_votes();
    recovered.start.files = contents.into_iter().collect();
    Ok(recovered)
}

/// Describes the loss of the file that `NEWEST` names as current, if it is missing or has shrunk. `last_file` is the
/// last file with entries, and `sizes` has the sizes of all readable files.
fn lost_newest(newest: &newest::Found, last_file: u64, sizes: &HashMap<u64, u64>) -> Option<String> {
    let Record { id, bytes, .. } = newest.record;
    // Entries in a later file come from an earlier version, which frees files without updating `NEWEST`.
    if id == 0 || id < last_file || !newest.is_whole {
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
fn lost_needed(newest: &newest::Found, last_file: u64, ids: &[u64]) -> Vec<String> {
    // The list may be outdated for the same reasons as in `describe_lost_newest`.
    if newest.record.id < last_file || !newest.is_whole {
        return Vec::new();
    }
    let lost = newest.record.needed.iter().filter(|id| !ids.contains(id));
    lost.map(|id| files::name(*id))
        .map(|name| format!("journal {name}: the file is lost, and its entries were still needed"))
        .collect()
}

/// Describes a rollback: the journal ends at LSN `end`, but `WITNESS` recorded a later frame as durable.
fn lost_end(newest: &newest::Found, claim: Claim, end: u64) -> Option<String> {
    // A damaged copy of `NEWEST` may have been the write that voids the claim.
    let holds = newest.is_whole && newest.record.count <= claim.count;
    (holds && end < claim.frame).then(|| {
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
pub(crate) fn refuse_sealed(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    for id in disk.list(dir)?.iter().filter_map(|n| files::id_of(n)) {
        let mut head = vec![0; files::HEADERS_BYTES];
        let file = disk.open_existing(&dir.join(files::name(id)))?;
        let read = file.read_at(&mut head, 0)?;
        match files::read_headers(id, &head[..read]) {
            Headers::Found(header, _) if matches!(header.salt, Salt::Sealed(_)) => {
                return Err(files::sealed_with_another_key(id));
            }
            Headers::Unknown(magic) => return Err(unknown_format(&dir.join(files::name(id)), magic)),
            Headers::Found(..) | Headers::Unused | Headers::Damaged => {}
        }
    }
    Ok(())
}

/// Summary for a file from before this start, whose stale content is unknown.
fn unread() -> Contents {
    Contents {
        stale: Spans::unknown(),
        ..Contents::default()
    }
}

/// Returns how many leading frames of `found` are valid, given that LSNs should start at `first`. Frames from the first
/// gap or unverified frame above `synced` on belong to a torn write.
fn whole_until(found: &[Found], first: u64, synced: u64) -> usize {
    let mut next = first;
    for (n, item) in found.iter().enumerate() {
        let unsure = matches!(item.how, How::Guessed | How::Broken) && item.frame.lsn > synced;
        // A file is synced before the next one begins, so the gap left by a freed file is never a torn write.
        let follows_freed = item.frame.lsn == item.file_first
            && item.frame.lsn > next
            && found[..n].last().is_none_or(|before| before.file + 1 < item.file);
        let gap = item.frame.lsn != next && !follows_freed;
        // Files in between may have been freed, but frames missing within a file were in it.
        let torn = item.frame.lsn > next.max(item.file_first) && item.frame.lsn - 1 > synced;
        if unsure || torn || (gap && next > synced) {
            return n;
        }
        next = item.frame.lsn + 1;
    }
    found.len()
}

impl Recovered {
    /// Reports suspected damage that lies before the durable LSN, where it cannot be a torn write.
    fn note_damage(&mut self, notes: Vec<Note>, synced: u64, contents: &mut HashMap<u64, Contents>) {
        for note in notes.into_iter().filter(|note| note.behind < synced) {
            contents.entry(note.file).or_default().damaged = true;
            self.lossy |= note.lossy;
            self.has_gap |= note.lossy;
            self.damage.push(note.text);
        }
    }

    /// Reports losses that only `NEWEST` and `WITNESS` reveal, and determines the next content of `NEWEST`. `last_file`
    /// is the last of the files `ids` that has entries.
    fn note_losses(&mut self, last_file: u64, ids: &[u64], scan: &Scan<'_>, claim: Claim) {
        let end = self.start.last_lsn.max(scan.follows);
        let loss = lost_newest(&self.named, last_file, &scan.sizes);
        let loss = loss.or_else(|| lost_end(&self.named, claim, end));
        let loss = loss.filter(|_| !seeded::has("newest-forgotten"));
        for text in loss.into_iter().chain(lost_needed(&self.named, last_file, ids)) {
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
            newest.lost = self.start.next_lsn - 1;
        }
        if self.has_gap || newest.id < last_file {
            (newest.id, newest.bytes) = (last_file, 0);
        }
    }

    fn name_newest(&mut self, disk: &Arc<dyn Disk>, dir: &Path) -> io::Result<()> {
        let wanted = self.start.newest.clone();
        // An empty store gets `NEWEST` with its first entry.
        let is_written = wanted == Record::default() || self.named.is_whole && wanted == self.named.record;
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

    fn take(&mut self, item: &Found, synced: u64, contents: &mut HashMap<u64, Contents>) {
        let group = item.frame.group;
        let content = contents.entry(item.file).or_insert_with(unread);
        let place = format!("journal {}: the entry at {}", files::name(item.file), item.offset);
        // A torn write can leave old bytes that differ in a single bit, so above the durable LSN this is not damage.
        // Corrected frames are rewritten before any new frame is written.
        let how = match item.how {
            How::Mended if item.frame.lsn > synced => How::Whole,
            how => how,
        };
        if how != How::Whole {
            content.damaged = true;
        }
        let waiting = match (how, &item.source) {
            (How::Whole, Some(source)) => Waiting::written(item, Arc::clone(source)),
            _ => self
                .salvaged(how, item, &place)
                .map(|body| Waiting::held(&item.frame, body)),
        };
        if item.frame.kind == Kind::Head && item.frame.restarts() {
            // A log that restarted needs nothing from before.
            self.damaged.remove(&group);
        }
        if item.frame.kind == Kind::Mark {
            // A marker belongs to no group.
        } else if self.heads.contains_key(&group) {
            content.note_member(&item.frame);
        } else {
            content.note(&item.frame);
        }
        if item.frame.is_erased {
            self.erased.insert(group);
        }
        self.entries.entry(group).or_default().extend(waiting);
    }

    /// Reads the vote of each replica's latest hard state, and releases the frames that it voids.
    fn read_votes(&mut self) {
        let (entries, damaged) = (&self.entries, &mut self.damaged);
        self.heads.retain(|group, kept| {
            let of_group = entries.get(group).map(Vec::as_slice).unwrap_or_default();
            let is_newest = |entry: &&Waiting| entry.frame().is_some_and(|frame| frame.lsn == kept.lsn);
            let vote = of_group.iter().rfind(is_newest).and_then(Waiting::command);
            // A replica that lost its vote could vote twice, so it counts as damaged.
            damaged.extend(vote.is_none().then_some(*group));
            kept.vote = vote.unwrap_or_default();
            true
        });
        self.start.heads.clone_from(&self.heads);
        let released = self
            .heads
            .iter()
            .map(|(group, kept)| (*group, LogIndex(kept.since)));
        self.start.released = released.collect();
    }

    /// Reports a damaged entry and returns its readable part.
    fn salvaged(&mut self, how: How, item: &Found, place: &str) -> Option<EntryBody> {
        let Frame { group, index, .. } = item.frame;
        match how {
            How::Whole => item.frame.entry(item.body.clone()),
            How::Mended | How::Guessed => {
                self.damage
                    .push(format!("{place} had a flipped bit, which was corrected"));
                item.frame.entry(item.body.clone())
            }
            How::Broken => {
                self.damage
                    .push(format!("{place} (group {group}, index {index}) is corrupt"));
                self.lossy = true;
                let since = self.heads.get(&group).map_or(0, |head| head.since);
                if item.frame.kind != Kind::Mark && item.frame.lsn > since {
                    self.damaged.insert(group);
                }
                (item.frame.kind == Kind::Messages)
                    .then(|| EntryBody::Messages(salvage(&item.body, item.frame.base_seq, item.frame.count)))
            }
        }
    }

    /// Zeroes the headers of torn frames, rewrites valid frames that may not be durable, syncs, and removes unused
    /// files. Runs before anything new is written.
    fn cut_off(&self, disk: &Arc<dyn Disk>, dir: &Path) -> io::Result<()> {
        let heads = self.cut.iter().map(|(file, at)| (*file, *at, &[0; BODY_AT][..]));
        let frames = self
            .unsure
            .iter()
            .map(|(file, at, bytes)| (*file, *at, &bytes[..]));
        let mut open = HashMap::new();
        for (file, at, bytes) in heads.chain(frames) {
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

/// Returns the intact records of a damaged body, with a placeholder for each lost one.
fn salvage(body: &[u8], base: Seq, count: u32) -> Batch {
    let mut out = Vec::with_capacity(body.len());
    let (mut at, mut next) = (0, base);
    let end = Seq(base.0.saturating_add(u64::from(count)));
    while next < end {
        let found = find_record(body, at, next, end);
        let until = found.map_or(end, |(_, view)| view.seq());
        while next < until {
            let lost = NewRecord {
                seq: next,
                flags: flags::SKIP | flags::LOST,
                ..NewRecord::default()
            };
            let _stride = record::encode(&lost, &mut out);
            next = next.next();
        }
        if let Some((place, view)) = found {
            out.extend_from_slice(&body[place..place + view.stride()]);
            at = place + view.stride();
            next = next.next();
        }
    }
    Batch::read(out.into(), base, count)
}

/// Finds the next intact record at or after `at` whose sequence is in `next..end`.
fn find_record(body: &[u8], mut at: usize, next: Seq, end: Seq) -> Option<(usize, RecordView<'_>)> {
    while at < body.len() {
        if let Some(view) = RecordView::check(&body[at..])
            && (next..end).contains(&view.seq())
            && at + view.stride() <= body.len()
        {
            return Some((at, view));
        }
        at += record::ALIGN;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the valid frames among `entries`, each given as (file, first LSN of the file, LSN).
    fn counted(entries: &[(u64, u64, u64)], synced: u64) -> usize {
        let found = entries.iter().map(|(file, file_first, lsn)| Found {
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
            source: None,
            len: 0,
            file: *file,
            file_first: *file_first,
            offset: 0,
            how: How::Whole,
        });
        whole_until(&found.collect::<Vec<_>>(), 1, synced)
    }

    #[test]
    fn frames_after_a_torn_write_are_void() {
        assert_eq!(counted(&[(1, 1, 1), (1, 1, 2), (1, 1, 4)], 1), 2);
        // Also when the files before it were freed.
        assert_eq!(counted(&[(1, 1, 1), (3, 24, 26)], 23), 1);
        assert_eq!(counted(&[(1, 1, 1), (3, 24, 24), (3, 24, 26)], 23), 2);
    }

    #[test]
    fn freed_files_leave_no_gap() {
        assert_eq!(counted(&[(1, 1, 1), (3, 24, 24), (3, 24, 25)], 23), 3);
        // The last frame of a freed file may be above the durable LSN that later frames record.
        assert_eq!(counted(&[(1, 1, 1), (3, 31, 31)], 28), 2);
        // So may all of its frames.
        assert_eq!(counted(&[(1, 1, 1), (3, 3, 3)], 1), 2);
        // A frame missing below the durable LSN was on disk: that is damage, not a torn write.
        assert_eq!(counted(&[(1, 1, 1), (1, 1, 3), (1, 1, 4)], 3), 3);
    }
}
