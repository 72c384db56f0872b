//! Reads the request headers that mirrors and sources send.

use natterjack_jetstream::source::COPIED;
use natterjack_jsapi::headers;
use natterjack_proto::Headers;

/// The identity of the stream that the requester expects.
pub(super) fn stream_identity(block: &[u8]) -> Option<String> {
    let value = Headers::new(block).get(headers::STREAM_IDENTITY);
    value.map(|text| String::from_utf8_lossy(text).into_owned())
}

/// The last sequence that the requesting mirror or source has stored.
pub(super) fn copied_seq(block: &[u8]) -> Option<u64> {
    let text = Headers::new(block).get(COPIED)?;
    std::str::from_utf8(text).ok()?.parse().ok()
}
