//! Encodes and decodes the fixed-width little-endian fields of small files, and their checksummed envelope. Decoding
//! never panics: a missing field is an error.

use std::io;
use std::path::Path;

/// Writes fields.
#[derive(Debug, Default)]
pub(crate) struct Encoder(pub(crate) Vec<u8>);

impl Encoder {
    pub(crate) fn u8(&mut self, n: u8) {
        self.0.push(n);
    }

    pub(crate) fn u32(&mut self, n: u32) {
        self.0.extend_from_slice(&n.to_le_bytes());
    }

    pub(crate) fn u64(&mut self, n: u64) {
        self.0.extend_from_slice(&n.to_le_bytes());
    }

    pub(crate) fn i64(&mut self, n: i64) {
        self.0.extend_from_slice(&n.to_le_bytes());
    }

    pub(crate) fn len(&mut self, n: usize) {
        self.u32(u32::try_from(n).unwrap_or(u32::MAX));
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.len(bytes.len());
        self.0.extend_from_slice(bytes);
    }
}

/// Reads fields. Every method returns `None` if the input is too short.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Decoder<'a>(pub(crate) &'a [u8]);

impl<'a> Decoder<'a> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*head)
    }

    pub(crate) fn u8(&mut self) -> Option<u8> {
        self.take().map(u8::from_le_bytes)
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_le_bytes)
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }

    pub(crate) fn i64(&mut self) -> Option<i64> {
        self.take().map(i64::from_le_bytes)
    }

    pub(crate) fn count(&mut self) -> Option<usize> {
        self.u32().and_then(|n| usize::try_from(n).ok())
    }

    pub(crate) fn bytes(&mut self) -> Option<&'a [u8]> {
        let len = self.count()?;
        if len > self.0.len() {
            return None;
        }
        let (head, rest) = self.0.split_at(len);
        self.0 = rest;
        Some(head)
    }
}

/// Size of the envelope before a small file's content: magic, length and checksum.
pub(crate) const ENVELOPE_BYTES: usize = 24;

/// Prepends magic, length and checksum to the content of a small file.
pub(crate) fn wrap_envelope(magic: [u8; 8], content: &[u8]) -> Vec<u8> {
    let mut out = begin_envelope(content.len());
    out.0.extend_from_slice(content);
    finish_envelope(magic, out)
}

/// Allocates a file with space for the envelope and `len` bytes of content, so that large content is not copied again.
pub(crate) fn begin_envelope(len: usize) -> Encoder {
    let mut out = Vec::with_capacity(ENVELOPE_BYTES + len);
    out.resize(ENVELOPE_BYTES, 0);
    Encoder(out)
}

/// Fills in the envelope of a file started with [`begin_envelope`].
pub(crate) fn finish_envelope(magic: [u8; 8], out: Encoder) -> Vec<u8> {
    let Encoder(mut file) = out;
    let len = (file.len() - ENVELOPE_BYTES) as u64;
    file[0..8].copy_from_slice(&magic);
    file[8..16].copy_from_slice(&len.to_le_bytes());
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&file[0..16]);
    hasher.update(&file[ENVELOPE_BYTES..]);
    let crc = u64::from(hasher.finalize());
    file[16..24].copy_from_slice(&crc.to_le_bytes());
    file
}

/// Returns the content of `file` if it has this `magic` and is complete and intact.
pub(crate) fn open_envelope(magic: [u8; 8], file: &[u8]) -> Option<&[u8]> {
    // Check the magic first, to avoid checksumming files of another kind.
    file.starts_with(&magic).then(|| verify_envelope(file)).flatten()
}

fn verify_envelope(file: &[u8]) -> Option<&[u8]> {
    let mut fields = Decoder(file.get(8..)?);
    let (len, crc) = (fields.u64()?, fields.u64()?);
    let content = fields.0.get(..usize::try_from(len).ok()?)?;
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(file.get(0..16)?);
    hasher.update(content);
    (u64::from(hasher.finalize()) == crc).then_some(content)
}

/// Returns the magic of an intact file if it is not in `known`, which means that another version wrote the file. It
/// cannot be damage, since the checksum covers the magic.
pub(crate) fn unknown_magic(known: &[[u8; 8]], file: &[u8]) -> Option<[u8; 8]> {
    let magic = *file.first_chunk::<8>()?;
    (!known.contains(&magic) && verify_envelope(file).is_some()).then_some(magic)
}

/// Error for a file in a format that this version does not know.
pub(crate) fn unknown_format(path: &Path, magic: [u8; 8]) -> io::Error {
    let text = format!(
        "{}: its format {} is not known to this version: start the version that wrote it",
        path.display(),
        magic.escape_ascii()
    );
    io::Error::new(io::ErrorKind::Unsupported, text)
}
