//! Checkpoints: the state of a stream at one log index, without its messages, which the store keeps.
//!
//! A checkpoint holds, in this order: configuration, creation time, the ids in the duplicate window, consumers, source
//! positions, schedules, flags, the tier's manifest, and the consumers' own raft groups. New fields are appended, so that
//! checkpoints of earlier versions stay readable.
//!
//! An unreplicated stream encodes its live consumers, so no entry may be in flight. A replica encodes only committed
//! state and can take a checkpoint at any time. Replicas at the same index produce the same bytes, which are also used
//! for [`StreamGroup::install_snapshot`] and [`StreamGroup::digest`].
//!
//! Recovery is [`StreamGroup::restore`], then [`StreamGroup::replay`] for each later entry, then
//! [`StreamGroup::restored`]; a replica stays a follower until [`StreamGroup::lead`]. Pull requests, open batches and
//! unlogged deliveries are lost in a crash. Messages whose delivery was not logged are delivered again, and ack waits
//! restart.

use natterjack_jsapi::GoTime;
use natterjack_jsapi::stream::StreamConfig;
use natterjack_store::{LogIndex, MsgStore, Seq};
use natterjack_tier::Manifest;
use prost::Message as _;

use super::StreamGroup;
use crate::clock::Now;
use crate::codec::{put, put_bytes, take, take_bytes, take_text};
use crate::consumer::{AppliedConsumers, Names};
use crate::history::History;
use crate::source::Position;

/// Reserved key among the source positions, which no source has. It stores `LateTtls::last`, and in place of an
/// identity the [`History`], which earlier versions drop.
const LATE_TTLS: &str = "";
/// The flags of a checkpoint.
const STARTS_AT_ONE: u64 = 1;
const HAS_MANIFEST: u64 = 2;

impl StreamGroup {
    /// Restores a stream from the state of its checkpoint. [`Self::replay`] follows for later entries, then
    /// [`Self::restored`].
    #[must_use]
    pub fn restore(
        config: StreamConfig,
        created: GoTime,
        store: Box<dyn MsgStore>,
        names: Names,
        checkpoint: Option<(LogIndex, &[u8])>,
        now: Now,
    ) -> Self {
        let group = Self::without_limits(config, created, store, names);
        group.load_checkpoint(checkpoint, now)
    }

    /// Restores a [replica](Self::replicate). Loads only the committed consumer state: live consumers would skip
    /// messages that were deleted after the checkpoint.
    #[must_use]
    pub fn restore_replica(
        config: StreamConfig,
        created: GoTime,
        store: Box<dyn MsgStore>,
        names: Names,
        checkpoint: Option<(LogIndex, &[u8])>,
        now: Now,
    ) -> Self {
        let mut group = Self::without_limits(config, created, store, names);
        group.replica = Some(Box::default());
        let mut group = group.load_checkpoint(checkpoint, now);
        group.stream.dedup.track_in_flight_separately();
        group.reconcile_groups(&mut crate::effect::Silent);
        group
    }

    /// Loads `checkpoint`, then applies its limits rather than those of the original configuration, which may be lower.
    fn load_checkpoint(mut self, checkpoint: Option<(LogIndex, &[u8])>, now: Now) -> Self {
        self.restoring = true;
        if let Some((applied, mut bytes)) = checkpoint {
            self.applied = applied;
            let _partial = self.decode(&mut bytes, now);
            self.follow_manifest();
        } else {
            self.apply_first_seq();
        }
        self.apply_limits();
        self
    }

    /// Reads the configuration and creation time from a checkpoint, for streams that have no catalog entry.
    #[must_use]
    pub fn checkpoint_config(state: &[u8]) -> Option<(StreamConfig, GoTime)> {
        let mut bytes = state;
        let config = natterjack_jsapi::json::from_slice(take_bytes(&mut bytes)?).ok()?;
        Some((config, GoTime(take(&mut bytes)?.cast_signed())))
    }

    pub(super) fn decode(&mut self, bytes: &mut &[u8], now: Now) -> Option<()> {
        let config: StreamConfig = natterjack_jsapi::json::from_slice(take_bytes(bytes)?).ok()?;
        self.stream.created = GoTime(take(bytes)?.cast_signed());
        self.stream
            .apply_config(config, &mut natterjack_store::IgnoreRemoved);
        for _ in 0..take(bytes)? {
            let (ts, seq) = (take(bytes)?.cast_signed(), Seq(take(bytes)?));
            let id = take_bytes(bytes)?.to_vec();
            self.stream.dedup.insert(&id, seq, ts);
        }
        match &mut self.replica {
            Some(replica) => replica.consumers = AppliedConsumers::decode(bytes)?,
            None => self.consumers.decode(bytes, self.stream.store.as_mut(), now)?,
        }
        for _ in 0..take(bytes)? {
            let key = take_text(bytes)?;
            let seq = take(bytes)?;
            let identity = take_text(bytes)?;
            if key == LATE_TTLS {
                self.stream.late_ttls.search(self.stream.store.as_ref(), Seq(seq));
                self.stream.late_ttls.last = Seq(seq);
                *self.history_mut() = History::decode(&identity).unwrap_or_default();
            } else {
                self.stream.origins.insert(key, Position { seq, identity });
            }
        }
        for _ in 0..take(bytes)? {
            let subject = take_bytes(bytes)?.to_vec();
            let (seq, at_ns) = (Seq(take(bytes)?), take(bytes)?.cast_signed());
            self.stream.schedules.set(&subject, seq, at_ns);
        }
        // Checkpoints of earlier versions end here.
        let flags = take(bytes).unwrap_or_else(|| self.stream.starts_at_one.into());
        self.stream.starts_at_one = flags & STARTS_AT_ONE != 0;
        if flags & HAS_MANIFEST != 0 {
            self.stream.manifest = Some(Manifest::decode(take_bytes(bytes)?).ok()?.into());
        }
        match &mut self.replica {
            Some(replica) => replica.consumers.decode_groups(bytes),
            None => Some(()),
        }
    }

    /// Starts a checkpoint of a standalone stream. Nothing may be in flight.
    pub fn start_checkpoint(&mut self) {
        // The checkpoint includes the rejected changes, so a restart would apply a retry twice. But it may fail too.
        self.drop_rejected_changes();
        let state = self.checkpoint();
        self.stream.store.checkpoint(self.applied, state.into());
    }

    /// Encodes the state for a checkpoint. Unless this is a replica, nothing may be in flight.
    #[must_use]
    pub fn checkpoint(&self) -> Vec<u8> {
        self.encode_state(&self.history().encode())
    }

    pub(super) fn encode_state(&self, history: &str) -> Vec<u8> {
        debug_assert!(
            self.in_flight.is_empty() || self.replica.is_some(),
            "checkpoint with entries in flight"
        );
        let mut out = Vec::new();
        put_bytes(&mut out, &natterjack_jsapi::json::to_vec(self.stream.config()));
        put(&mut out, self.stream.created.0.cast_unsigned());
        put(&mut out, self.stream.dedup.len() as u64);
        for (id, seq, ts) in self.stream.dedup.entries() {
            put(&mut out, ts.cast_unsigned());
            put(&mut out, seq.0);
            put_bytes(&mut out, id);
        }
        match &self.replica {
            Some(replica) => replica.consumers.encode(&mut out),
            None => self.consumers.encode(&mut out),
        }
        let late = Position {
            seq: self.stream.late_ttls.last.0,
            identity: history.to_owned(),
        };
        let late = (late != Position::default()).then_some((LATE_TTLS, &late));
        let origins = self.stream.origins.iter().map(|(key, at)| (key.as_str(), at));
        let positions: Vec<_> = late.into_iter().chain(origins).collect();
        put(&mut out, positions.len() as u64);
        for (key, at) in positions {
            put_bytes(&mut out, key.as_bytes());
            put(&mut out, at.seq);
            put_bytes(&mut out, at.identity.as_bytes());
        }
        // Leaders drop schedules of removed messages when they are due; followers never do.
        let is_stored =
            |seq| self.replica.is_none() || crate::stream::is_stored(self.stream.store.as_ref(), seq);
        let schedules = self.stream.schedules.entries();
        let schedules: Vec<_> = schedules.filter(|(_, seq, _)| is_stored(*seq)).collect();
        put(&mut out, schedules.len() as u64);
        for (subject, seq, at_ns) in schedules {
            put_bytes(&mut out, subject);
            put(&mut out, seq.0);
            put(&mut out, at_ns.cast_unsigned());
        }
        let manifest = self.stream.manifest.as_ref();
        put(
            &mut out,
            u64::from(self.stream.starts_at_one) | manifest.map_or(0, |_| HAS_MANIFEST),
        );
        if let Some(manifest) = manifest {
            put_bytes(&mut out, &manifest.encode_to_vec());
        }
        if let Some(replica) = &self.replica {
            replica.consumers.encode_groups(&mut out);
        }
        out
    }
}
