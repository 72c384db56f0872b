//! Compresses responses according to `Accept-Encoding`, like nats-server's `getAcceptEncoding`.

use std::io::Write as _;

use flate2::Compression;
use flate2::write::GzEncoder;
use natterjack_net::socket::io::s2::checksum;
use natterjack_proto::headers::{self, Headers};

/// Header with accepted encodings.
const ACCEPT: &str = "Accept-Encoding";
/// Header with the encoding of the response.
const CONTENT: &str = "Content-Encoding";
/// Start of a framed Snappy stream.
const SNAPPY_STREAM_IDENTIFIER: &[u8] = b"\xff\x06\x00\x00sNaPpY";
/// Maximum uncompressed bytes per frame.
const SNAPPY_FRAME_MAX: usize = 65_536;

/// Encoding of a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    /// Framed Snappy.
    Snappy,
    Gzip,
    /// No compression, because no known encoding is accepted.
    Identity,
}

impl Encoding {
    /// Parses the accepted encoding in `block`, if it has one.
    pub fn accepted(block: &[u8]) -> Option<Self> {
        let value = Headers::new(block).get(ACCEPT)?.to_ascii_lowercase();
        let has = |name: &[u8]| memchr::memmem::find(&value, name).is_some();
        match () {
            () if value.is_empty() => None,
            () if has(b"snappy") || has(b"s2") => Some(Self::Snappy),
            () if has(b"gzip") => Some(Self::Gzip),
            () => Some(Self::Identity),
        }
    }

    const fn name(self) -> &'static [u8] {
        match self {
            Self::Snappy => b"snappy",
            Self::Gzip => b"gzip",
            Self::Identity => b"identity",
        }
    }

    /// Encodes a message with this body: headers that name the encoding, then the compressed body. Also returns the
    /// length of the headers.
    pub(crate) fn message(self, body: &[u8]) -> (usize, Vec<u8>) {
        let mut out = Vec::with_capacity(body.len() / 2);
        headers::start(&mut out);
        headers::push(&mut out, CONTENT, self.name());
        headers::finish(&mut out);
        let block = out.len();
        match self {
            Self::Identity => out.extend_from_slice(body),
            Self::Snappy => write_snappy_frames(&mut out, body),
            Self::Gzip => {
                let mut encoder = GzEncoder::new(out, Compression::default());
                // Writing to memory cannot fail.
                let _infallible = encoder.write_all(body);
                out = encoder.finish().unwrap_or_default();
            }
        }
        (block, out)
    }
}

/// Appends `body` as a framed Snappy stream.
fn write_snappy_frames(out: &mut Vec<u8>, body: &[u8]) {
    out.extend_from_slice(SNAPPY_STREAM_IDENTIFIER);
    for part in body.chunks(SNAPPY_FRAME_MAX) {
        let compressed = minlz::s2::encode_snappy(part);
        let (kind, content) = if compressed.len() < part.len() {
            (0_u8, &compressed[..])
        } else {
            (1, part)
        };
        let length = u32::try_from(content.len() + 4).unwrap_or(u32::MAX);
        out.push(kind);
        out.extend_from_slice(&length.to_le_bytes()[..3]);
        out.extend_from_slice(&checksum(part).to_le_bytes());
        out.extend_from_slice(content);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    fn accepted(value: &str) -> Option<Encoding> {
        Encoding::accepted(format!("NATS/1.0\r\nAccept-Encoding: {value}\r\n\r\n").as_bytes())
    }

    #[test]
    fn accepted_encodings_are_parsed() {
        assert_eq!(Encoding::accepted(b""), None);
        assert_eq!(Encoding::accepted(b"NATS/1.0\r\n\r\n"), None);
        assert_eq!(accepted("GZIP"), Some(Encoding::Gzip));
        assert_eq!(accepted("gzip, snappy"), Some(Encoding::Snappy));
        assert_eq!(accepted("xs2y"), Some(Encoding::Snappy));
        assert_eq!(accepted("br"), Some(Encoding::Identity));
    }

    #[test]
    fn gzip_is_read_back() {
        let body = "a body, a body, a body".repeat(9_000);
        let (block, message) = Encoding::Gzip.message(body.as_bytes());
        assert_eq!(&message[..block], b"NATS/1.0\r\nContent-Encoding: gzip\r\n\r\n");
        let mut decoded = String::new();
        flate2::read::GzDecoder::new(&message[block..])
            .read_to_string(&mut decoded)
            .unwrap();
        assert!(decoded == body && message.len() < body.len());
    }

    #[test]
    fn snappy_frames_are_read_back() {
        let mut body: Vec<u8> = b"a body, a body".repeat(9_000);
        body.extend((0..200_u8).map(|n| n.wrapping_mul(97)));
        for body in [&body[..], b"{}", b"x"] {
            let (block, message) = Encoding::Snappy.message(body);
            let mut decoded = Vec::new();
            minlz::Reader::new(&message[block..])
                .read_to_end(&mut decoded)
                .unwrap();
            assert!(decoded == body);
        }
    }

    #[test]
    fn identity_is_the_body_itself() {
        let (block, message) = Encoding::Identity.message(b"{}");
        assert_eq!(&message[block..], b"{}");
    }
}
