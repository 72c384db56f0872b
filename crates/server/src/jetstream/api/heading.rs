//! Reads the headers of a request.

use natterjack_jetstream::source::COPIED;
use natterjack_jsapi::headers;
use natterjack_proto::Headers;

/// Identity of the stream that the client means, from a header.
pub(super) fn identity(block: &[u8]) -> Option<String> {
    let said = Headers::new(block).get(headers::STREAM_IDENTITY);
    said.map(|text| String::from_utf8_lossy(text).into_owned())
}

/// Last sequence whose copy a mirror or source has stored, from a header.
pub(super) fn copied(block: &[u8]) -> Option<u64> {
    let text = Headers::new(block).get(COPIED)?;
    std::str::from_utf8(text).ok()?.parse().ok()
}
