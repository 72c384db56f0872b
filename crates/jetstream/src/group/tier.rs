//! The stream's side of tiered storage: it applies the entries of its manifest, and implements the trait through which the rules in
//! `natterjack-tier` save and restore it.

use std::collections::{BTreeSet, VecDeque};
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use bytes::Bytes;
use natterjack_jsapi::extensions::OFF;
use natterjack_jsapi::extensions::tier::{TIER, offload_obstacle};
use natterjack_jsapi::stream::{Compression, StreamConfig};
use natterjack_jsapi::{ApiError, errors, headers};
use natterjack_store::{Message, MsgStore, NewRecord, Seq, flags};
use natterjack_subject::FilterSet;
use natterjack_tier::{Applied, Change, Entry, Error, Manifest, Phase, Pinned, SavedConsumer, StreamState};
use prost::Message as _;

use crate::clock::Now;
use crate::command::{Command, push_range};
use crate::group::{Outcome, StreamGroup, Ticket};
use crate::history::Note;
use crate::limits::{IN_FLIGHT_ENTRIES_MAX, UNAPPLIED_BYTES_MAX};
use crate::stream::value;

/// The tier task of a growing stream is woken after this many bytes.
const SIGNAL_BYTES: u64 = 1 << 20;
/// Most ranges of sequences that one entry removes.
const RANGES_MAX: usize = 10_000;
/// Longest range that is removed sequence by sequence. A longer one has a gap.
const RANGE_SEQS_MAX: u64 = 1 << 24;
/// Most damaged messages that are repaired from the bucket at a time.
const DAMAGED_MAX: usize = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct Tiering {
    /// Changes of the manifest to be proposed. They go before messages, so that a busy stream cannot starve them.
    pub(super) queue: VecDeque<(Command, Option<Ticket>)>,
    applied: Applied,
    /// The value of `applied.entries` when the stream was last pinned.
    pinned_entries: u64,
    pinned_id_bytes: u64,
    /// Damaged messages that the bucket is known not to repair.
    unrepairable: BTreeSet<Seq>,
    /// Erased messages whose ids may be in the duplicate window.
    pub(super) erased: BTreeSet<Seq>,
}

impl Tiering {
    /// Counts an applied entry, with `message_bytes` of messages, as a change that the bucket lacks.
    pub(super) const fn count_unsaved(&mut self, message_bytes: usize) {
        self.applied.entries = self.applied.entries.saturating_add(1);
        self.applied.bytes = self.applied.bytes.saturating_add(message_bytes as u64);
    }
}

/// Changes whenever [`natterjack_tier::run`] may have new work, and rarely otherwise.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TierSignal {
    bytes: u64,
    has_unpinned: bool,
    leads: bool,
    damaged: u64,
}

impl StreamGroup {
    /// What the stream's log says is in its bucket. Each change makes a new allocation while a clone is held.
    #[must_use]
    pub const fn manifest(&self) -> Option<&Arc<Manifest>> {
        self.stream.manifest.as_ref()
    }

    /// The tier task must be woken when this changes, and also for changes of the manifest, the configuration and the server's settings.
    #[must_use]
    pub fn tier_signal(&self) -> TierSignal {
        TierSignal {
            bytes: self.tiering.applied.bytes / SIGNAL_BYTES,
            has_unpinned: self.tiering.applied.entries != self.tiering.pinned_entries,
            leads: !self.is_following(),
            damaged: self.stream.store.state().lost_msgs,
        }
    }

    /// The number of saved messages that were dropped as lost, during or after a restore from the tier.
    #[must_use]
    pub const fn unrestored(&self) -> u64 {
        self.history().unrestored
    }

    /// Makes the stream refuse publishes, because its tier is read-only.
    pub const fn set_read_only(&mut self, is_read_only: bool) {
        self.stream.is_read_only = is_read_only;
    }

    /// Counts the local bytes against the storage limits again, after messages were offloaded or downloaded.
    pub fn update_usage(&mut self) {
        self.stream.update_usage();
    }

    /// Makes the stream refuse messages on this server, or accept them again.
    pub const fn set_closed(&mut self, is_closed: bool) {
        self.stream.is_closed = is_closed;
    }

    /// Whether the stream is open, and has never had a message since it was created, or was recreated after a loss.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        let (state, config) = (self.stream.store.state(), self.stream.config());
        let start = self
            .gaps()
            .last()
            .map_or_else(|| config.first_seq.saturating_sub(1), |gap| gap.last_seq);
        (state.msgs, state.last_ts_ns) == (0, 0)
            && self.stream.overlay.last_seq.0 <= start
            && !config.sealed
            && !self.stream.is_incoming
    }

    /// The damaged messages that the bucket may have.
    pub(super) fn awaiting_repair(&self) -> Vec<Seq> {
        let state = self.stream.store.state();
        let is_usable = |manifest: &&Arc<Manifest>| state.lost_msgs > 0 && manifest.phase() != Phase::Retired;
        let Some(manifest) = self.manifest().filter(is_usable) else {
            return Vec::new();
        };
        let mut damaged = self.stream.store.lost(DAMAGED_MAX);
        damaged.retain(|seq| {
            *seq >= state.first_seq
                && manifest.piece_of(*seq).is_some()
                && !self.tiering.unrepairable.contains(seq)
        });
        damaged
    }

    /// Checks an update against the tier that the stream has, perhaps by a policy.
    ///
    /// # Errors
    /// The update names another tier, or needs messages that may be offloaded.
    pub fn check_tier_update(&self, config: &StreamConfig) -> Result<(), ApiError> {
        let Some(manifest) = self
            .manifest()
            .filter(|manifest| manifest.phase() != Phase::Restoring)
        else {
            return Ok(());
        };
        let named = crate::stream::config::tier::own_settings(config).tier;
        if manifest.phase() == Phase::Saving && named.is_some_and(|tier| tier != manifest.tier) {
            let text = format_args!(
                "{TIER}: the stream is saved to the tier {:?}; set none first",
                manifest.tier
            );
            return Err(errors::stream_invalid_config(text));
        }
        let store = &self.stream.store;
        match offload_obstacle(config) {
            Some(feature) if manifest.offloads() || store.first_local() > store.state().first_seq => {
                Err(errors::stream_invalid_config(format_args!(
                    "a stream with offloaded messages cannot have {feature}: set natterjack.local_age and \
                     natterjack.local_bytes to none, and wait for the download"
                )))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn apply_tier_entry(&mut self, entry: Entry) -> Outcome {
        let restored = match &entry.change {
            Some(Change::Restored(state)) => Some(StreamState::clone(state)),
            _ => None,
        };
        // A leader that was deposed while it read the head must not start again a restore that its successor has continued.
        let is_late = matches!(entry.change, Some(Change::Begin(_)))
            && self.stream.store.state().msgs > 0
            && self.manifest().is_some_and(|manifest| manifest.fenced.is_empty());
        if is_late || !entry.apply(&mut self.stream.manifest) {
            return Outcome::Failed("the entry is void".into());
        }
        if let Some(state) = restored {
            self.adopt_saved(state);
        }
        self.follow_manifest();
        Outcome::Done
    }

    /// Stops offloading at once if the manifest no longer allows it.
    pub(super) fn follow_manifest(&mut self) {
        let (manifest, store) = (self.stream.manifest.as_ref(), &mut self.stream.store);
        if manifest.is_none_or(|manifest| !manifest.offloads() || !manifest.fenced.is_empty()) {
            store.offload(Seq::ZERO);
        }
        // A replica that was away while the stream left its tier gets the messages from its peers. One without peers has
        // lost its manifest, and looks for it in the bucket.
        let config = &self.stream.config;
        let has_left = config.metadata.get(TIER).is_some_and(|tier| tier.trim() == OFF);
        let has_no_bucket = config.num_replicas > 1 || has_left;
        if manifest.map_or(has_no_bucket, |manifest| manifest.phase() == Phase::Retired)
            && store.first_local() > store.state().first_seq
        {
            store.abandon_stubs();
        }
    }

    /// The id of the last message, even if that is offloaded.
    fn last_id(&self) -> Vec<u8> {
        let last = self.stream.store.state().last_seq;
        self.stream.stored_id(last).map(Vec::from).unwrap_or_default()
    }

    fn append_saved(&mut self, message: &Message) -> Result<(), Error> {
        let (last, seq, ts_ns) = (self.stream.overlay.last_seq, message.seq(), message.ts_ns());
        if seq <= last || seq > Seq::LIMIT {
            return Err(Error::Other(format!("the saved message {seq} is out of order")));
        }
        self.stream
            .charge
            .check(message.encoded().len() as u64)
            .map_err(|error| Error::Other(error.description.into_owned()))?;
        self.skip_before(seq, ts_ns);
        self.close_full_batch();
        self.batch.push(&NewRecord {
            seq,
            ts_ns,
            subject: message.subject(),
            headers: message.headers(),
            payload: message.payload(),
            // What a rollup has replaced is not among the saved messages.
            flags: message.flags() & !(flags::ROLLUP_ALL | flags::ROLLUP_SUBJECT),
            ttl_s: message.ttl_s(),
        });
        if let Some(id) =
            value(message.headers(), headers::MSG_ID).filter(|_| message.flags() & flags::MSG_ID != 0)
        {
            self.stream.dedup.insert(id, seq, ts_ns);
        }
        self.stream.mark_assigned(seq, ts_ns);
        self.stream.add_in_flight(
            message.subject(),
            message.headers().len(),
            message.payload().len(),
            seq,
        );
        Ok(())
    }
}

const fn own_time(now: natterjack_tier::Now) -> Now {
    Now {
        wall_ns: now.wall_ns,
        mono_ns: now.mono_ns,
    }
}

impl natterjack_tier::Stream for StreamGroup {
    fn store(&mut self) -> &mut dyn MsgStore {
        self.stream.store.as_mut()
    }

    fn config(&self) -> &StreamConfig {
        self.stream.config()
    }

    fn manifest(&self) -> Option<&Arc<Manifest>> {
        self.stream.manifest.as_ref()
    }

    fn created_ns(&self) -> i64 {
        self.stream.created.0
    }

    fn applied(&self) -> Applied {
        self.tiering.applied
    }

    fn pinned_id_bytes(&self) -> u64 {
        self.tiering.pinned_id_bytes
    }

    fn leads(&self) -> bool {
        !self.is_following()
    }

    fn has_room(&self, bytes: u64) -> bool {
        self.stream.charge.room() >= bytes
    }

    fn awaiting_repair(&self) -> Vec<Seq> {
        Self::awaiting_repair(self)
    }

    fn give_up_repair(&mut self, seqs: &[Seq]) {
        let damaged = self.stream.store.lost(DAMAGED_MAX);
        let unrepairable = &mut self.tiering.unrepairable;
        unrepairable.retain(|seq| damaged.binary_search(seq).is_ok());
        unrepairable.extend(seqs);
    }

    fn pin(&mut self, now: natterjack_tier::Now) -> Option<Pinned> {
        let manifest = Arc::clone(self.stream.manifest.as_ref().filter(|_| !self.is_following())?);
        let saved = self.saved_state(true, manifest.offloads(), own_time(now));
        self.tiering.pinned_entries = self.tiering.applied.entries;
        self.tiering.pinned_id_bytes = saved.ids.iter().map(|id| id.encoded_len() as u64).sum();
        let config = self.stream.config();
        Some(Pinned {
            state: saved,
            manifest,
            applied: self.tiering.applied,
            time_ns: now.wall_ns,
            last_id: self.last_id(),
            compresses: config.compression == Compression::S2,
            has_peers: config.num_replicas > 1,
            messages: self.stream.store.snapshot(self.applied, Bytes::new()),
        })
    }

    fn remove(&mut self, runs: &[Range<Seq>]) {
        let restored_end = (self.manifest().and_then(|manifest| manifest.restored_seq))
            .map_or(0, |last| last.saturating_add(1));
        let restored = |run: &Range<Seq>| run.end.0.min(restored_end).saturating_sub(run.start.0);
        if let (count @ 1.., false) = (runs.iter().map(restored).sum(), self.is_following()) {
            self.propose_note(&Note::Dropped(count));
        }
        let (store, mut ranges) = (self.stream.store.as_ref(), Vec::new());
        for run in runs.iter().filter(|_| !self.is_following()) {
            if run.end.0.saturating_sub(run.start.0) <= RANGE_SEQS_MAX {
                ranges.push((run.start.0, run.end.previous().0));
                continue;
            }
            store.scan_meta(&FilterSet::all(), run.start, &mut |message| {
                if message.seq() >= run.end {
                    return ControlFlow::Break(());
                }
                push_range(&mut ranges, message.seq().0);
                ControlFlow::Continue(())
            });
            let damaged = store.lost(usize::MAX).into_iter().filter(|seq| run.contains(seq));
            damaged.for_each(|seq| push_range(&mut ranges, seq.0));
        }
        for ranges in ranges.chunks(RANGES_MAX).map(<[_]>::to_vec) {
            self.propose(Command::Expire { ranges }, None);
        }
    }

    fn settled_seq(&self) -> Option<Seq> {
        (!self.is_following() && self.is_settled()).then(|| self.stream.store.state().last_seq)
    }

    fn append(&mut self, after: Seq, messages: &[Message]) -> Result<usize, Error> {
        if self.is_following() || !self.stream.is_incoming || self.stream.overlay.last_seq != after {
            return Err(Error::Interrupted);
        }
        let (mut taken, mut checked) = (0_usize, None);
        for message in messages {
            // The sum is costly, and changes little within a batch.
            let is_next_batch = checked.replace(self.closed.len()) != Some(self.closed.len());
            if is_next_batch
                && (self.closed.len() >= IN_FLIGHT_ENTRIES_MAX
                    || self.unapplied_bytes() >= UNAPPLIED_BYTES_MAX / 2)
            {
                break;
            }
            self.append_saved(message)?;
            taken = taken.saturating_add(1);
        }
        Ok(taken)
    }

    fn complete(&mut self, state: &StreamState, now: natterjack_tier::Now) -> Result<bool, Error> {
        if self.is_following() || !self.stream.is_incoming {
            return Err(Error::Interrupted);
        }
        if !self.is_settled() {
            return Ok(false);
        }
        let last = state.last_seq.min(Seq::LIMIT.0);
        if last > self.stream.overlay.last_seq.0 {
            self.skip_sequences(Seq(last), state.last_ts_ns);
        }
        let is_missing = |consumer: &&SavedConsumer| self.consumers.lookup(&consumer.name).is_none();
        let missing = state.consumers.iter().filter(is_missing);
        let missing: Vec<_> = missing
            .map(|consumer| (consumer.name.clone(), consumer.json.clone()))
            .collect();
        self.finish_restore(last, &missing, own_time(now))
            .map_err(|error| Error::Other(error.description.into_owned()))?;
        Ok(self.is_settled())
    }
}
