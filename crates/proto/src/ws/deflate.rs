//! Per-message compression (`permessage-deflate`) without context takeover, so that an idle connection needs no
//! compression state.

use std::fmt;

use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress, Status};

use super::frame::FrameError;

/// The trailer that ends each compressed message, and is omitted on the wire.
pub const TAIL: [u8; 4] = [0, 0, 0xff, 0xff];

/// Compresses messages.
pub struct Deflater(Compress);

impl fmt::Debug for Deflater {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Deflater").finish_non_exhaustive()
    }
}

impl Default for Deflater {
    fn default() -> Self {
        Self(Compress::new(Compression::fast(), false))
    }
}

impl Deflater {
    /// Compresses the concatenation of `parts` and appends it. On failure, returns `false` and leaves `out` unchanged.
    pub fn pack<'a>(&mut self, parts: impl Iterator<Item = &'a [u8]> + Clone, out: &mut Vec<u8>) -> bool {
        self.0.reset();
        let start = out.len();
        let len: usize = parts.clone().map(<[u8]>::len).sum();
        // Enough even for incompressible input.
        out.reserve(len + len / 8 + 64);
        let mut is_complete = true;
        for part in parts {
            let before = self.0.total_in();
            let done = self.0.compress_vec(part, out, FlushCompress::None);
            is_complete &= done.is_ok() && self.0.total_in() - before == part.len() as u64;
        }
        is_complete &= self.0.compress_vec(&[], out, FlushCompress::Sync).is_ok();
        if is_complete && out[start..].ends_with(&TAIL) {
            out.truncate(out.len() - TAIL.len());
            return true;
        }
        out.truncate(start);
        false
    }
}

/// Decompresses messages incrementally, so that a sender cannot force a large allocation.
pub struct Inflater {
    inner: Decompress,
    /// Whether the message's deflate stream has ended.
    is_finished: bool,
}

impl fmt::Debug for Inflater {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inflater").finish_non_exhaustive()
    }
}

impl Default for Inflater {
    fn default() -> Self {
        Self {
            inner: Decompress::new(false),
            is_finished: false,
        }
    }
}

impl Inflater {
    /// Resets the state for the next message.
    pub fn reset(&mut self) {
        self.inner.reset(false);
        self.is_finished = false;
    }

    /// Decompresses `input` into `output` until either is exhausted, and returns the bytes consumed and produced. The
    /// caller must append [`TAIL`] to the message.
    ///
    /// # Errors
    /// [`FrameError::Corrupt`].
    pub fn unpack(&mut self, input: &[u8], output: &mut [u8]) -> Result<(usize, usize), FrameError> {
        if self.is_finished {
            return Ok((input.len(), 0));
        }
        let before = (self.inner.total_in(), self.inner.total_out());
        let status = self.inner.decompress(input, output, FlushDecompress::None);
        let since = |now: u64, before: u64| usize::try_from(now - before).unwrap_or(0);
        let used = since(self.inner.total_in(), before.0);
        let produced = since(self.inner.total_out(), before.1);
        match status {
            Ok(Status::StreamEnd) => {
                self.is_finished = true;
                Ok((input.len(), produced))
            }
            Ok(_) if used + produced > 0 || input.is_empty() => Ok((used, produced)),
            _ => Err(FrameError::Corrupt),
        }
    }
}
