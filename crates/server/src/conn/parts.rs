//! A borrowed outbound message, split into the parts that are shared and those that differ per subscriber.

use bytes::Bytes;

/// Terminates a message in the NATS protocol.
pub(crate) const LINE_END: &[u8] = b"\r\n";

/// One message, split so that a fan-out encodes the common parts once.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Parts<'a> {
    /// `MSG subject ` or `HMSG subject `.
    pub(crate) head: &'a [u8],
    /// The subscription id.
    pub(crate) sid: &'a [u8],
    /// ` [reply] sizes\r\n`.
    pub(crate) tail: &'a [u8],
    /// Headers and payload.
    pub(crate) body: &'a [u8],
    /// The terminating line end, if the protocol has one.
    pub(crate) end: &'static [u8],
    /// `body` as a reference-counted buffer, if it can be shared without copying.
    pub(crate) shared: Option<&'a Bytes>,
}

impl Parts<'_> {
    /// Bytes on the wire.
    pub(crate) fn len(&self) -> usize {
        self.head.len() + self.sid.len() + self.tail.len() + self.body.len() + self.end.len()
    }
}
