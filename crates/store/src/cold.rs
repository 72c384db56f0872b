//! Reads of messages whose headers and payload may be elsewhere, such as in a bucket.
//!
//! The store keeps a *stub* of such a message: a record with its sequence, time, subject and size. This metadata is always
//! available, as a [`Meta`]. Reading the body asks the [`ColdSource`], and may return [`Cold`].

use std::fmt::Debug;

use crate::damage::Damage;
use crate::ids::Seq;
use crate::record::{Message, RecordView};
use crate::traits::LoadError;

/// The message exists, but its body is not available yet. The stream's owner is woken when it is worth reading again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use = "the message is neither deleted nor the end of the stream"]
pub struct Cold {
    /// The message that the reader waits for.
    pub seq: Seq,
}

/// Supplies the messages that the store has only stubs of.
pub trait ColdSource: Debug + Send + Sync {
    /// Returns message `seq` if it is at hand. Otherwise starts to fetch it, and wakes the stream's owner afterwards.
    /// Never waits for the network.
    fn get(&self, seq: Seq) -> Option<Message>;
    /// Learns that a reader will ask for the ascending `seqs`, and may start to fetch them.
    fn prefetch(&self, _seqs: &[Seq]) {}
}

/// Asks `source` for the message that `stub` stands for. Any other message is refused.
pub(crate) fn fetch(
    source: Option<&dyn ColdSource>,
    stub: RecordView<'_>,
    damage: &Damage,
) -> Result<Message, Cold> {
    let seq = stub.seq();
    let message = source.and_then(|source| source.get(seq)).ok_or(Cold { seq })?;
    if message.is_stub() || !message.view().has_facts_of(stub) {
        damage.warn(format!(
            "the tier has another message than the offloaded message {seq}"
        ));
        return Err(Cold { seq });
    }
    Ok(message)
}

/// Passes on a message that is stored in full, and refuses a stub.
pub(crate) fn local(message: Message) -> Result<Message, LoadError> {
    if message.is_stub() {
        Err(LoadError::Offloaded)
    } else {
        Ok(message)
    }
}

/// What is known about a message without its body.
#[derive(Debug, Clone)]
pub struct Meta(pub(crate) Message);

impl Meta {
    /// Sequence.
    #[must_use]
    pub fn seq(&self) -> Seq {
        self.0.seq()
    }

    /// When it was stored, nanoseconds since the epoch.
    #[must_use]
    pub fn ts_ns(&self) -> i64 {
        self.0.ts_ns()
    }

    /// Subject.
    #[must_use]
    pub fn subject(&self) -> &[u8] {
        self.0.subject()
    }

    /// Size as nats-server counts it.
    #[must_use]
    pub fn accounted(&self, storage: crate::Storage) -> u64 {
        self.0.view().accounted(storage)
    }

    /// The record as it is stored, for a copy to another replica. For an offloaded message that is its stub.
    #[must_use]
    pub fn into_stored(self) -> Message {
        self.0
    }
}

impl From<Message> for Meta {
    fn from(message: Message) -> Self {
        Self(message)
    }
}

/// A [`Meta`] that is borrowed for the duration of a scan's callback.
#[derive(Debug, Clone, Copy)]
pub struct MetaRef<'a>(pub(crate) RecordView<'a>);

impl<'a> MetaRef<'a> {
    /// Sequence.
    #[must_use]
    pub fn seq(self) -> Seq {
        self.0.seq()
    }

    /// When it was stored, nanoseconds since the epoch.
    #[must_use]
    pub fn ts_ns(self) -> i64 {
        self.0.ts_ns()
    }

    /// Subject.
    #[must_use]
    pub fn subject(self) -> &'a [u8] {
        self.0.subject()
    }
}
