//! Reads single frames back from a journal file, using the file's checksum seed and key.

use std::sync::Arc;

use bytes::Bytes;

use super::frame::{BODY_AT, Frame, Kind, Read, Seed};
use super::scan::How;
use crate::disk::{DiskFile, read_exact};
use crate::seal::Sealer;

/// Checksum seed and key of a file.
#[derive(Debug)]
pub(super) struct Codec {
    pub(super) seed: Seed,
    pub(super) sealer: Option<Sealer>,
}

/// An open journal file from which frames are read back.
#[derive(Debug)]
pub(crate) struct Source {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) codec: Codec,
}

impl Source {
    /// Reads and decrypts the body of frame `lsn`, which has `len` bytes at offset `at`. Returns `None` unless it is
    /// intact.
    pub(crate) fn body(&self, lsn: u64, at: u64, len: usize) -> Option<Bytes> {
        self.frame(lsn, at, len).map(|(_, body)| body)
    }

    /// Like [`Self::body`], but also returns the header.
    pub(crate) fn frame(&self, lsn: u64, at: u64, len: usize) -> Option<(Frame, Bytes)> {
        let bytes = read_exact(self.file.as_ref(), at, len as u64)?;
        let frame = match Frame::read(&self.codec.seed, &bytes) {
            Read::Whole(frame, found) if frame.lsn == lsn && found == len => frame,
            Read::Whole(..) | Read::Damaged(..) | Read::Nothing => return None,
        };
        match open_body(&self.codec, frame, &bytes, How::Whole) {
            (Some(body), How::Whole) => Some((frame, body)),
            (None, How::Whole) => Some((frame, Bytes::from(bytes).slice(BODY_AT..))),
            (_, How::Mended | How::Guessed | How::Broken) => None,
        }
    }
}

/// Decrypts the body of a frame, if it is encrypted. Successful authentication confirms a corrected bit.
pub(super) fn open_body(codec: &Codec, frame: Frame, bytes: &[u8], how: How) -> (Option<Bytes>, How) {
    let body = bytes.get(BODY_AT..).unwrap_or_default();
    let empty = frame.kind == Kind::Mark || frame.is_erased;
    let Some(sealer) = codec.sealer.as_ref().filter(|_| !empty) else {
        return (None, how);
    };
    match sealer.open(&frame.place(), body) {
        Some(text) if how == How::Guessed => (Some(text.into()), How::Mended),
        Some(text) => (Some(text.into()), how),
        None => (Some(Bytes::new()), How::Broken),
    }
}
