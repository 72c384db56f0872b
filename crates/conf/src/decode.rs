//! Decodes the bytes of a configuration file as UTF-8 or UTF-16.

/// Replaces invalid bytes. The parser rejects it in keys and values, and ignores it in comments.
pub(crate) const REPLACEMENT: char = char::REPLACEMENT_CHARACTER;

/// Decodes `bytes` as UTF-8, or as UTF-16 if there is a byte-order mark for it. The mark is removed. Invalid bytes
/// become U+FFFD, which [`parse`](crate::parse()) rejects with a line number, except in comments.
///
/// ```
/// use natterjack_conf::decode;
/// assert_eq!(decode(b"\xef\xbb\xbfport: 1"), "port: 1");
/// assert_eq!(decode(b"\xff\xfea\0"), "a");
/// assert_eq!(decode(b"# caf\xe9"), "# caf\u{fffd}");
/// ```
#[must_use]
pub fn decode(bytes: &[u8]) -> String {
    natterjack_text::decode_lossy(bytes)
}
