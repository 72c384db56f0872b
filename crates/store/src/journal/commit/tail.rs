//! Appends bytes to a journal file, through the page cache or with direct I/O. That needs full pages, so the last
//! partial page is kept in memory. Knows nothing of the frame format.

use std::io::{self, IoSlice};
use std::iter::once;

use crate::disk::direct::DirectWriter;
use crate::disk::{DIRECT_BYTES, DiskFile};

/// Bytes of one direct write: a round of 256 messages of 4 KiB.
const DIRECT_WRITE_BYTES: usize = 1024 * 1024 + 128 * 1024;

/// Returns the size of one direct write for files of `file_bytes`.
pub(crate) fn direct_write_bytes(file_bytes: u64) -> usize {
    let file_len = usize::try_from(file_bytes).unwrap_or(DIRECT_WRITE_BYTES);
    file_len
        .clamp(1, DIRECT_WRITE_BYTES)
        .next_multiple_of(DIRECT_BYTES)
}

/// The page in which a file's last frame ends.
#[derive(Debug, Default)]
pub(crate) struct TailPage {
    /// The page's content up to the end of that frame; `None` after other code wrote to the file.
    prefix: Option<Vec<u8>>,
    /// Whether the page is not in the page cache, so that a partial write would have to read it first.
    is_uncached: bool,
}

impl TailPage {
    /// Creates the tail page of a file without frames, whose last page starts with `prefix`.
    pub(crate) fn with_prefix(prefix: &[u8]) -> Self {
        Self {
            prefix: Some(prefix.to_vec()),
            is_uncached: false,
        }
    }

    /// Whether the last write used direct I/O.
    pub(crate) const fn is_uncached(&self) -> bool {
        self.is_uncached
    }

    /// Writes `frames` at offset `at`: `total` bytes, followed by padding. With `direct` it uses direct I/O, if the start
    /// of its first page is known.
    ///
    /// # Errors
    /// On an I/O error; some bytes may have been written.
    pub(crate) fn write(
        &mut self,
        writer: &mut DirectWriter,
        file: &dyn DiskFile,
        at: u64,
        frames: &[&[u8]],
        total: u64,
        direct: bool,
    ) -> io::Result<()> {
        let Self { prefix, is_uncached } = std::mem::take(self);
        let direct = direct && prefix.is_some();
        let before = prefix.as_deref().filter(|_| direct || is_uncached);
        let before = before.unwrap_or_default();
        let from = at - before.len() as u64;
        let all = once(before).chain(frames.iter().copied());
        if direct {
            writer.write(file, from, all, usize::MAX)?;
        } else {
            let mut slices: Vec<IoSlice<'_>> = all.map(IoSlice::new).collect();
            file.write_at(&mut slices, from)?;
        }
        *self = Self {
            prefix: last_page_prefix(prefix, at + total, frames, total),
            is_uncached: direct,
        };
        Ok(())
    }
}

/// Returns the content of the last page up to `end`, where `frames` end. `prefix` is the content before them in their
/// first page.
fn last_page_prefix(prefix: Option<Vec<u8>>, end: u64, frames: &[&[u8]], total: u64) -> Option<Vec<u8>> {
    let wanted = usize::try_from(end % DIRECT_BYTES as u64).ok()?;
    let mut skip = match total.checked_sub(wanted as u64) {
        Some(before) => usize::try_from(before).ok()?,
        None => 0,
    };
    let mut page = match prefix {
        Some(page) if total < wanted as u64 => page,
        None if total < wanted as u64 => return None,
        Some(mut page) => {
            page.clear();
            page
        }
        None => Vec::with_capacity(DIRECT_BYTES),
    };
    for frame in frames {
        let skipped = skip.min(frame.len());
        skip -= skipped;
        page.extend_from_slice(&frame[skipped..]);
    }
    page.truncate(wanted);
    Some(page)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::disk::{Disk as _, OsDisk, page_remainder, read_open};

    const FILE_BYTES: u64 = 4 * 1024 * 1024;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        /// Every round lands at its offset, for any mix of large rounds, small rounds and outside writes.
        #[test]
        fn rounds_of_any_size_are_contiguous(
            rounds in prop::collection::vec((
                prop_oneof![1usize..40, 500usize..9000, 15_000usize..80_000],
                any::<bool>(),
                any::<bool>(),
            ), 1..20),
        ) {
            let folder = tempfile::tempdir().unwrap();
            let file = OsDisk.open(&folder.path().join("file")).unwrap();
            file.fill(FILE_BYTES).unwrap();
            let mut writer = DirectWriter::new(DIRECT_WRITE_BYTES);
            let (mut tail, mut at, mut expected) = (TailPage::default(), 4160, vec![0; 4160]);
            for (n, (words, large, forgets)) in rounds.into_iter().enumerate() {
                let frame = vec![u8::try_from(n + 1).unwrap(); words * 8];
                let total = 2 * frame.len() as u64;
                if at + total > FILE_BYTES {
                    break;
                }
                let padding = vec![0; page_remainder(at + total)];
                let frames = [&frame[..], &[], &frame, &padding];
                tail.write(&mut writer, file.as_ref(), at, &frames, total, large).unwrap();
                expected.extend_from_slice(&frame);
                expected.extend_from_slice(&frame);
                at += total;
                prop_assert!(tail.prefix.as_ref().is_none_or(|b| expected.ends_with(b)));
                if forgets {
                    expected[usize::try_from(at).unwrap() - 1] = 99;
                    file.write_at(&mut [IoSlice::new(&[99])], at - 1).unwrap();
                    tail = TailPage::default();
                }
            }
            let mut content = read_open(file.as_ref()).unwrap();
            prop_assert!(content.split_off(expected.len()).iter().all(|b| *b == 0));
            prop_assert!(content == expected, "what was written reads back");
        }
    }
}
