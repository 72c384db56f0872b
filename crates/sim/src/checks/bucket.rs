//! At every moment, a stream can be restored from its head to exactly what it was at the recovery point. Only its owner
//! changes the head, a healthy stream is never fenced, and a replaced piece stays for `delete_delay`. Source: the README of
//! `natterjack-tier`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use natterjack_jetstream::{Command, Now, StreamGroup};
use natterjack_store::{Message, Seq};
use natterjack_tier::{Content, Head, Manifest, Phase, Piece, Remains};

use super::{CheckResult, Checks};
use crate::tier::SimTier;
use crate::tier::bucket::SimBucket;
use crate::time::now;

/// How far a consumer is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) delivered: u64,
    ack_floor: u64,
    unacknowledged: i64,
}

/// What a stream has at one moment, read as clients would rather than by the rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Point {
    pub(crate) last_seq: u64,
    pub(crate) live: Vec<u64>,
    pub(crate) consumers: BTreeMap<String, Position>,
}

impl Point {
    /// Whether this is what a restore may make of `saved`. A consumer that runs on a follower can be saved before it has
    /// dropped a deleted message from its pending ones, which the restored consumer then does.
    pub(crate) fn is_restore_of(&self, saved: &Self) -> bool {
        let agree = |(now, then): (&Position, &Position)| {
            let is_deleted = |seq: &u64| saved.live.binary_search(seq).is_err();
            let deleted = (then.ack_floor + 1..=then.delivered).filter(is_deleted).count();
            let dropped = usize::try_from(then.unacknowledged - now.unacknowledged);
            now == then
                || now.delivered == then.delivered
                    && now.ack_floor >= then.ack_floor
                    && dropped.is_ok_and(|dropped| (1..=deleted).contains(&dropped))
        };
        (self.last_seq, &self.live) == (saved.last_seq, &saved.live)
            && self.consumers.keys().eq(saved.consumers.keys())
            && self.consumers.values().zip(saved.consumers.values()).all(agree)
    }

    pub(crate) fn of(group: &mut StreamGroup, now: Now) -> Self {
        let store = group.store();
        let state = store.state();
        let live = live_seqs(store).collect();
        let ids = Vec::from_iter(group.consumers().list().map(|(_, id)| id));
        let position = |id| {
            let info = group.consumer_info(id, now)?;
            let position = Position {
                delivered: info.delivered.stream_seq,
                ack_floor: info.ack_floor.stream_seq,
                unacknowledged: info.num_ack_pending,
            };
            Some((info.name, position))
        };
        Self {
            last_seq: state.last_seq.0,
            live,
            consumers: ids.into_iter().filter_map(position).collect(),
        }
    }
}

/// What one cluster has done with a tiered stream.
#[derive(Debug, Default)]
pub(crate) struct Saving {
    /// The stream at each time that a leader pinned it, with the messages that were erased by then.
    pub(crate) pins: BTreeMap<i64, Arc<(Point, BTreeSet<u64>)>>,
    pub(crate) erased: BTreeSet<u64>,
    /// The latest committed manifest, with its log index.
    manifest: (u64, Option<Arc<Manifest>>),
    /// What each writer has recorded for the deletion of the stream.
    pub(crate) remains: Vec<Remains>,
}

/// What has happened in a stream's folder.
#[derive(Default)]
pub(crate) struct Folder {
    /// The checks of the cluster that wrote the head last.
    pub(crate) owner: Option<Arc<Checks>>,
    /// The head's content, unless it is deleted or has none yet.
    pub(crate) content: Option<Arc<Content>>,
    /// The stream at the head's recovery point, with the messages that were erased by then.
    pub(crate) pin: Arc<(Point, BTreeSet<u64>)>,
    /// The head and its pin when a second cluster took it over.
    pub(crate) taken_over: Option<Box<Self>>,
    pub(crate) is_deleted: bool,
    /// The pieces that earlier heads had, and when the first head without each was written.
    unlisted: BTreeMap<String, (Piece, Duration)>,
}

#[derive(Default)]
pub(crate) struct Folders {
    pub(crate) by_name: BTreeMap<String, Folder>,
    /// The messages of pieces by their random numbers. No object is ever overwritten.
    decoded: BTreeMap<u64, Arc<[Message]>>,
    /// Whether a clock was wrong, and so perhaps the age of garbage.
    pub(crate) has_wrong_clocks: bool,
}

/// The id of the stream with this folder.
pub(crate) fn stream_of(folder: &str) -> u64 {
    let id = folder.split('/').nth(1).and_then(|name| name[1..].parse().ok());
    id.unwrap_or(0)
}

impl SimTier {
    /// Reads a piece, whatever faults are in effect.
    pub(crate) fn messages(&self, manifest: &Manifest, piece: &Piece) -> Option<Arc<[Message]>> {
        let object = self.objects.lock().stored.get(&manifest.object(piece))?.0.clone();
        let decode = || {
            let key = self.keys().unwrap(&manifest.key).ok().flatten();
            piece.decode(key.as_ref(), &object).into()
        };
        Some(Arc::clone(
            self.folders
                .lock()
                .decoded
                .entry(piece.random)
                .or_insert_with(decode),
        ))
    }

    /// Reads a message, whatever faults are in effect.
    pub(crate) fn message(&self, manifest: &Manifest, seq: Seq) -> Option<Message> {
        let messages = self.messages(manifest, manifest.piece_of(seq)?)?;
        let at = messages.binary_search_by_key(&seq, Message::seq).ok()?;
        Some(messages[at].clone())
    }

    /// Whether a second cluster has taken over the stream in `folder`.
    pub(crate) fn is_taken_over(&self, folder: &str) -> bool {
        let folders = &self.folders.lock().by_name;
        folders
            .get(folder)
            .is_some_and(|folder| folder.taken_over.is_some())
    }

    fn count_changes(&self, old: &Manifest, new: Option<&Manifest>) {
        let coverage = &mut *self.coverage.lock();
        let Some(new) = new else {
            return coverage.removals += 1;
        };
        let is_new = |piece: &&Piece| {
            old.piece_of(Seq(piece.first))
                .is_some_and(|old| old.random != piece.random)
        };
        if new.pieces.iter().any(|piece| is_new(&piece)) {
            let is_merge = new.pieces.len() < old.pieces.len();
            coverage.merges += u64::from(is_merge);
            coverage.rewrites += u64::from(!is_merge);
        }
    }
}

impl SimBucket {
    /// Checks a replica that has applied entry `index`, which is `command` unless it has messages or is the tier's.
    pub(crate) fn check_entry(
        &self,
        stream: u64,
        index: u64,
        command: Option<&Command>,
        group: &StreamGroup,
    ) {
        let manifest = group.manifest().cloned();
        {
            let mut all = self.checks.savings.lock();
            let saving = all.entry(stream).or_default();
            if let Some(Command::Delete { seq, erase: true }) = command {
                saving.erased.insert(*seq);
            }
            if index <= saving.manifest.0 {
                return;
            }
            let (_, old) = std::mem::replace(&mut saving.manifest, (index, manifest.clone()));
            let is_same = |old: &Arc<Manifest>| manifest.as_ref().is_some_and(|new| Arc::ptr_eq(old, new));
            if let Some(old) = old.filter(|old| !is_same(old)) {
                self.tier.count_changes(&old, manifest.as_deref());
            }
        }
        if self.tier.is_by_policy
            && manifest
                .as_ref()
                .is_some_and(|manifest| manifest.phase() == Phase::Leaving)
        {
            let why = format!("a policy makes stream {stream} delete its backup");
            self.checks.record_for_stream(stream, Err(why));
        }
        // A restore is fenced, and begins again, if the old cluster saves first.
        let fenced =
            manifest.filter(|manifest| !manifest.fenced.is_empty() && manifest.phase() != Phase::Restoring);
        if let Some(manifest) = fenced
            && (self.checks.is_second() || !self.tier.is_taken_over(&manifest.folder))
        {
            let why = format!("stream {stream} is fenced: {}", manifest.fenced);
            self.checks.record_for_stream(stream, Err(why));
        }
    }

    /// Checks that a replica has offloaded nothing after the recovery point.
    pub(crate) fn check_stubs(&self, stream: u64, group: &mut StreamGroup) {
        let Some(saved) = group.manifest().map(|manifest| Seq(manifest.saved.seq)) else {
            return;
        };
        // A replica that was away while the stream left its tier may have stubs from that time.
        if self.tier.coverage.lock().removals == 0
            && let Some(seq) = group.store().next_stub(saved.next())
        {
            let why = format!(
                "stream {stream}: {} has offloaded {seq}, and the recovery point is {saved}",
                self.server
            );
            self.checks.record_for_stream(stream, Err(why));
        }
    }

    /// Checks a write that has taken effect.
    pub(crate) fn check_write(&self, key: &str, object: &[u8], has_replaced: bool) {
        let result = match key.strip_suffix("/head") {
            Some(folder) => self.check_head(folder, object),
            None if has_replaced => Err("a piece is overwritten".into()),
            None => Ok(()),
        };
        self.checks
            .record_for_stream(stream_of(key), result.map_err(|why| format!("{key}: {why}")));
    }

    /// Checks a write to the wrong bucket. The current writer may attempt that only if the bucket has the latest head, or
    /// all pieces.
    pub(crate) fn check_misdirected(&self, key: &str, object: &[u8]) {
        let (stream, head) = (stream_of(key), Head::from_object(object).unwrap_or_default());
        let manifest = self
            .checks
            .savings
            .lock()
            .entry(stream)
            .or_default()
            .manifest
            .1
            .clone();
        let Some(manifest) = manifest.filter(|manifest| key.starts_with(&manifest.folder)) else {
            return;
        };
        let is_current = manifest
            .writers
            .last()
            .is_some_and(|writer| writer.token == head.writer.token);
        let (has_head, has_pieces) = {
            let copy = &self.tier.objects.lock().copy;
            let mut pieces = manifest.pieces.iter();
            (
                copy.contains_key(key),
                pieces.all(|piece| copy.contains_key(&manifest.object(piece))),
            )
        };
        let is_behind = !has_head || head.writer.revision < manifest.saved.revision;
        if !has_pieces && is_behind && (is_current || head.is_deleted) {
            let why = format!("{} writes {key} to the wrong bucket", self.server);
            self.checks.record_for_stream(stream, Err(why));
        }
    }

    fn check_head(&self, name: &str, object: &[u8]) -> CheckResult {
        let head = Head::from_object(object).map_err(|error| error.to_string())?;
        let content = head.is_restorable().then(|| head.content(&self.tier.keys()));
        let content = content
            .transpose()
            .map_err(|error| error.to_string())?
            .map(Arc::new);
        let mut folders = self.tier.folders.lock();
        let folder = folders.by_name.entry(name.to_owned()).or_default();
        let owner = folder.owner.replace(Arc::clone(&self.checks));
        let was_deleted = std::mem::replace(&mut folder.is_deleted, head.is_deleted);
        let old = std::mem::replace(&mut folder.content, content.clone());
        match (
            owner.is_some_and(|owner| owner.is_second()),
            self.checks.is_second(),
        ) {
            (true, false) => return Err("the old cluster replaces the head of the new one".into()),
            (false, true) => {
                folder.taken_over = Some(Box::new(Folder {
                    content: old.clone(),
                    pin: Arc::clone(&folder.pin),
                    ..Folder::default()
                }));
            }
            _ => {}
        }
        if was_deleted && !head.is_deleted {
            return Err("a deleted head is replaced".into());
        } else if head.is_deleted || content == old {
            return Ok(());
        }
        let content = content.ok_or("the head has lost its content")?;
        if let Some(old) = old {
            let is_gone = |piece: &&Piece| {
                content
                    .manifest
                    .piece_of(Seq(piece.first))
                    .is_none_or(|new| new.random != piece.random)
            };
            let gone = old.manifest.pieces.iter().filter(is_gone);
            folder
                .unlisted
                .extend(gone.map(|piece| (piece.name(), (*piece, now()))));
            if content.state.last_seq < old.state.last_seq {
                return Err("the recovery point goes back".into());
            }
        }
        let (pin, erased) = {
            let mut savings = self.checks.savings.lock();
            let saving = savings.entry(stream_of(name)).or_default();
            (saving.pins.get(&head.saved_ns).cloned(), saving.erased.clone())
        };
        let pin = pin.ok_or("the stream never had this recovery point")?;
        folder.pin = Arc::clone(&pin);
        drop(folders);
        self.tier.coverage.lock().heads += 1;
        self.check_content(&content, &pin.0, &erased)
    }

    /// Checks that a restore from `content` brings back `point`, except perhaps what was `erased` since.
    fn check_content(&self, content: &Content, point: &Point, erased: &BTreeSet<u64>) -> CheckResult {
        let (manifest, stream) = (&content.manifest, stream_of(&content.manifest.folder));
        let mut saved = BTreeSet::new();
        for piece in &manifest.pieces {
            match self.tier.messages(manifest, piece) {
                Some(messages) => saved.extend(messages.iter().map(|message| message.seq().0)),
                None if self
                    .tier
                    .objects
                    .lock()
                    .vanished
                    .contains(&manifest.object(piece)) =>
                {
                    // The piece may span a gap, so its sequences are too many to list.
                    let live = content
                        .live_runs()
                        .into_iter()
                        .flat_map(|run| run.start.0..run.end.0);
                    saved.extend(live.filter(|seq| (piece.first..=piece.last).contains(seq)));
                }
                None => return Err(format!("the head refers to the missing {}", piece.name())),
            }
        }
        let runs = content.live_runs().into_iter();
        let live = runs.flat_map(|run| run.start.0..run.end.0);
        let restored: Vec<u64> = live.filter(|seq| saved.contains(seq)).collect();
        let is_missing = |seq: &&u64| !erased.contains(seq) && restored.binary_search(seq).is_err();
        if let Some(seq) = point.live.iter().find(is_missing) {
            return Err(format!("message {seq} of stream {stream} is not saved"));
        } else if let Some(seq) = restored.iter().find(|seq| point.live.binary_search(seq).is_err()) {
            return Err(format!("the deleted message {seq} would be restored"));
        }
        let names = content.state.consumers.iter().map(|consumer| &consumer.name);
        let has_consumers = names
            .collect::<BTreeSet<_>>()
            .into_iter()
            .eq(point.consumers.keys());
        (content.state.last_seq == point.last_seq && has_consumers)
            .then_some(())
            .ok_or_else(|| "the head has another last sequence or other consumers than the stream had".into())
    }

    /// Checks a deletion that has taken effect.
    pub(crate) fn check_deletion(&self, key: &str) {
        let result = self
            .check_garbage(key)
            .map_err(|why| format!("{} deletes {key}, {why}", self.server));
        self.checks.record_for_stream(stream_of(key), result);
    }

    fn check_garbage(&self, key: &str) -> CheckResult {
        let (name, object) = key.rsplit_once('/').unwrap_or_default();
        let folders = self.tier.folders.lock();
        let folder = folders.by_name.get(name).ok_or("in a folder without a head")?;
        let lists = |manifest: &Manifest| manifest.pieces.iter().any(|piece| piece.name() == object);
        let mut savings = folder.owner.as_ref().unwrap_or(&self.checks).savings.lock();
        let saving = savings.entry(stream_of(key)).or_default();
        // The old cluster may still delete its own garbage.
        let is_owner = folder
            .owner
            .as_ref()
            .is_none_or(|owner| Arc::ptr_eq(owner, &self.checks));
        if object == "head" {
            return Err("which fences the last writer".into());
        } else if folder.is_deleted {
            return Ok(());
        } else if folder.content.as_ref().is_some_and(|head| lists(&head.manifest)) {
            return Err("which the head refers to".into());
        } else if saving.manifest.1.as_deref().is_some_and(lists) {
            return Err("which the stream's manifest has".into());
        } else if is_owner
            && saving
                .manifest
                .1
                .as_ref()
                .is_some_and(|manifest| manifest.is_inherited(object))
        {
            return Err("which the old cluster may still read".into());
        }
        let Some((piece, since)) = folder.unlisted.get(object) else {
            return Ok(());
        };
        drop(savings);
        let has_erased = |checks: &Checks| {
            let savings = checks.savings.lock();
            let saving = savings.get(&stream_of(key));
            saving.is_some_and(|saving| saving.erased.range(piece.first..=piece.last).next().is_some())
        };
        // A second cluster inherits what the first has erased.
        let mut inherited = folder
            .taken_over
            .iter()
            .flat_map(|head| &head.content)
            .flat_map(|content| &content.manifest.garbage);
        let was_urgent = inherited.any(|garbage| garbage.is_urgent && garbage.name == object);
        let is_urgent = piece.erased_at > 0 || was_urgent || has_erased(&self.checks);
        if now() < *since + self.tier.delete_delay && !is_urgent && !folders.has_wrong_clocks {
            return Err(format!("which the head had until {since:?}"));
        }
        Ok(())
    }
}

/// The sequences that have a message, which may be damaged. The gap after a loss is too long to be walked.
pub(crate) fn live_seqs(store: &dyn natterjack_store::MsgStore) -> impl Iterator<Item = u64> + use<> {
    let state = store.state();
    let mut next = state.first_seq.0.max(1);
    let deleted = store
        .deleted(usize::MAX)
        .into_iter()
        .chain([(state.last_seq.next(), 0)]);
    deleted.flat_map(move |(first, count)| std::mem::replace(&mut next, first.0 + count)..first.0)
}
