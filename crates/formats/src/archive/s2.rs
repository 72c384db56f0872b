//! Reads an S2 stream that a client has sent. The reader of `minlz` recurses at each skipped chunk, which overflows the
//! stack, and decompresses up to 256 MiB before it checks the size of a chunk.

use std::io::{self, Cursor, ErrorKind, Read};

const IDENTIFIERS: [&[u8; 10]; 2] = [b"\xff\x06\0\0S2sTwO", b"\xff\x06\0\0sNaPpY"];
/// Maximum uncompressed size of a chunk, bytes.
const CHUNK_MAX: usize = 4 << 20;
/// Kinds of chunks. Those from `SKIPPED` on hold no data.
const COMPRESSED: u8 = 0;
const PLAIN: u8 = 1;
pub(crate) const SKIPPED: u8 = 0x80;

/// The size that a chunk claims to have, if its kind and that size are valid.
pub(crate) fn unpacked_len(kind: u8, chunk: &[u8]) -> Option<usize> {
    let data = chunk.get(4..)?;
    let len = match kind {
        PLAIN => data.len(),
        COMPRESSED => minlz::decode_len(data).ok()?.0,
        _ => return None,
    };
    (len <= CHUNK_MAX).then_some(len)
}

/// The data of a chunk; `None` if it is damaged.
pub(crate) fn read_chunk(kind: u8, chunk: &[u8]) -> Option<Vec<u8>> {
    let (sum, data) = chunk.split_first_chunk()?;
    unpacked_len(kind, chunk)?;
    let data = match kind {
        PLAIN => data.to_vec(),
        _ => minlz::decode(data).ok()?,
    };
    (minlz::crc::crc(&data) == u32::from_le_bytes(*sum)).then_some(data)
}

/// Decompresses an S2 stream, one chunk at a time.
#[derive(Debug)]
pub struct Reader<R> {
    from: R,
    is_identified: bool,
    data: Cursor<Vec<u8>>,
}

impl<R: Read> Reader<R> {
    /// Reads the stream in `from`.
    pub fn new(from: R) -> Self {
        Self {
            from,
            is_identified: false,
            data: Cursor::default(),
        }
    }

    pub(super) const fn get_ref(&self) -> &R {
        &self.from
    }

    /// The data of the next chunk, which may be empty; `None` at the end.
    fn next_chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        let corrupt = || io::Error::new(ErrorKind::InvalidData, "s2: corrupt input");
        if !self.is_identified {
            let mut identifier = [0; 10];
            self.from.read_exact(&mut identifier)?;
            if !IDENTIFIERS.contains(&&identifier) {
                return Err(corrupt());
            }
            self.is_identified = true;
        }
        let mut head = [0; 4];
        match self.from.read_exact(&mut head) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
            other => other?,
        }
        let (kind, len) = (head[0], u64::from(u32::from_le_bytes(head) >> 8));
        let mut chunk = Vec::new();
        if (self.from.by_ref().take(len).read_to_end(&mut chunk)? as u64) < len {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        if kind >= SKIPPED {
            return Ok(Some(Vec::new()));
        }
        read_chunk(kind, &chunk).map(Some).ok_or_else(corrupt)
    }
}

impl<R: Read> Read for Reader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.data.read(out)?;
            if count > 0 || out.is_empty() {
                return Ok(count);
            }
            let Some(data) = self.next_chunk()? else {
                return Ok(0);
            };
            self.data = Cursor::new(data);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;
    use crate::archive::{Packer, Unpacker};

    #[test]
    fn any_number_of_chunks_is_skipped() {
        let mut packer = Packer::default();
        packer.add(b"a", 1, 1, &[], b"payload");
        let archive = [
            &IDENTIFIERS[0][..],
            &b"\xfe\0\0\0".repeat(200_000),
            &packer.finish(),
        ]
        .concat();
        let entry = Unpacker::new(&archive[..]).next_entry().unwrap().unwrap();
        assert_eq!(entry.payload, b"payload");
    }

    #[test]
    fn a_chunk_is_refused_by_the_size_that_it_claims() {
        let claiming = |mebibytes: u8| [0, 0, 0, 0, 0x80, 0x80, (mebibytes << 6) | 0x80, mebibytes >> 1];
        assert_eq!(unpacked_len(COMPRESSED, &claiming(4)), Some(CHUNK_MAX));
        assert_eq!(unpacked_len(COMPRESSED, &claiming(6)), None);
    }

    #[test]
    fn streams_are_read_whole_and_damage_is_an_error() {
        let data: Vec<u8> = (0..400_000u32).flat_map(u32::to_le_bytes).collect();
        let mut writer = minlz::Writer::new(Vec::new());
        writer.write_all(&data).and_then(|()| writer.flush()).unwrap();
        let (stream, mut read) = (writer.get_mut(), Vec::new());
        Reader::new(&stream[..]).read_to_end(&mut read).unwrap();
        assert!(read == data);
        assert!(
            Reader::new(&stream[..stream.len() - 1])
                .read_to_end(&mut read)
                .is_err()
        );
        stream[14] ^= 1;
        assert!(Reader::new(&stream[..]).read_to_end(&mut read).is_err());
    }
}
