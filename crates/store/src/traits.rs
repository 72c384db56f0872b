//! Interface between a stream's owner and its store, for files and memory alike. Changes are applied in log order,
//! cannot fail, and depend only on earlier changes.

use std::fmt::Debug;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use natterjack_subject::{Filter, FilterSet};

use crate::batch::Committed;
use crate::cold::{Cold, ColdSource, Meta, MetaRef};
use crate::ids::{LogIndex, Seq};
use crate::log::Snapshot;
use crate::record::Message;
use crate::segment::cursor::MessageRef;
use crate::subjects::SubjectState;
use crate::worker::Wake;

/// Messages and bytes of a stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct State {
    /// Live messages.
    pub msgs: u64,
    /// Their size as nats-server counts it, bytes.
    pub bytes: u64,
    /// First live message, or the sequence after the last one if there is none.
    pub first_seq: Seq,
    /// Time stamp of the first message, nanoseconds; 0 if there is none.
    pub first_ts_ns: i64,
    /// Last sequence ever assigned.
    pub last_seq: Seq,
    /// Time stamp of the last message, nanoseconds.
    pub last_ts_ns: i64,
    /// Distinct subjects.
    pub num_subjects: u64,
    /// Deleted sequences between first and last.
    pub num_deleted: u64,
    /// Messages that are damaged.
    pub lost_msgs: u64,
    /// Bytes of damaged messages.
    pub lost_bytes: u64,
}

/// Limits that evict old messages; `None` is unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Limits {
    /// Messages.
    pub max_msgs: Option<u64>,
    /// Bytes.
    pub max_bytes: Option<u64>,
    /// Messages of one subject.
    pub max_per_subject: Option<u64>,
    /// Age, nanoseconds; only reported by [`MsgStore::due`], never enforced by itself.
    pub max_age_ns: Option<u64>,
}

/// Selects messages to purge.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Purge {
    /// Only these subjects.
    pub filter: Option<Filter>,
    /// Only before this sequence.
    pub up_to: Option<Seq>,
    /// Number of newest messages to keep.
    pub keep: u64,
}

/// Why a message cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LoadError {
    /// The sequence was never in the stream.
    #[error("no message found")]
    NotFound,
    /// The message was deleted.
    #[error("deleted message")]
    Deleted,
    /// The message is damaged.
    #[error("message is damaged")]
    Lost,
    /// The message is offloaded. Only [`MsgStore::load`] and [`Snapshot::load`] return this.
    #[error("message is offloaded")]
    Offloaded,
}

/// Receives every removed message.
pub trait Removed {
    /// Message `seq` on `subject` was removed.
    fn removed(&mut self, seq: Seq, subject: &[u8]);

    /// Announces that message `seq` of an entry is being stored. It causes all removals until the next call.
    fn storing(&mut self, _seq: Seq) {}

    /// Whether each removal must be reported. If not, a purge may remove many messages without a call.
    fn wants_removals(&self) -> bool {
        true
    }

    /// Whether removals among `seqs` must be reported. If not, the store may remove them without a call.
    fn wants_removals_in(&self, _seqs: std::ops::Range<Seq>) -> bool {
        self.wants_removals()
    }
}

/// Ignores removed messages.
#[derive(Debug, Clone, Copy, Default)]
pub struct IgnoreRemoved;

impl Removed for IgnoreRemoved {
    fn removed(&mut self, _seq: Seq, _subject: &[u8]) {}

    fn wants_removals(&self) -> bool {
        false
    }
}

impl<F: FnMut(Seq, &[u8])> Removed for F {
    fn removed(&mut self, seq: Seq, subject: &[u8]) {
        self(seq, subject);
    }
}

/// An expired message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Due {
    /// Sequence of the message.
    pub seq: Seq,
    /// Whether the message's own TTL expired, rather than the stream's age limit.
    pub ttl: bool,
}

/// A position among the expired messages. The default is before the first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct DueCursor {
    /// The last message that was passed for its age.
    pub(crate) aged: Seq,
    /// The last one that was passed for its TTL, with the end of that.
    pub(crate) ttl: Option<(i64, Seq)>,
}

/// Number of pending messages for a filter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PendingCount {
    /// Number of matching messages.
    pub count: u64,
    /// Last sequence that the count covers.
    pub up_to: Seq,
}

/// There are more results than the limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many results")]
pub struct TooMany;

/// Result of [`MsgStore::upkeep`]: what the owner should do next.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Upkeep {
    /// A checkpoint should be made.
    pub wants_checkpoint: bool,
    /// Background work is running; call again soon.
    pub busy: bool,
}

/// A stream's messages.
///
/// No method has a default, so that a wrapper cannot forget to pass one on.
pub trait MsgStore: Send + Debug {
    /// Applies committed messages. Reports messages that limits evict to `removed`.
    fn append(&mut self, entry: &Committed, removed: &mut dyn Removed);
    /// Removes a message; `erase` also overwrites its bytes. Returns `false` if there was no such message.
    fn remove(&mut self, seq: Seq, erase: bool, removed: &mut dyn Removed) -> bool;
    /// Removes messages; returns how many.
    fn purge(&mut self, purge: &Purge, removed: &mut dyn Removed) -> u64;
    /// Skips sequences: the next message gets the one after `last`, whose time stamp was `ts_ns`, or is unknown if 0.
    fn skip_to(&mut self, last: Seq, ts_ns: i64);
    /// Truncates the stream after `last`.
    fn truncate(&mut self, last: Seq);
    /// Sets limits and enforces them.
    fn set_limits(&mut self, limits: Limits, removed: &mut dyn Removed);
    /// Sets whether new segments are compressed; existing ones are not changed. No effect in memory.
    fn set_compression(&mut self, on: bool);
    /// Sets whether new messages are unlikely to be read, as on a follower. They may then bypass the page cache.
    fn set_unread(&mut self, is_unread: bool);

    /// Current messages and bytes.
    fn state(&self) -> State;
    /// Reads a message of a stream that offloads none. Other streams need [`MsgStore::try_load`].
    ///
    /// # Errors
    /// [`LoadError`].
    fn load(&self, seq: Seq) -> Result<Message, LoadError>;
    /// Reads a message, from the [`ColdSource`] if it is offloaded.
    ///
    /// # Errors
    /// The message exists, and is being fetched.
    fn try_load(&self, seq: Seq) -> Result<Result<Message, LoadError>, Cold>;
    /// Reads the message of `meta`, which the stream may have removed since. Returns `None` if its tier was given up.
    ///
    /// # Errors
    /// The message is offloaded, and is being fetched. That never succeeds once the tier has dropped a removed message.
    fn try_body(&self, meta: &Meta) -> Result<Option<Message>, Cold> {
        Ok(crate::cold::local(meta.0.clone()).ok())
    }
    /// Reads the first message from `from` on that matches `filter`.
    ///
    /// # Errors
    /// That message exists, and is being fetched.
    fn try_next(&self, filter: &FilterSet, from: Seq) -> Result<Option<Message>, Cold>;
    /// Calls `each` with the messages from `from` on that match `filter`, in order, until it breaks. Much cheaper than
    /// repeated calls of [`MsgStore::try_next`].
    ///
    /// # Errors
    /// The scan has stopped at a match that is being fetched. `each` has had all earlier ones.
    fn try_scan(
        &self,
        filter: &FilterSet,
        from: Seq,
        each: &mut dyn FnMut(MessageRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), Cold>;
    /// Reads the metadata of a message, which is local even if the message is offloaded.
    ///
    /// # Errors
    /// [`LoadError`].
    fn meta(&self, seq: Seq) -> Result<Meta, LoadError>;
    /// Like [`MsgStore::try_next`], but reads only the metadata.
    fn next_meta(&self, filter: &FilterSet, from: Seq) -> Option<Meta>;
    /// Like [`MsgStore::try_scan`], but reads only the metadata.
    fn scan_meta(&self, filter: &FilterSet, from: Seq, each: &mut dyn FnMut(MetaRef<'_>) -> ControlFlow<()>);
    /// Tells the [`ColdSource`] that a waiting reader needs the ascending `seqs` next.
    fn prefetch(&self, _seqs: &[Seq]) {}
    /// Sets where the bodies of offloaded messages come from. Without a source they stay [`Cold`].
    fn set_cold_source(&mut self, source: Option<Arc<dyn ColdSource>>);
    /// Lets background work replace the messages before `before` with stubs. The owner must have saved them elsewhere.
    /// A lower value stops that at once, but brings nothing back: [`MsgStore::restore`] does. Opening or truncating the stream
    /// resets it to zero.
    fn offload(&mut self, before: Seq);
    /// The first sequence from which no live message is a stub, or is about to become one by a running job. Takes
    /// constant time.
    fn first_local(&self) -> Seq;
    /// The first live stub from `from` on.
    fn next_stub(&self, from: Seq) -> Option<Seq>;
    /// Like [`State::bytes`], with about 8 bytes for each offloaded message. Takes constant time.
    fn local_bytes(&self) -> u64;
    /// The lowest sequence from which the messages take at most about `bytes`, counting stubs with their full size.
    fn start_of_newest(&self, bytes: u64) -> Seq;
    /// Marks all stubs as damaged, because their source is gone. A replica then repairs them from its peers.
    fn abandon_stubs(&mut self);
    /// Last message at or before `up_to` that matches `filter`.
    fn last_matching(&self, filter: &FilterSet, up_to: Seq) -> Option<Seq>;
    /// Like [`MsgStore::last_matching`], but faster if few subjects match and their messages are old.
    fn last_passing(&mut self, filter: &FilterSet, up_to: Seq) -> Option<Seq>;
    /// The last message of a literal subject.
    fn last_for(&mut self, subject: &[u8]) -> Option<Seq>;
    /// State of a literal subject.
    fn subject_state(&self, subject: &[u8]) -> Option<SubjectState>;
    /// The oldest message of a literal subject.
    fn first_for(&self, subject: &[u8]) -> Option<Seq>;
    /// The last message of each matching subject, ascending, as of `up_to`.
    ///
    /// # Errors
    /// [`TooMany`] beyond `max`.
    fn multi_last(&mut self, filter: &FilterSet, up_to: Seq, max: usize) -> Result<Vec<Seq>, TooMany>;
    /// Number of messages from `from` on that match `filter`; with `last_per_subject` only the last of each subject
    /// counts.
    fn num_pending(&mut self, filter: &FilterSet, from: Seq, last_per_subject: bool) -> PendingCount;
    /// Calls `each` with matching subjects, in order, and their number of messages.
    fn subjects(&mut self, filter: &Filter, each: &mut dyn FnMut(&[u8], u64) -> ControlFlow<()>);
    /// First message stored at or after `ts_ns`, or the sequence after the last.
    fn seq_at_time(&self, ts_ns: i64) -> Seq;
    /// Ranges of deleted sequences between first and last, as (first, count), up to `max` sequences in all.
    fn deleted(&self, max: usize) -> Vec<(Seq, u64)>;
    /// When the next message expires, wall clock nanoseconds.
    fn next_expiry_ns(&mut self) -> Option<i64>;
    /// Up to `max` expired messages after `cursor`, which moves past them. They are in no order, and one that has both reached
    /// the age limit and ended its TTL comes twice. They stay until the owner removes them.
    fn due(&mut self, now_ns: i64, cursor: &mut DueCursor, max: usize) -> Vec<Due>;

    /// The last damaged message whose subject may be unknown. Lookups by subject can miss it.
    fn last_unindexed(&self) -> Option<Seq>;

    /// Starts and collects background work. Never waits for the disk.
    fn upkeep(&mut self, now_ns: i64) -> Upkeep;
    /// When [`MsgStore::upkeep`] is next due if the stream does not change, in wall clock nanoseconds; `None` for
    /// never. Excludes running background work and the store's own requests: see
    /// [`Store::upkeep_request`](crate::Store::upkeep_request).
    fn next_upkeep_ns(&self) -> Option<i64>;
    /// Registers `wake` to be called from another thread whenever a background job has finished, so that
    /// [`MsgStore::upkeep`] can collect its result. Only the first registration takes effect.
    fn wake_with(&mut self, wake: Wake);
    /// Whether a checkpoint at `applied` would make the next start noticeably faster.
    fn is_far_ahead(&self, applied: LogIndex) -> bool;
    /// Whether messages arrive faster than they are copied to segments, or than checkpoints free a nearly full disk: the
    /// owner should pause, and run upkeep meanwhile. False while copying fails, since the journal has everything.
    fn is_behind(&self) -> bool;
    /// Size of the messages that stay in memory because copying to segments fails, bytes. Zero on a full disk, where the
    /// journal refuses further messages.
    fn stuck_bytes(&self) -> u64;
    /// Whether the last attempt to copy messages to a segment has failed, so that further ones would stay in memory.
    fn has_failed_write(&self) -> bool;
    /// Whether a checkpoint would free files, even without new entries.
    fn has_obsolete_files(&self) -> bool;
    /// Makes a checkpoint of everything up to `applied` and the owner's state, in the background.
    fn checkpoint(&mut self, applied: LogIndex, owner_state: Bytes);
    /// Index of the last durable checkpoint. A replica returns 0 from a [truncation](Self::truncate) until a later
    /// checkpoint is durable: the earlier checkpoint has different messages, even at the same index.
    fn checkpointed(&self) -> LogIndex;
    /// Takes a snapshot of the stream at `applied`, with the owner's state. Later changes do not affect the
    /// [`Snapshot`], which any thread can read. Copies no message; the cost is proportional to the number of segments.
    fn snapshot(&mut self, applied: LogIndex, owner_state: Bytes) -> Snapshot;
    /// Whether every message was verified after its file last changed, so that [`Self::lost`] has all damaged ones.
    fn is_verified(&self) -> bool;
    /// Verifies all messages in the background, at most once an hour.
    fn verify_soon(&mut self, now_ns: i64);
    /// Sequences of damaged messages, at most `max` of them.
    fn lost(&self, max: usize) -> Vec<Seq>;
    /// Replaces damaged messages with the intact `copies` that another replica has, in the background. A copy may be a
    /// stub. Full copies also replace stubs, unless they are before the boundary of [`Self::offload`]. Returns `false` if
    /// one of them has no place in the store, or differs from its stub.
    fn restore(&mut self, copies: &[crate::Batch]) -> bool;

    /// Whether messages are waiting to be [restored](Self::restore). Those that replace stubs wait until a checkpoint
    /// has made them durable.
    fn is_restoring(&self) -> bool;

    /// The stream's label.
    fn label(&self) -> &Bytes;
    /// Replaces the label; the next checkpoint stores it.
    fn set_label(&mut self, label: Bytes);
    /// Approximate memory in use, bytes.
    fn memory_bytes(&self) -> usize;
    /// Whether the stream's folder has, or may be about to get, other files than its label.
    fn has_files(&self) -> bool;
    /// Removes all data.
    fn destroy(self: Box<Self>);
}
