//! `sources.db`: how far a stream has copied each of its sources. The headers of its messages say the same, but only
//! while it has these messages.
//!
//! ```text
//! version 1 | u64 count | u64 next sequence | source…
//! source: uvarint length | name | uvarint sequence | uvarint length | identity
//! ```

use std::collections::BTreeMap;

use prost::encoding::encode_varint;

use super::fields::Fields;

const VERSION: u8 = 1;

/// Progress in an origin.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Position {
    /// Last origin sequence that was copied or skipped.
    pub seq: u64,
    /// Identity of the origin.
    pub identity: String,
}

/// Positions of a stream in its sources.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SourcesState {
    /// The stream's next sequence when the file was written. After a crash the stream may have later messages.
    pub next_seq: u64,
    /// Positions, by the index name of the source.
    pub positions: BTreeMap<String, Position>,
}

fn text(fields: &mut Fields<'_>) -> Option<String> {
    let len = usize::try_from(fields.uvarint()?).ok()?;
    String::from_utf8(fields.bytes(len)?.to_vec()).ok()
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    encode_varint(text.len() as u64, out);
    out.extend_from_slice(text.as_bytes());
}

impl SourcesState {
    /// Reads the file; `None` when it is damaged.
    #[must_use]
    pub fn read(file: &[u8]) -> Option<Self> {
        let mut fields = Fields(file.strip_prefix(&[VERSION])?);
        let (count, next_seq) = (fields.u64()?, fields.u64()?);
        let mut positions = BTreeMap::new();
        for _ in 0..count {
            let (name, seq, identity) = (text(&mut fields)?, fields.uvarint()?, text(&mut fields)?);
            positions.insert(name, Position { seq, identity });
        }
        Some(Self { next_seq, positions })
    }

    /// Encodes the file.
    #[must_use]
    pub fn write(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        out.extend_from_slice(&(self.positions.len() as u64).to_le_bytes());
        out.extend_from_slice(&self.next_seq.to_le_bytes());
        for (name, at) in &self.positions {
            put_text(&mut out, name);
            encode_varint(at.seq, &mut out);
            put_text(&mut out, &at.identity);
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Written by nats-server 2.15.1.
    const FILE: &[u8] = b"\x01\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x06W2 > >\x01\x08g5Cs7JYD";

    #[test]
    fn file_of_nats_server_is_read_and_written() {
        let state = SourcesState::read(FILE).unwrap();
        let at = &state.positions["W2 > >"];
        assert_eq!((state.next_seq, at.seq, at.identity.as_str()), (2, 1, "g5Cs7JYD"));
        assert_eq!(state.write(), FILE);
        assert!((0..FILE.len()).all(|len| SourcesState::read(&FILE[..len]).is_none()));
    }
}
