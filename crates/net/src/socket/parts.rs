//! A borrowed outbound message, split into the parts that are shared and those that differ per subscriber.

use bytes::Bytes;

/// Terminates a message in the NATS protocol.
pub const LINE_END: &[u8] = b"\r\n";

/// One message, split so that a fan-out encodes the common parts once.
#[derive(Debug, Clone, Copy)]
pub struct Parts<'a> {
    /// `MSG subject ` or `HMSG subject `.
    pub head: &'a [u8],
    /// The subscription id.
    pub sid: &'a [u8],
    /// ` [reply] sizes\r\n`.
    pub tail: &'a [u8],
    /// Headers and payload.
    pub body: &'a [u8],
    /// The terminating line end, if the protocol has one.
    pub end: &'static [u8],
    /// `body` as a reference-counted buffer, if it can be shared without copying.
    pub shared: Option<&'a Bytes>,
}

impl Parts<'_> {
    /// Bytes on the wire.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.head.len() + self.sid.len() + self.tail.len() + self.body.len() + self.end.len()
    }
}
