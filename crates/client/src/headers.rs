//! Headers for outgoing messages, stored in wire format. Line breaks in names and values are rejected.

use natterjack_proto::headers;

/// An invalid header.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HeaderError {
    /// The name is empty, or contains a colon, whitespace, or a control or non-ASCII character.
    #[error("invalid header name {0:?}")]
    Name(String),
    /// The value of the named header contains a line break.
    #[error("the value of header {0:?} contains a line break")]
    Value(String),
}

/// The headers of an outgoing message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HeaderBlock {
    /// Version line and fields, without the final empty line. Empty if there are no fields.
    lines: Vec<u8>,
}

impl HeaderBlock {
    /// Creates an empty header block.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a field.
    ///
    /// # Errors
    /// [`HeaderError`] if the name or the value is invalid.
    pub fn push(&mut self, name: &str, value: &str) -> Result<(), HeaderError> {
        if name.is_empty() || name.bytes().any(|b| !b.is_ascii_graphic() || b == b':') {
            return Err(HeaderError::Name(name.to_owned()));
        }
        if value.bytes().any(|b| matches!(b, b'\r' | b'\n')) {
            return Err(HeaderError::Value(name.to_owned()));
        }
        if self.lines.is_empty() {
            headers::start(&mut self.lines);
        }
        headers::push(&mut self.lines, name, value.as_bytes());
        Ok(())
    }

    /// Adds a field of a received message, to pass it on. It need not be UTF-8. Line breaks become spaces.
    pub fn push_received(&mut self, name: &[u8], value: &[u8]) {
        if self.lines.is_empty() {
            headers::start(&mut self.lines);
        }
        let field = name.iter().chain(b": ").chain(value);
        self.lines
            .extend(field.map(|b| if matches!(b, b'\r' | b'\n') { b' ' } else { *b }));
        self.lines.extend_from_slice(b"\r\n");
    }

    /// Adds a field that is known to be valid.
    pub(crate) fn push_valid(&mut self, name: &str, value: &str) {
        let pushed = self.push(name, value);
        debug_assert!(pushed.is_ok(), "{pushed:?}");
    }

    /// Adds a field and returns the block, for chaining.
    ///
    /// # Errors
    /// As [`HeaderBlock::push`].
    pub fn with(mut self, name: &str, value: &str) -> Result<Self, HeaderError> {
        self.push(name, value)?;
        Ok(self)
    }

    /// Whether there are no fields.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    /// Returns the block in wire format; empty if there are no fields.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = self.lines.clone();
        if !out.is_empty() {
            headers::finish(&mut out);
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_are_in_wire_format() {
        assert!(HeaderBlock::new().to_bytes().is_empty());
        let block = HeaderBlock::new()
            .with("A", "1")
            .unwrap()
            .with("B", "two")
            .unwrap();
        assert_eq!(block.to_bytes(), b"NATS/1.0\r\nA: 1\r\nB: two\r\n\r\n");
    }

    #[test]
    fn invalid_names_and_values_are_rejected() {
        let mut block = HeaderBlock::new();
        for name in ["", "a b", "a:b", "a\r\nb", "é"] {
            assert_eq!(block.push(name, "x"), Err(HeaderError::Name(name.into())));
        }
        assert_eq!(block.push("A", "1\r\nB: 2"), Err(HeaderError::Value("A".into())));
        assert!(block.is_empty());
    }
}
