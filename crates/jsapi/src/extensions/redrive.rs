//! The API calls that deliver a dead letter again to one consumer, and that unblock a key without it.

use crate::GoTime;
use crate::json::{Base64, go_struct};

/// API call that takes a [`Redrive`], before `.<stream>.<consumer>`. It is not among the consumer calls, since it gives
/// workers a message of the requester's choice, and accounts export `CONSUMER.>` to those that only mirror their streams.
pub const REDRIVE: &str = "STREAM.REDRIVE";
/// API call that takes an [`Unblock`], before `.<stream>.<consumer>`.
pub const UNBLOCK: &str = "CONSUMER.UNBLOCK";
/// Header of the deliveries of a redriven message.
pub const REDRIVEN_HEADER: &str = "Natterjack-Redriven";

/// The consumer has taken the message.
pub const QUEUED: &str = "queued";
/// The consumer has taken the message before, and has not finished it.
pub const WAITING: &str = "waiting";
/// The message was processed, or has a newer dead letter. This one can be deleted.
pub const DONE: &str = "done";
/// The consumer does not know the dead letter.
pub const UNKNOWN: &str = "unknown";
/// The consumer has not finished the original, and so needs no copy.
pub const ORIGINAL: &str = "original";
/// The consumer has to finish other redriven messages first.
pub const FULL: &str = "full";
/// The consumer waits for the next part of the payload.
pub const PARTIAL: &str = "partial";

go_struct! {
    /// Where a dead letter is stored.
    #[non_exhaustive]
    pub struct Location: "Location" {
        /// JetStream domain of its stream, if that is not the consumer's.
        domain: String => "domain", omit;
        /// Its stream. If this is set, the server deletes the dead letter once the message is finished.
        stream: String => "stream", omit;
        /// Its sequence.
        seq: u64 => "seq", keep;
        /// When it was stored.
        time: GoTime => "time", keep;
    }
}

go_struct! {
    /// Gives a consumer the original of a dead letter. Without a `subject`, asks for the state only.
    #[non_exhaustive]
    pub struct Redrive: "Redrive" {
        /// Identifies the dead letter, so that the request can be repeated.
        letter: Location => "letter", keep;
        /// The original's stream sequence.
        seq: u64 => "seq", omit;
        /// When the original was stored.
        time: GoTime => "time", keep;
        /// The original's subject.
        subject: String => "subject", omit;
        /// The original's header block, followed by its payload; or a part of these.
        body: Base64 => "body", omit;
        /// Length of the header block.
        headers_len: u64 => "headers_len", omit;
        /// Total length of the earlier parts.
        offset: u64 => "offset", omit;
        /// Whether another part follows, because the whole would exceed `max_payload`.
        more: bool => "more", omit;
    }
}

go_struct! {
    /// The response to a [`Redrive`].
    #[non_exhaustive]
    pub struct Redriven: "Redriven" {
        /// [`QUEUED`], [`WAITING`], [`DONE`], [`UNKNOWN`], [`ORIGINAL`], [`FULL`] or [`PARTIAL`].
        state: String => "state", keep;
    }
}

go_struct! {
    /// Lets keys go on without the dead letters that block them.
    #[non_exhaustive]
    pub struct Unblock: "Unblock" {
        /// The original's stream sequence.
        seq: u64 => "seq", omit;
        /// Unblocks all keys instead.
        all: bool => "all", omit;
    }
}

go_struct! {
    /// The response to an [`Unblock`].
    #[non_exhaustive]
    pub struct Unblocked: "Unblocked" {
        /// Dead letters that no longer block their keys.
        count: u64 => "count", keep;
    }
}
