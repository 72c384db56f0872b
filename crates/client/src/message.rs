//! Received messages. A message shares the read buffer instead of copying from it.

use std::borrow::Cow;

use bytes::Bytes;
use natterjack_proto::{Delivered, Headers};

/// A received message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    subject: Bytes,
    reply: Option<Bytes>,
    headers: Bytes,
    payload: Bytes,
}

impl Message {
    /// Creates a message from slices of `chunk`, the buffer that `delivered` was parsed from.
    pub(crate) fn new(chunk: &Bytes, delivered: &Delivered<'_>) -> Self {
        let body = chunk.slice_ref(delivered.body);
        let split = delivered.headers_len.unwrap_or(0);
        Self {
            subject: chunk.slice_ref(delivered.subject),
            reply: delivered.reply.map(|reply| chunk.slice_ref(reply)),
            headers: body.slice(..split),
            payload: body.slice(split..),
        }
    }

    /// The subject the message was published on.
    #[must_use]
    pub fn subject(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.subject)
    }

    /// The reply subject, if any.
    #[must_use]
    pub fn reply(&self) -> Option<Cow<'_, str>> {
        self.reply.as_deref().map(String::from_utf8_lossy)
    }

    pub(crate) fn subject_bytes(&self) -> &[u8] {
        &self.subject
    }

    pub(crate) fn reply_bytes(&self) -> Option<&[u8]> {
        self.reply.as_deref()
    }

    /// The headers; empty if there are none.
    #[must_use]
    pub fn headers(&self) -> Headers<'_> {
        Headers::new(&self.headers)
    }

    /// The first value of header `name`, if it is valid UTF-8.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        std::str::from_utf8(self.headers().get(name)?).ok()
    }

    /// The payload.
    #[must_use]
    pub const fn payload(&self) -> &Bytes {
        &self.payload
    }

    /// The size in bytes that counts against pull limits: subject, reply subject, headers and payload.
    #[must_use]
    pub fn size(&self) -> usize {
        self.subject.len()
            + self.reply.as_ref().map_or(0, Bytes::len)
            + self.headers.len()
            + self.payload.len()
    }

    /// The status code and description of a status message from the server.
    #[must_use]
    pub fn status(&self) -> Option<(u16, Cow<'_, str>)> {
        let (code, text) = self.headers().status()?;
        let code = std::str::from_utf8(code).ok()?.parse().ok()?;
        Some((code, String::from_utf8_lossy(text)))
    }

    /// Whether this is the server's "no responders" status (503).
    pub(crate) fn is_no_responders(&self) -> bool {
        self.payload.is_empty() && matches!(self.status(), Some((503, _)))
    }
}

#[cfg(test)]
impl Message {
    /// Parses a `MSG` or `HMSG` operation, for tests.
    pub(crate) fn parsed(text: &[u8]) -> Self {
        use natterjack_proto::{ServerOp, ServerParser, Step};
        let chunk = Bytes::copy_from_slice(text);
        match ServerParser::default().parse(&chunk) {
            Step::Op {
                op: ServerOp::Msg(m), ..
            } => Self::new(&chunk, &m),
            other => panic!("no message: {other:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_and_status() {
        let message = Message::parsed(b"HMSG a.b 1 r 18 20\r\nNATS/1.0\r\nK: v\r\n\r\nhi\r\n");
        assert_eq!(
            (message.subject(), message.reply()),
            ("a.b".into(), Some("r".into()))
        );
        assert_eq!(
            (message.header("K"), &message.payload()[..]),
            (Some("v"), &b"hi"[..])
        );
        assert_eq!(message.size(), 3 + 1 + 18 + 2);
        assert!(message.status().is_none() && !message.is_no_responders());
        let message = Message::parsed(b"HMSG a 1 16 16\r\nNATS/1.0 503\r\n\r\n\r\n");
        assert_eq!(message.status(), Some((503, "".into())));
        assert!(message.is_no_responders());
    }
}
