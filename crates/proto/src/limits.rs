//! Limits of the client protocol.

/// The default `max_control_line`: the maximum length of a control line's arguments, in bytes.
pub const CONTROL_LINE_BYTES_MAX: usize = 4096;
/// The default `max_payload`: the maximum size of a message's headers and payload, in bytes.
pub const PAYLOAD_BYTES_MAX: usize = 1024 * 1024;
/// Largest `max_payload` that is configured without a warning, bytes.
pub const PAYLOAD_BYTES_WARN: usize = 8 * 1024 * 1024;
/// Maximum length of the ignored text after `PING`, `PONG` or `+OK`, in bytes.
pub const BARE_LINE_BYTES_MAX: usize = 64 * 1024;
/// Maximum digits of a size in `PUB`, `HPUB` and `MSG`, as in nats-server.
pub const SIZE_DIGITS_MAX: usize = 9;
const SIZE_MAX: u64 = 999_999_999;
/// Maximum arguments of a client operation (`HPUB subject reply header-size total-size`).
pub const ARGS_MAX: usize = 4;

// A size that passes the digit limit always fits, also on a 32-bit machine.
const _: () = assert!(SIZE_MAX < u32::MAX as u64 && SIZE_MAX.ilog10() as usize + 1 == SIZE_DIGITS_MAX);
const _: () = assert!(CONTROL_LINE_BYTES_MAX < PAYLOAD_BYTES_MAX);
const _: () = assert!(PAYLOAD_BYTES_MAX <= PAYLOAD_BYTES_WARN);
