//! Limits of streams and consumers: sizes, counts and times, and their relations. No logic.

/// Longest description of a stream or consumer, bytes.
pub const DESCRIPTION_BYTES_MAX: usize = 4 * 1024;
/// Longest metadata, keys and values together, bytes.
pub const METADATA_BYTES_MAX: usize = 128 * 1024;
/// Most replicas of a stream.
pub const REPLICAS_MAX: i64 = 5;
/// Longest header block of a stored message, bytes.
pub const HEADER_BYTES_MAX: usize = 65_535;
/// Longest subject of a stored message, bytes: what a record can hold.
pub const SUBJECT_BYTES_MAX: usize = 65_535;

/// Most messages of a log entry.
pub const ENTRY_MESSAGES_MAX: u32 = 4096;
/// Size at which a log entry is closed, bytes, so that the disk can start while further messages are decided. A larger
/// message has its own entry.
pub const ENTRY_BYTES: usize = 128 * 1024;
/// Number of messages from which scans run outside the threads that serve connections.
pub const LONG_MESSAGES_MIN: u64 = 20_000;
/// Most entries in flight.
pub const IN_FLIGHT_ENTRIES_MAX: usize = 64;
/// Size of entries that wait for the disk or a quorum, above which publishers wait too, bytes.
pub const UNAPPLIED_BYTES_MAX: usize = 6 * 1024 * 1024;
/// Size of consumers' changes that wait for the entry before them, above which acks and deliveries wait too, bytes.
pub const UNLOGGED_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Default window in which message ids are remembered, nanoseconds.
pub const DUPLICATE_WINDOW_NS: i64 = 120_000_000_000;
/// Shortest duplicate window and shortest maximum age, nanoseconds.
pub const WINDOW_NS_MIN: i64 = 100_000_000;
/// Shortest TTL of a delete marker or message, nanoseconds.
pub const TTL_NS_MIN: i64 = 1_000_000_000;
/// Longest id of a batch, bytes.
pub const BATCH_ID_BYTES_MAX: usize = 64;
/// Most messages of an atomic batch.
pub const BATCH_MESSAGES_MAX: u64 = 1_000;
/// Most open atomic batches of a stream.
pub const BATCHES_MAX: usize = 50;
/// Most open atomic batches of the server.
pub const BATCHES_TOTAL_MAX: usize = 1_000;
/// Most bytes of all open batches of a stream.
pub const BATCH_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Most open fast batches of a stream.
pub const FAST_BATCHES_MAX: usize = 1_000;
/// Most open fast batches of the server.
pub const FAST_BATCHES_TOTAL_MAX: usize = 50_000;
/// Default number of messages between acks of a fast batch.
pub const FAST_FLOW: u64 = 10;
/// Most messages between acks of a fast batch.
pub const FAST_FLOW_MAX: u64 = 500;
/// Time without a message after which a batch is abandoned, nanoseconds.
pub const BATCH_TIMEOUT_NS: u64 = 10_000_000_000;
/// Most subjects per page of STREAM.INFO.
pub const INFO_SUBJECTS_MAX: u64 = 100_000;
/// Most subjects in the answer of a direct get for last messages.
pub const MULTI_LAST_MAX: usize = 1_024;
/// Burst that a consumer with a rate limit may send before the limit holds, bytes: the largest payload by default.
pub(crate) const RATE_BURST_BYTES: u64 = 1024 * 1024;

// Messages go first, and must leave room in flight for commands.
const _: () = assert!(UNAPPLIED_BYTES_MAX < IN_FLIGHT_ENTRIES_MAX * ENTRY_BYTES);
// Clients may ask for the default window.
const _: () = assert!(DUPLICATE_WINDOW_NS > WINDOW_NS_MIN);
// The server allows as much as one stream may take.
const _: () = assert!(BATCHES_MAX <= BATCHES_TOTAL_MAX && FAST_BATCHES_MAX <= FAST_BATCHES_TOTAL_MAX);
/// Most damaged messages listed in a stream's state.
pub(crate) const LOST_MAX: usize = 1_000;
