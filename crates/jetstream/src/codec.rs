//! The fields of log entries and checkpoints: numbers of 8 bytes, little endian, and byte strings after their length.
//!
//! Each `take` function reads from the front of `bytes` and advances it. It returns `None` if the field is incomplete.

/// Appends a number.
pub fn put(out: &mut Vec<u8>, n: u64) {
    out.extend_from_slice(&n.to_le_bytes());
}

/// Appends a byte string.
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Reads a number.
pub fn take(bytes: &mut &[u8]) -> Option<u64> {
    let (head, rest) = bytes.split_first_chunk::<8>()?;
    *bytes = rest;
    Some(u64::from_le_bytes(*head))
}

/// Reads a byte string.
pub fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(take(bytes)?).ok()?;
    let (head, rest) = bytes.split_at_checked(len)?;
    *bytes = rest;
    Some(head)
}

/// Reads a byte string that must be UTF-8.
pub fn take_text(bytes: &mut &[u8]) -> Option<String> {
    String::from_utf8(take_bytes(bytes)?.to_vec()).ok()
}

pub(crate) fn put_ranges(out: &mut Vec<u8>, ranges: &[(u64, u64)]) {
    put(out, ranges.len() as u64);
    for (first, last) in ranges {
        put(out, *first);
        put(out, *last);
    }
}

pub(crate) fn take_ranges(bytes: &mut &[u8]) -> Option<Vec<(u64, u64)>> {
    let count = usize::try_from(take(bytes)?).ok()?;
    // Each range needs 16 bytes, so larger counts are invalid.
    if count > bytes.len() / 16 {
        return None;
    }
    (0..count).map(|_| Some((take(bytes)?, take(bytes)?))).collect()
}
