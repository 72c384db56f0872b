//! Measures the uncompressed size of an S2 stream as it arrives, from the headers of its chunks.

/// The type and length of a chunk.
const HEADER_BYTES: usize = 4;
const CHECKSUM_BYTES: usize = 4;
const COMPRESSED: u8 = 0;
const UNCOMPRESSED: u8 = 1;

#[derive(Debug, Default)]
pub(crate) struct UnpackedSize {
    /// The start of the current chunk, until its size is known.
    head: Vec<u8>,
    /// The bytes of the current chunk that follow its head.
    rest: usize,
}

impl UnpackedSize {
    /// Returns the uncompressed size of the chunks that begin in `input`.
    pub(crate) fn add(&mut self, mut input: &[u8]) -> u64 {
        let mut total = 0;
        loop {
            let skipped = self.rest.min(input.len());
            self.rest -= skipped;
            let Some((byte, more)) = input[skipped..].split_first() else {
                return total;
            };
            input = more;
            self.head.push(*byte);
            if let Some((size, rest)) = measure(&self.head) {
                (total, self.rest) = (total + size, rest);
                self.head.clear();
            }
        }
    }
}

/// The uncompressed size of the chunk that begins with `head`, and the length of its remainder. `None` if `head` is too
/// short to tell.
fn measure(head: &[u8]) -> Option<(u64, usize)> {
    let (&[kind, a, b, c], body) = head.split_first_chunk::<HEADER_BYTES>()?;
    let rest = (usize::from(a) | usize::from(b) << 8 | usize::from(c) << 16).saturating_sub(body.len());
    match kind {
        UNCOMPRESSED => Some((rest.saturating_sub(CHECKSUM_BYTES) as u64, rest)),
        COMPRESSED => {
            // A block begins with its size as a varint of at most five bytes.
            let varint = body.get(CHECKSUM_BYTES..)?;
            let is_complete = *varint.last()? < 0x80 || varint.len() == 5;
            let size = varint
                .iter()
                .rev()
                .fold(0, |size, byte| size << 7 | u64::from(byte & 0x7f));
            is_complete.then_some((size, rest))
        }
        _ => Some((0, rest)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_do_not_depend_on_how_the_input_is_split() {
        let input = [
            &b"\xff\x06\0\0S2sTwO"[..],
            b"\x00\x09\0\0crc.\xac\x02...",
            b"\x01\x07\0\0crc.abc",
            b"\xfe\0\0\0",
            b"\x00\x06\0\0crc.\x05.",
        ]
        .concat();
        for length in 1..=input.len() {
            let mut size = UnpackedSize::default();
            assert_eq!(
                input.chunks(length).map(|part| size.add(part)).sum::<u64>(),
                300 + 3 + 5
            );
        }
    }
}
