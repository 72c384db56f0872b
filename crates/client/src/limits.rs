//! The client's limits and default settings.

use std::time::Duration;

/// Default number of messages buffered per subscription.
pub const SUBSCRIPTION_MESSAGES: usize = 64 * 1024;
/// Size of the write buffer in bytes, beyond which publishers wait.
pub const OUTBOUND_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Default size of the reconnect buffer in bytes.
pub const RECONNECT_BUFFER_BYTES: usize = 8 * 1024 * 1024;
/// Minimum free buffer space for each socket read, in bytes.
pub const READ_BYTES: usize = 64 * 1024;
/// How often the connection task yields between reads while a subscription queue is more than half full. Tokio lets a
/// subscriber take 128 messages per turn, and one read can contain about 5000.
pub const YIELDS_WHEN_CROWDED: usize = 64;
/// Default timeout for connecting, including the handshake.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Default request timeout.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Default interval between pings to the server.
pub const PING_INTERVAL: Duration = Duration::from_secs(120);
/// Unanswered pings after which a connection counts as lost.
pub const PINGS_OUT_MAX: usize = 2;
/// Initial delay between reconnect attempts; doubles up to [`RECONNECT_WAIT_MAX`].
pub const RECONNECT_WAIT_MIN: Duration = Duration::from_millis(20);
/// Maximum delay between reconnect attempts.
pub const RECONNECT_WAIT_MAX: Duration = Duration::from_secs(2);
/// Default number of reconnect attempts: unlimited.
pub const RECONNECT_ATTEMPTS: usize = usize::MAX;
/// Maximum time for a closing connection to write its buffered output.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time that dropping the last client handle blocks its thread to write buffered output.
pub const DROP_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum size of the server pool, counting configured and discovered servers.
pub const SERVERS_MAX: usize = 64;
/// Number of events buffered for a slow observer.
pub const EVENTS: usize = 256;
/// Default limit of JetStream publishes with an outstanding ack.
pub const PUBLISHES_IN_FLIGHT: usize = 4096;
/// Default number of retries for a JetStream publish with no responders.
pub const PUBLISH_RETRIES: u32 = 2;
/// Default delay before each publish retry.
pub const PUBLISH_RETRY_WAIT: Duration = Duration::from_millis(250);

const _: () = assert!(READ_BYTES < OUTBOUND_BYTES_MAX && OUTBOUND_BYTES_MAX <= RECONNECT_BUFFER_BYTES);
