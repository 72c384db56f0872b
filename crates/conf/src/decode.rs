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
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks::<2>();
        let units = pairs.iter().map(|pair| unit(*pair));
        let half = (!rest.is_empty()).then_some(REPLACEMENT);
        char::decode_utf16(units)
            .map(|c| c.unwrap_or(REPLACEMENT))
            .chain(half)
            .collect()
    };
    match bytes {
        [0xEF, 0xBB, 0xBF, rest @ ..] => String::from_utf8_lossy(rest).into_owned(),
        [0xFF, 0xFE, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xFE, 0xFF, rest @ ..] => utf16(rest, u16::from_be_bytes),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    }
}
