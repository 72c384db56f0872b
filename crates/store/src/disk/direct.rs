//! Direct I/O for arbitrary slices. Bytes are copied to an aligned buffer and written in large chunks; long slices that
//! are already aligned are written in place. For a large message, allocating page cache would cost more than all the
//! rest of its path.

use std::io::{self, IoSlice};

use super::staging::{HugePages, Staging};
use super::{DIRECT_BYTES, DiskFile, ZERO_COPY_BYTES_MIN, aligned_start, page_remainder};

/// Whether zero-copy writes are faster on this machine. With transparent huge pages set to `madvise` they are not, since
/// only the staging buffer is backed by a huge page.
pub(super) fn is_zero_copy_faster() -> bool {
    HugePages::of_system() != HugePages::OnRequest
}

/// Writes slices with direct I/O through an aligned buffer, which is allocated on first use.
#[derive(Debug)]
pub(crate) struct DirectWriter {
    buffer: Option<Staging>,
    bytes: usize,
}

impl DirectWriter {
    /// Creates a writer for chunks of up to `bytes`, a multiple of [`DIRECT_BYTES`].
    pub(crate) fn new(bytes: usize) -> Self {
        assert!(
            bytes.is_multiple_of(DIRECT_BYTES),
            "the buffer size must be a multiple of the page size"
        );
        Self { buffer: None, bytes }
    }

    /// Writes `slices` contiguously at `at`: full pages with direct I/O, partial pages through the page cache. No write
    /// exceeds the buffer, or `write_bytes_max` rounded up to whole pages.
    ///
    /// # Errors
    /// On an I/O error; some bytes may have been written.
    pub(crate) fn write<'s>(
        &mut self,
        file: &dyn DiskFile,
        at: u64,
        slices: impl IntoIterator<Item = &'s [u8]>,
        write_bytes_max: usize,
    ) -> io::Result<()> {
        let write_bytes = write_bytes_max.min(self.bytes).next_multiple_of(DIRECT_BYTES);
        let zero_copy = file.prefers_zero_copy();
        let mut write = PendingWrite {
            file,
            buffer: &mut allocated(&mut self.buffer, self.bytes)?[..write_bytes],
            copied: 0,
            parts: Vec::new(),
            at,
            len: 0,
        };
        for slice in slices {
            if zero_copy {
                write.push(slice)?;
            } else {
                write.push_copy(slice)?;
            }
        }
        write.flush()
    }
}

fn allocated(buffer: &mut Option<Staging>, bytes: usize) -> io::Result<&mut [u8]> {
    match buffer {
        Some(buffer) => Ok(buffer.bytes()),
        none => Ok(none.insert(Staging::new(bytes)?).bytes()),
    }
}

/// A contiguous part of a pending write.
enum Span<'s> {
    /// This many bytes of the buffer, following those of earlier spans.
    Copied(usize),
    /// Full pages that are written in place.
    Borrowed(&'s [u8]),
}

/// The next chunk to write at offset `at`.
struct PendingWrite<'a, 's> {
    file: &'a dyn DiskFile,
    buffer: &'a mut [u8],
    /// Bytes of the buffer in use.
    copied: usize,
    parts: Vec<Span<'s>>,
    at: u64,
    /// Total length of all spans.
    len: usize,
}

impl<'s> PendingWrite<'_, 's> {
    /// Bytes that still fit. A chunk that starts inside a page ends at the end of that page.
    fn remaining(&self) -> usize {
        let end = match page_remainder(self.at) {
            0 => self.buffer.len(),
            rest => rest,
        };
        end - self.len
    }

    fn push(&mut self, bytes: &'s [u8]) -> io::Result<()> {
        let lead = page_remainder(self.at + self.len as u64);
        if bytes.len() < lead + ZERO_COPY_BYTES_MIN || aligned_start(bytes) != lead {
            return self.push_copy(bytes);
        }
        let (before, bytes) = bytes.split_at(lead);
        let (pages, after) = bytes.split_at(bytes.len() / DIRECT_BYTES * DIRECT_BYTES);
        self.push_copy(before)?;
        self.push_borrowed(pages)?;
        self.push_copy(after)
    }

    fn push_copy(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(self.remaining()));
            self.buffer[self.copied..self.copied + now.len()].copy_from_slice(now);
            self.copied += now.len();
            match self.parts.last_mut() {
                Some(Span::Copied(len)) => *len += now.len(),
                _ => self.parts.push(Span::Copied(now.len())),
            }
            self.advance(now.len())?;
            bytes = later;
        }
        Ok(())
    }

    fn push_borrowed(&mut self, mut pages: &'s [u8]) -> io::Result<()> {
        while !pages.is_empty() {
            let (now, later) = pages.split_at(pages.len().min(self.remaining()));
            self.parts.push(Span::Borrowed(now));
            self.advance(now.len())?;
            pages = later;
        }
        Ok(())
    }

    fn advance(&mut self, bytes: usize) -> io::Result<()> {
        self.len += bytes;
        if self.remaining() == 0 {
            self.flush()
        } else {
            Ok(())
        }
    }

    /// Writes the chunk: aligned full pages with direct I/O, the rest through the page cache.
    fn flush(&mut self) -> io::Result<()> {
        let len = std::mem::take(&mut self.len);
        let at = self.at;
        self.at += len as u64;
        let mut copied = &self.buffer[..std::mem::take(&mut self.copied)];
        let mut parts: Vec<&[u8]> = Vec::with_capacity(self.parts.len() + 1);
        for part in self.parts.drain(..) {
            parts.push(match part {
                Span::Copied(len) => copied.split_off(..len).unwrap_or_default(),
                Span::Borrowed(pages) => pages,
            });
        }
        // Bytes of a trailing partial page; everything if the chunk starts unaligned.
        let rest = match page_remainder(at) {
            0 => len % DIRECT_BYTES,
            _ => len,
        };
        let last = parts.pop().unwrap_or_default();
        let (pages, after) = last.split_at(last.len() - rest);
        parts.push(pages);
        let mut slices: Vec<IoSlice<'_>> = parts.iter().map(|p| IoSlice::new(p)).collect();
        if rest < len && self.file.write_direct(&mut slices.clone(), at)? {
            return self
                .file
                .write_at(&mut [IoSlice::new(after)], at + (len - rest) as u64);
        }
        slices.push(IoSlice::new(after));
        self.file.write_at(&mut slices, at)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::disk::{Disk as _, OsDisk, read_open};

    const WRITE_BYTES: usize = 128 * 1024;

    /// A real file, and whether it prefers zero-copy writes.
    #[derive(Debug)]
    struct Preferring(std::sync::Arc<dyn DiskFile>, bool);

    impl DiskFile for Preferring {
        fn prefers_zero_copy(&self) -> bool {
            self.1
        }

        fn len(&self) -> io::Result<u64> {
            self.0.len()
        }

        fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
            self.0.read_at(buffer, offset)
        }

        fn write_at(&self, slices: &mut [IoSlice<'_>], offset: u64) -> io::Result<()> {
            self.0.write_at(slices, offset)
        }

        fn write_direct(&self, slices: &mut [IoSlice<'_>], offset: u64) -> io::Result<bool> {
            self.0.write_direct(slices, offset)
        }

        fn sync_data(&self) -> io::Result<()> {
            self.0.sync_data()
        }

        fn reserve(&self, len: u64) -> io::Result<()> {
            self.0.reserve(len)
        }

        fn map(&self, len: usize) -> io::Result<Bytes> {
            self.0.map(len)
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        /// Borrowed and copied spans are contiguous, whatever the slices' alignment in memory and in the file.
        #[test]
        fn slices_of_any_length_and_alignment_are_contiguous(
            zero_copy in any::<bool>(),
            begin in prop_oneof![Just(0u64), Just(4096), 1u64..9000],
            slices in prop::collection::vec((
                prop_oneof![0usize..200, 3000usize..9000, 60_000usize..300_000],
                prop_oneof![Just(0usize), Just(64), 0usize..DIRECT_BYTES],
                any::<bool>(),
            ), 1..8),
        ) {
            let folder = tempfile::tempdir().unwrap();
            let file = Preferring(OsDisk.open(&folder.path().join("file")).unwrap(), zero_copy);
            let mut at = begin;
            let mut memory = Vec::new();
            for (n, (len, address, follows)) in (1u8..).zip(slices) {
                let buffer: Vec<u8> = (0..len + 2 * DIRECT_BYTES).map(|i| n ^ u8::try_from(i % 251).unwrap()).collect();
                // Like the journal, use the same offset within a page in memory as in the file.
                let wanted = if follows { usize::try_from(at).unwrap() % DIRECT_BYTES } else { address };
                let start = aligned_start(&buffer) + wanted;
                memory.push((buffer, start, len));
                at += len as u64;
            }
            let slices: Vec<&[u8]> = memory.iter().map(|(buffer, start, len)| &buffer[*start..start + len]).collect();
            DirectWriter::new(WRITE_BYTES).write(&file, begin, slices.iter().copied(), usize::MAX).unwrap();
            let mut content = read_open(&file).unwrap();
            let written = content.split_off(usize::try_from(begin).unwrap().min(content.len()));
            prop_assert!(written == slices.concat(), "what was written reads back");
        }
    }
}
