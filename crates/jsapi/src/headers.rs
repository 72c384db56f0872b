//! Names of the headers that JetStream reads and writes. Lookups are case-sensitive.

/// Message id for deduplication.
pub const MSG_ID: &str = "Nats-Msg-Id";
/// Name the stream must have.
pub const EXPECTED_STREAM: &str = "Nats-Expected-Stream";
/// Last sequence the stream must have.
pub const EXPECTED_LAST_SEQ: &str = "Nats-Expected-Last-Sequence";
/// Last sequence the subject must have.
pub const EXPECTED_LAST_SUBJECT_SEQ: &str = "Nats-Expected-Last-Subject-Sequence";
/// The subject to use for [`EXPECTED_LAST_SUBJECT_SEQ`] instead of the message's own.
pub const EXPECTED_LAST_SUBJECT_SEQ_SUBJECT: &str = "Nats-Expected-Last-Subject-Sequence-Subject";
/// Message id the last message must have.
pub const EXPECTED_LAST_MSG_ID: &str = "Nats-Expected-Last-Msg-Id";
/// Prefix of all expectation headers.
pub const EXPECTED_PREFIX: &str = "Nats-Expected-";
/// Rollup: removes earlier messages of the subject (`sub`) or all (`all`).
pub const ROLLUP: &str = "Nats-Rollup";
/// Time to live.
pub const TTL: &str = "Nats-TTL";
/// Counter increment.
pub const INCREMENT: &str = "Nats-Incr";
/// A counter's totals per source.
pub const COUNTER_SOURCES: &str = "Nats-Counter-Sources";
/// Id of an atomic batch.
pub const BATCH_ID: &str = "Nats-Batch-Id";
/// Position in an atomic batch.
pub const BATCH_SEQ: &str = "Nats-Batch-Sequence";
/// Commits an atomic batch.
pub const BATCH_COMMIT: &str = "Nats-Batch-Commit";
/// Prefix of all batch headers.
pub const BATCH_PREFIX: &str = "Nats-Batch-";
/// The schedule: when to publish.
pub const SCHEDULE: &str = "Nats-Schedule";
/// The subject that a schedule publishes to.
pub const SCHEDULE_TARGET: &str = "Nats-Schedule-Target";
/// The subject of the message that a schedule publishes.
pub const SCHEDULE_SOURCE: &str = "Nats-Schedule-Source";
/// Time to live of a scheduled message.
pub const SCHEDULE_TTL: &str = "Nats-Schedule-TTL";
/// Rollup of a scheduled message.
pub const SCHEDULE_ROLLUP: &str = "Nats-Schedule-Rollup";
/// Time zone of a cron schedule.
pub const SCHEDULE_TIME_ZONE: &str = "Nats-Schedule-Time-Zone";
/// Schedule that published the message.
pub const SCHEDULER: &str = "Nats-Scheduler";
/// Time of the schedule's next message, or `purge`.
pub const SCHEDULE_NEXT: &str = "Nats-Schedule-Next";
/// Where a sourced message comes from.
pub const STREAM_SOURCE: &str = "Nats-Stream-Source";
/// API level a request needs.
pub const REQUIRED_API_LEVEL: &str = "Nats-Required-Api-Level";
/// Why a delete marker was written.
pub const MARKER_REASON: &str = "Nats-Marker-Reason";
/// Operation of a key-value store.
pub const KV_OPERATION: &str = "KV-Operation";
/// On messages read back: the stream.
pub const STREAM: &str = "Nats-Stream";
/// On messages read back: the subject.
pub const SUBJECT: &str = "Nats-Subject";
/// On messages read back: the sequence.
pub const SEQUENCE: &str = "Nats-Sequence";
/// On messages read back: when it was stored.
pub const TIME_STAMP: &str = "Nats-Time-Stamp";
/// On messages read back: the previous sequence.
pub const LAST_SEQUENCE: &str = "Nats-Last-Sequence";
/// On batches read back: the number of messages remaining.
pub const NUM_PENDING: &str = "Nats-Num-Pending";
/// On batches read back: the stream sequence that the batch was read at.
pub const UP_TO_SEQUENCE: &str = "Nats-UpTo-Sequence";
/// Size of a payload that was left out.
pub const MSG_SIZE: &str = "Nats-Msg-Size";
/// On status messages: the messages left in the pull request.
pub const PENDING_MESSAGES: &str = "Nats-Pending-Messages";
/// On status messages: the bytes left in the pull request.
pub const PENDING_BYTES: &str = "Nats-Pending-Bytes";
/// On requests from mirrors and sources, and on their responses: the identity of the origin stream. It changes when a
/// stream is deleted and recreated under the same name.
pub const STREAM_IDENTITY: &str = "Nats-Stream-Identity";
/// On heartbeats: last consumer sequence.
pub const LAST_CONSUMER: &str = "Nats-Last-Consumer";
/// On heartbeats: last stream sequence.
pub const LAST_STREAM: &str = "Nats-Last-Stream";
/// On heartbeats: the unanswered flow control request that stalls the consumer.
pub const CONSUMER_STALLED: &str = "Nats-Consumer-Stalled";
/// On deliveries to a pinned client.
pub const PIN_ID: &str = "Nats-Pin-Id";
/// The requester, added to requests that cross accounts.
pub const REQUEST_INFO: &str = "Nats-Request-Info";
