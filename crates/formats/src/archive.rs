//! Stream archives in nats-server's format: named entries, compressed as an S2 stream. Reads and writes no files.
//!
//! ```text
//! NATSARC1 | entry… | empty entry
//! entry: uvarint name length | varint time | uvarint sequence | uvarint header length | uvarint payload length | name | headers | payload
//! ```
//! `state.json` comes first, then `consumers/<name>`, then messages, named by their subjects.

use std::io::{ErrorKind, Read, Write};

use minlz::Writer;

use self::s2::Reader;
use prost::encoding::encode_varint;

pub mod s2;

const MAGIC: &[u8; 8] = b"NATSARC1";
/// Name of the entry with the stream's state.
pub const STATE: &str = "state.json";
/// Field of that entry with the rest of the stream's state, which nats-server ignores.
pub const SAVED_STATE: &str = "natterjack_state";
/// Name prefix of consumer entries.
pub const CONSUMERS: &str = "consumers/";
/// Maximum length of an entry's name and of its header block, bytes. The store has the same limits.
const NAME_BYTES_MAX: u64 = 65_535;
const HEADER_BYTES_MAX: u64 = 65_535;
/// Maximum payload of an entry, bytes.
const PAYLOAD_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// An archive entry: the stream state, a consumer or a message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Entry {
    /// Subject of a message, or name of another entry.
    pub name: Vec<u8>,
    /// Timestamp, nanoseconds since the Unix epoch.
    pub ts_ns: i64,
    /// Sequence of a message; 0 for anything else.
    pub seq: u64,
    /// Header block.
    pub headers: Vec<u8>,
    /// Payload.
    pub payload: Vec<u8>,
}

/// Why an archive cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadArchive {
    /// The archive is truncated.
    #[error("EOF")]
    Short,
    /// The data is not in the archive format.
    #[error("archive: invalid archive stream")]
    Invalid,
    /// The S2 stream is corrupt.
    #[error("s2: corrupt input")]
    Corrupt,
}

/// Writes an archive. Finished output can be taken at any time.
pub struct Packer(Box<Writer<Vec<u8>>>);

impl std::fmt::Debug for Packer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Packer").finish_non_exhaustive()
    }
}

impl Default for Packer {
    fn default() -> Self {
        let mut packer = Self(Box::new(Writer::new(Vec::new())));
        packer.write(MAGIC);
        packer
    }
}

impl Packer {
    /// Creates a packer whose output continues that of a [paused](Self::pause) one.
    #[must_use]
    pub fn resume() -> Self {
        Self(Box::new(Writer::new(Vec::new())))
    }

    fn write(&mut self, bytes: &[u8]) {
        // Writing to memory cannot fail.
        let _written = self.0.write_all(bytes);
    }

    /// Adds an entry.
    pub fn add(&mut self, name: &[u8], ts_ns: i64, seq: u64, headers: &[u8], payload: &[u8]) {
        let mut head = Vec::with_capacity(name.len().saturating_add(32));
        encode_varint(name.len() as u64, &mut head);
        encode_varint(((ts_ns << 1) ^ (ts_ns >> 63)).cast_unsigned(), &mut head);
        encode_varint(seq, &mut head);
        encode_varint(headers.len() as u64, &mut head);
        encode_varint(payload.len() as u64, &mut head);
        head.extend_from_slice(name);
        self.write(&head);
        self.write(headers);
        self.write(payload);
    }

    /// Number of output bytes that [`Self::take`] would return.
    #[must_use]
    pub fn ready(&mut self) -> usize {
        self.0.get_mut().len()
    }

    /// Takes the finished output.
    pub fn take(&mut self) -> Vec<u8> {
        std::mem::take(self.0.get_mut())
    }

    /// Returns the remaining output without ending the archive, so that another packer can [resume](Self::resume) it.
    #[must_use]
    pub fn pause(mut self) -> Vec<u8> {
        // Writing to memory cannot fail.
        let _written = self.0.flush();
        self.take()
    }

    /// Ends the archive and returns its last part.
    pub fn finish(mut self) -> Vec<u8> {
        self.add(&[], 0, 0, &[], &[]);
        let _written = self.0.flush();
        self.take()
    }
}

/// Records whether anything was read.
struct ReadTracker<R>(R, bool);

impl<R: Read> Read for ReadTracker<R> {
    fn read(&mut self, out: &mut [u8]) -> std::io::Result<usize> {
        let read = self.0.read(out)?;
        self.1 |= read > 0;
        Ok(read)
    }
}

/// Reads an archive.
pub struct Unpacker<R: Read> {
    from: Reader<ReadTracker<R>>,
    started: bool,
    ended: bool,
}

impl<R: Read> std::fmt::Debug for Unpacker<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Unpacker").finish_non_exhaustive()
    }
}

impl<R: Read> Unpacker<R> {
    /// Reads an archive from `from`.
    pub fn new(from: R) -> Self {
        Self {
            from: Reader::new(ReadTracker(from, false)),
            started: false,
            ended: false,
        }
    }

    fn fill(&mut self, out: &mut [u8]) -> Result<(), BadArchive> {
        let mut at = 0;
        while at < out.len() {
            match self.from.read(&mut out[at..]) {
                Ok(0) => return Err(BadArchive::Short),
                Ok(read) => at = at.saturating_add(read),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) if !self.from.get_ref().1 => return Err(BadArchive::Short),
                // Includes an archive that ends within a block.
                Err(_) => return Err(BadArchive::Corrupt),
            }
        }
        Ok(())
    }

    fn uvarint(&mut self) -> Result<u64, BadArchive> {
        let mut n = 0u64;
        for shift in (0..64).step_by(7) {
            let mut byte = [0];
            self.fill(&mut byte)?;
            n |= u64::from(byte[0] & 0x7f) << shift;
            if byte[0] < 0x80 {
                return Ok(n);
            }
        }
        Err(BadArchive::Invalid)
    }

    fn bytes(&mut self, len: u64, max: u64) -> Result<Vec<u8>, BadArchive> {
        if len > max {
            return Err(BadArchive::Invalid);
        }
        let mut bytes = vec![0; usize::try_from(len).map_err(|_| BadArchive::Invalid)?];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    /// Returns the next entry; `None` after the last.
    ///
    /// # Errors
    /// [`BadArchive`].
    pub fn next_entry(&mut self) -> Result<Option<Entry>, BadArchive> {
        if self.ended {
            return Ok(None);
        }
        if !self.started {
            let mut magic = [0; 8];
            self.fill(&mut magic)?;
            if magic != *MAGIC {
                return Err(BadArchive::Invalid);
            }
            self.started = true;
        }
        let name_len = self.uvarint()?;
        let time = self.uvarint()?;
        let seq = self.uvarint()?;
        let (headers_len, payload_len) = (self.uvarint()?, self.uvarint()?);
        if name_len == 0 {
            self.ended = true;
            return Ok(None);
        }
        Ok(Some(Entry {
            name: self.bytes(name_len, NAME_BYTES_MAX)?,
            ts_ns: (time >> 1).cast_signed() ^ (time & 1).cast_signed().wrapping_neg(),
            seq,
            headers: self.bytes(headers_len, HEADER_BYTES_MAX)?,
            payload: self.bytes(payload_len, PAYLOAD_BYTES_MAX)?,
        }))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn unpack(bytes: &[u8]) -> Result<Vec<Entry>, BadArchive> {
        let mut unpacker = Unpacker::new(bytes);
        let mut entries = Vec::new();
        while let Some(entry) = unpacker.next_entry()? {
            entries.push(entry);
        }
        Ok(entries)
    }

    proptest! {
        #[test]
        fn archives_read_back(entries in proptest::collection::vec((1usize..9, any::<i64>(), any::<u64>(), 0usize..300), 0..20)) {
            let entries: Vec<Entry> = entries.into_iter().map(|(name, ts_ns, seq, payload)| Entry {
                name: vec![b'a'; name], ts_ns, seq, headers: vec![b'h'; name], payload: vec![7; payload],
            }).collect();
            let mut packer = Packer::default();
            for e in &entries {
                packer.add(&e.name,e.ts_ns, e.seq, &e.headers, &e.payload);
            }
            let bytes = packer.finish();
            prop_assert_eq!(unpack(&bytes), Ok(entries));
            prop_assert!(unpack(&bytes[..bytes.len() / 2]).is_err());
        }

        #[test]
        fn a_second_packer_continues_a_paused_archive(first in 0u64..9, second in 0u64..9) {
            let (mut head, mut rest) = (Packer::default(), Packer::resume());
            for seq in 0..first {
                head.add(b"a",0, seq, &[], &[]);
            }
            for seq in 0..second {
                rest.add(b"b",0, seq, &[], &[]);
            }
            let bytes = [head.pause(), rest.finish()].concat();
            let entries = unpack(&bytes).unwrap();
            prop_assert_eq!(entries.len() as u64, first + second);
        }

        #[test]
        fn truncated_archives_are_errors(cut in 1usize..40) {
            let mut packer = Packer::default();
            packer.add(b"a",1, 1, &[], &[7; 40]);
            let bytes = packer.finish();
            prop_assert_eq!(unpack(&[]), Err(BadArchive::Short));
            prop_assert_eq!(unpack(&bytes[..bytes.len() - cut]).is_err(), true);
            prop_assert_eq!(unpack(&bytes[..5]), Err(BadArchive::Corrupt));
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _entries = unpack(&bytes);
        }
    }
}
