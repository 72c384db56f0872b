//! Names a worker by the inbox of its pull requests, and tells consumers that a worker's connection has closed.
//!
//! The end of an inbox's interest does not show that: clients unsubscribe from the inbox of a fetch before they handle its
//! messages. Only the client's own server sees the close. It then publishes a notice to each subject that the client has
//! pulled from. The notice has no reply subject, so nats-server ignores it.

/// The header block of a notice. Its payload is the [`id`] of each worker, in 8 bytes.
pub const LEFT: &[u8] = b"NATS/1.0\r\nNatterjack-Workers-Left: true\r\n\r\n";
/// The header block of a notice that the workers' waiting pulls must end, since the grants that allowed them no longer hold.
/// It has the same payload.
pub const REVOKED: &[u8] = b"NATS/1.0\r\nNatterjack-Pulls-Revoked: true\r\n\r\n";

/// Length of the part that a gateway puts before a reply subject, `_GR_.<cluster>.<server>.`.
const GATEWAY_PREFIX_BYTES: usize = 19;
/// Length from which a token counts as random.
const RANDOM_TOKEN_BYTES: usize = 16;

/// Whether `subject` is that of a pull request, in any domain.
#[inline]
#[must_use]
pub fn is_pull(subject: &[u8]) -> bool {
    super::publish_limits::call(subject).is_some_and(|call| call.starts_with(b"CONSUMER.MSG.NEXT."))
}

/// The id of the worker that receives on `inbox`. It is never 0, and the same on all servers.
#[must_use]
pub fn id(mut inbox: &[u8]) -> u64 {
    while inbox.starts_with(b"_GR_.")
        && let Some(rest) = inbox.get(GATEWAY_PREFIX_BYTES..)
    {
        inbox = rest;
    }
    // Some clients number their requests below one random inbox.
    let mut tokens = inbox.rsplit(|byte| *byte == b'.');
    if let (Some(last), Some(before)) = (tokens.next(), tokens.next())
        && last.iter().all(u8::is_ascii_digit)
        && before.len() >= RANDOM_TOKEN_BYTES
    {
        inbox = &inbox[..inbox.len() - last.len()];
    }
    // FNV-1a.
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    inbox.iter().fold(0xcbf2_9ce4_8422_2325, step).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_keeps_its_id_across_gateways_and_numbered_requests() {
        let first = id(b"_INBOX.0123456789abcdefghijkl.1");
        assert_eq!(id(b"_GR_.abcdef.ghijkl._INBOX.0123456789abcdefghijkl.27"), first);
        assert_ne!(id(b"_INBOX.0123456789abcdefghijkm.1"), first);
        assert_ne!(id(b"worker.1"), id(b"worker.2"));
    }
}
