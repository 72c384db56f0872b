//! Reads single frames back from a journal file, using the file's checksum seed and key.

use std::sync::Arc;

use bytes::Bytes;

use super::frame::{BODY_AT, Frame, Kind, Parsed, Seed};
use super::recover::scan::Integrity;
use crate::crypto::Sealer;
use crate::disk::{DiskFile, read_exact};

/// Checksum seed and key of a file.
#[derive(Debug)]
pub(super) struct Codec {
    pub(super) seed: Seed,
    pub(super) sealer: Option<Sealer>,
}

/// An open journal file from which frames are read back.
#[derive(Debug)]
pub(crate) struct FrameReader {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) codec: Codec,
}

impl FrameReader {
    /// Reads and decrypts the body of frame `lsn`, which has `len` bytes at offset `at`. Returns `None` unless it is
    /// intact.
    pub(crate) fn body(&self, lsn: u64, at: u64, len: usize) -> Option<Bytes> {
        self.frame(lsn, at, len).map(|(_, body)| body)
    }

    /// Like [`Self::body`], but also returns the header.
    pub(crate) fn frame(&self, lsn: u64, at: u64, len: usize) -> Option<(Frame, Bytes)> {
        let bytes = read_exact(self.file.as_ref(), at, len as u64)?;
        let frame = match Frame::read(&self.codec.seed, &bytes) {
            Parsed::Intact(frame, found) if frame.lsn == lsn && found == len => frame,
            Parsed::Intact(..) | Parsed::Damaged(..) | Parsed::Absent => return None,
        };
        match decrypt_body(&self.codec, frame, &bytes, Integrity::Intact) {
            (Some(body), Integrity::Intact) => Some((frame, body)),
            (None, Integrity::Intact) => Some((frame, Bytes::from(bytes).slice(BODY_AT..))),
            (_, Integrity::Repaired | Integrity::Unconfirmed | Integrity::Corrupt) => None,
        }
    }
}

/// Decrypts the body of a frame, if it is encrypted. Successful authentication confirms a corrected bit.
pub(super) fn decrypt_body(
    codec: &Codec,
    frame: Frame,
    bytes: &[u8],
    integrity: Integrity,
) -> (Option<Bytes>, Integrity) {
    let body = bytes.get(BODY_AT..).unwrap_or_default();
    let empty = frame.kind == Kind::Marker || frame.is_erased;
    let Some(sealer) = codec.sealer.as_ref().filter(|_| !empty) else {
        return (None, integrity);
    };
    match sealer.open(&frame.associated_data(), body) {
        Some(text) if integrity == Integrity::Unconfirmed => (Some(text.into()), Integrity::Repaired),
        Some(text) => (Some(text.into()), integrity),
        None => (Some(Bytes::new()), Integrity::Corrupt),
    }
}
