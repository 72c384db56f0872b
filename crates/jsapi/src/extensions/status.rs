//! The state of a consumer's settings, as the response to `CONSUMER.EXPLAIN` reports it.

use crate::GoTime;
use crate::json::go_struct;

go_struct! {
    /// The fields that `CONSUMER.EXPLAIN` adds for the settings in force. Decode it from the whole response.
    #[non_exhaustive]
    pub struct ConsumerStatus: "ConsumerStatus" {
        /// Order per key.
        ordering: Option<OrderingStatus> => "ordering", omit;
        /// Dead letters.
        dead_letters: Option<DeadLetterStatus> => "dead_letters", omit;
        /// Delayed retries.
        delayed: Option<DelayedStatus> => "delayed", omit;
        /// The workers, if a setting depends on what they hold.
        workers: Option<WorkerStatus> => "workers", omit;
        /// Messages that expired unprocessed and without a dead letter, since this server began to serve the consumer.
        expired: u64 => "expired", omit;
    }
}

go_struct! {
    /// The keys of an ordered consumer.
    #[non_exhaustive]
    pub struct OrderingStatus: "OrderingStatus" {
        /// The setting in force.
        order_by: String => "order_by", keep;
        /// Keys with an unacknowledged message, or with an ack that is not committed yet.
        keys_locked: u64 => "keys_locked", keep;
        /// Messages that were skipped because their key was locked. They are part of `num_pending`.
        waiting: u64 => "waiting", keep;
        /// Sequence of the oldest of them.
        first_waiting_seq: u64 => "first_waiting_seq", omit;
        /// Its key: a subject, a subject with `*` for the tokens that do not count, or a header value.
        first_waiting_key: String => "first_waiting_key", omit;
        /// The most messages that are skipped for header keys; absent for other keys.
        look_ahead: u64 => "look_ahead", omit;
        /// Whether the consumer has stopped at that limit.
        look_ahead_reached: bool => "look_ahead_reached", keep;
        /// Dead letters that block their keys.
        blocked: u64 => "blocked", omit;
        /// The oldest 100 of them.
        blocked_keys: Vec<BlockedKey> => "blocked_keys", omit;
    }
}

go_struct! {
    /// A dead letter that blocks its key.
    #[non_exhaustive]
    pub struct BlockedKey: "BlockedKey" {
        /// The original's stream sequence.
        seq: u64 => "seq", keep;
        /// The key.
        key: String => "key", keep;
    }
}

go_struct! {
    /// The workers of a consumer. A worker is the inbox of pull requests, or the deliver subject.
    #[non_exhaustive]
    pub struct WorkerStatus: "WorkerStatus" {
        /// Workers with unanswered deliveries.
        busy: u64 => "busy", keep;
        /// Unanswered deliveries whose message is settled, removed or delivered again. They keep their keys locked.
        superseded: u64 => "superseded", keep;
        /// Messages that wait for a worker without other deliveries.
        isolated: u64 => "isolated", keep;
    }
}

go_struct! {
    /// The dead letters of a consumer. The counters start when a server begins to serve it.
    #[non_exhaustive]
    pub struct DeadLetterStatus: "DeadLetterStatus" {
        /// The subject in force.
        subject: String => "subject", keep;
        /// Messages whose copy the target has not acknowledged yet. They are part of `num_ack_pending`.
        waiting: u64 => "waiting", keep;
        /// Copies that the target has acknowledged.
        stored: u64 => "stored", keep;
        /// Attempts that failed.
        failed_attempts: u64 => "failed_attempts", keep;
        /// The error of the last failed attempt, while a message waits for another one.
        last_error: String => "last_error", omit;
        /// When the next attempt is due.
        next_attempt: Option<GoTime> => "next_attempt", omit;
        /// JetStream domain of the stream that stored the latest copy.
        domain: String => "domain", omit;
        /// Redriven messages that are not processed yet.
        redriven: u64 => "redriven", omit;
    }
}

go_struct! {
    /// The delayed retries of a consumer.
    #[non_exhaustive]
    pub struct DelayedStatus: "DelayedStatus" {
        /// The setting in force.
        max_delayed: u64 => "max_delayed", keep;
        /// Messages that wait for a NAK's delay or a backoff. They are part of `num_ack_pending`.
        waiting: u64 => "waiting", keep;
    }
}
