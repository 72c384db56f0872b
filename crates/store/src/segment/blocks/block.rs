//! Encoding of one block of a compressed or encrypted segment. The layout is in `FORMAT.md`.
//!
//! ```text
//! magic | u64 start | u32 raw | u32 stored | u8 codec | 3 zeros | u32 stored crc | 24 file key | 4 zeros | u32 header crc | stored | pad to 8
//! ```
//! The stored bytes have a CRC-32C and the records in them a CRC-32, so one checksum confirms a correction by the
//! other. Each block is self-contained: it names its codec and carries its file's key parameters.

use bytes::Bytes;

use crate::crypto::{FILE_KEY_BYTES, Sealer};
use crate::journal::bitflip::{Polynomial, UNAMBIGUOUS_BYTES_MAX, find_flipped_bit};
use crate::record::{ALIGN, RecordView};

const MAGIC: [u8; 8] = *b"NJBLOCK2";
/// Magic of blocks whose stored bytes have a CRC-32: encrypted ones, and those of earlier versions.
const OLD_MAGIC: [u8; 8] = *b"NJBLOCK1";
/// Size of a block's header, bytes.
pub(crate) const HEADER_BYTES: usize = 64;
const CRC_AT: usize = HEADER_BYTES - 4;
const KEY_AT: usize = 32;
/// Longest block, bytes: a single record of maximum size.
const RAW_BYTES_MAX: usize = crate::record::RECORD_BYTES_MAX + ALIGN;

/// How the records of a block are compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Codec {
    None,
    S2,
}

/// Header of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BlockHeader {
    /// Offset of the block's records in the uncompressed segment.
    pub(super) start: u64,
    pub(super) raw: usize,
    pub(super) stored: usize,
    pub(super) codec: Codec,
    polynomial: Polynomial,
    crc: u32,
    /// The file's salt or encoded `FileKey`, which is the same in all its blocks.
    pub(super) key: [u8; FILE_KEY_BYTES],
}

fn word(bytes: &[u8; HEADER_BYTES], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

impl BlockHeader {
    /// Parses the header at the start of `bytes`, if it is intact.
    pub(super) fn read(bytes: &[u8]) -> Option<Self> {
        let header: &[u8; HEADER_BYTES] = bytes.first_chunk()?;
        let polynomial = if header.starts_with(&MAGIC) {
            Polynomial::Castagnoli
        } else if header.starts_with(&OLD_MAGIC) {
            Polynomial::Ieee
        } else {
            return None;
        };
        if Polynomial::Ieee.hash(&header[..CRC_AT]) != word(header, CRC_AT) {
            return None;
        }
        let codec = match header[24] {
            0 => Codec::None,
            1 => Codec::S2,
            _ => return None,
        };
        let raw = usize::try_from(word(header, 16))
            .ok()
            .filter(|n| *n <= RAW_BYTES_MAX)?;
        Some(Self {
            start: u64::from_le_bytes(*header[8..].first_chunk()?),
            raw,
            stored: usize::try_from(word(header, 20)).ok()?,
            codec,
            polynomial,
            crc: word(header, 28),
            key: *header[KEY_AT..].first_chunk()?,
        })
    }

    /// Parses the header after correcting a single flipped bit.
    pub(super) fn repair(bytes: &[u8]) -> Option<Self> {
        let header: &[u8; HEADER_BYTES] = bytes.first_chunk()?;
        (0..HEADER_BYTES * 8).find_map(|bit| {
            let mut candidate = *header;
            candidate[bit / 8] ^= 1 << (bit % 8);
            Self::read(&candidate)
        })
    }

    /// Whether `stored` matches the checksum.
    pub(super) fn matches_checksum(&self, stored: &[u8]) -> bool {
        self.polynomial.hash(stored) == self.crc
    }

    /// Size of the block with padding, bytes.
    pub(super) const fn stride(&self) -> usize {
        (HEADER_BYTES + self.stored).next_multiple_of(ALIGN)
    }

    /// Associated data of an encrypted block.
    fn associated_data(&self) -> [u8; 13] {
        let mut out = [0; 13];
        out[0..8].copy_from_slice(&self.start.to_le_bytes());
        out[8..12].copy_from_slice(&u32::try_from(self.raw).unwrap_or(u32::MAX).to_le_bytes());
        out[12] = self.codec as u8;
        out
    }

    fn write(&self, out: &mut [u8]) {
        let magic = match self.polynomial {
            Polynomial::Castagnoli => MAGIC,
            Polynomial::Ieee => OLD_MAGIC,
        };
        out[0..8].copy_from_slice(&magic);
        out[8..16].copy_from_slice(&self.start.to_le_bytes());
        out[16..20].copy_from_slice(&u32::try_from(self.raw).unwrap_or(u32::MAX).to_le_bytes());
        out[20..24].copy_from_slice(&u32::try_from(self.stored).unwrap_or(u32::MAX).to_le_bytes());
        out[24] = self.codec as u8;
        out[28..32].copy_from_slice(&self.crc.to_le_bytes());
        out[KEY_AT..KEY_AT + FILE_KEY_BYTES].copy_from_slice(&self.key);
        let crc = crc32fast::hash(&out[..CRC_AT]);
        out[CRC_AT..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
    }
}

/// Appends a block to `out` with the records `raw`, which begin at `start`.
pub(super) fn encode(
    start: u64,
    raw: &[u8],
    compress: bool,
    key: &[u8; FILE_KEY_BYTES],
    sealer: Option<&Sealer>,
    out: &mut Vec<u8>,
) -> std::io::Result<()> {
    let packed = compress.then(|| minlz::s2::encode(raw));
    // A block that hardly shrinks is read faster uncompressed.
    let packed = packed.filter(|p| p.len() < raw.len() - raw.len() / 8);
    let codec = if packed.is_some() { Codec::S2 } else { Codec::None };
    let text = packed.as_deref().unwrap_or(raw);
    let at = out.len();
    out.resize(at + HEADER_BYTES, 0);
    let mut header = BlockHeader {
        start,
        raw: raw.len(),
        stored: 0,
        codec,
        polynomial: match sealer {
            Some(_) => Polynomial::Ieee,
            None => Polynomial::Castagnoli,
        },
        crc: 0,
        key: *key,
    };
    match sealer {
        Some(sealer) => sealer.seal(&header.associated_data(), text, out)?,
        None => out.extend_from_slice(text),
    }
    let stored = &out[at + HEADER_BYTES..];
    (header.stored, header.crc) = (stored.len(), header.polynomial.hash(stored));
    header.write(&mut out[at..at + HEADER_BYTES]);
    out.resize(at + header.stride(), 0);
    Ok(())
}

/// Decodes a block's records, and returns whether a bit was corrected. A damaged block is still returned for its intact
/// records, unless it is encrypted.
pub(super) fn decode(header: &BlockHeader, stored: &[u8], sealer: Option<&Sealer>) -> Option<(Bytes, bool)> {
    let crc = header.polynomial.hash(stored);
    if crc == header.crc {
        return unpack(header, stored, sealer).map(|raw| (raw, false));
    }
    let mut repaired = stored.to_vec();
    if let Some((at, bit)) = find_flipped_bit(header.polynomial, stored.len(), crc ^ header.crc) {
        repaired[at] ^= 1 << bit;
        let raw = unpack(header, &repaired, sealer);
        // Records have a CRC-32. If the block uses the same polynomial, that confirms the correction only for short
        // records.
        let longest = match header.polynomial {
            Polynomial::Castagnoli => usize::MAX,
            Polynomial::Ieee => UNAMBIGUOUS_BYTES_MAX,
        };
        if let Some(raw) = raw.filter(|raw| sealer.is_some() || all_records_intact(raw, longest)) {
            return Some((raw, true));
        }
    }
    if sealer.is_some() {
        return None;
    }
    unpack(header, stored, None).map(|raw| (raw, false))
}

fn unpack(header: &BlockHeader, stored: &[u8], sealer: Option<&Sealer>) -> Option<Bytes> {
    let text = match sealer {
        Some(sealer) => sealer.open(&header.associated_data(), stored)?,
        None => stored.to_vec(),
    };
    let raw = match header.codec {
        Codec::None => text,
        Codec::S2 => {
            let declared_len = minlz::s2::decode_len(&text).ok()?.0;
            if declared_len != header.raw {
                return None;
            }
            minlz::s2::decode(&text).ok()?
        }
    };
    (raw.len() == header.raw).then(|| raw.into())
}

/// Whether `raw` has only intact records, none longer than `longest`.
fn all_records_intact(raw: &[u8], longest: usize) -> bool {
    let mut at = 0;
    while at < raw.len() {
        let Some(view) = RecordView::check(&raw[at..]) else {
            return false;
        };
        if view.stride() > longest {
            return false;
        }
        at += view.stride();
    }
    at == raw.len()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use zeroize::Zeroizing;

    use super::*;
    use crate::crypto::{Cipher, Vault};
    use crate::ids::Seq;
    use crate::record::{self, NewRecord};

    fn records(payloads: &[Vec<u8>]) -> Vec<u8> {
        let mut raw = Vec::new();
        for (n, payload) in (1..).zip(payloads) {
            let new = NewRecord {
                seq: Seq(n),
                subject: b"orders.new",
                payload,
                ..NewRecord::default()
            };
            record::encode(&new, &mut raw).unwrap();
        }
        raw
    }

    fn sealers() -> impl Strategy<Value = Option<Cipher>> {
        prop_oneof![
            Just(None),
            Just(Some(Cipher::ChaCha20Poly1305)),
            Just(Some(Cipher::Aes256Gcm))
        ]
    }

    proptest! {
        #[test]
        fn a_block_reads_back_with_any_bit_flipped(
            payloads in proptest::collection::vec(proptest::collection::vec(0u8..4, 0..200), 1..20),
            compress in any::<bool>(), cipher in sealers(), bit in any::<prop::sample::Index>(),
        ) {
            let raw = records(&payloads);
            let vault = cipher.map(|c| Vault::new(Zeroizing::new([7; 32]), c));
            let made = vault.as_ref().map(|v| v.new_file_key(b"f").unwrap());
            let key = made.as_ref().map_or([9; FILE_KEY_BYTES], |m| m.0.to_bytes());
            let sealer = made.as_ref().map(|m| &m.1);
            let mut block = Vec::new();
            encode(32, &raw, compress, &key, sealer, &mut block).unwrap();
            let read = |block: &[u8]| {
                let header = BlockHeader::read(block).or_else(|| BlockHeader::repair(block)).unwrap();
                decode(&header, &block[HEADER_BYTES..HEADER_BYTES + header.stored], sealer)
            };
            let header = BlockHeader::read(&block).unwrap();
            prop_assert_eq!(header.stride(), block.len());
            prop_assert_eq!(read(&block), Some((Bytes::from(raw.clone()), false)));
            let bit = bit.index((HEADER_BYTES + header.stored) * 8);
            block[bit / 8] ^= 1 << (bit % 8);
            let in_head = bit < HEADER_BYTES * 8;
            prop_assert_eq!(read(&block), Some((Bytes::from(raw), !in_head)));
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(mut bytes in proptest::collection::vec(any::<u8>(), 64..200), raw in 0usize..1000) {
            let mut header = BlockHeader { start: 0, raw, stored: bytes.len() - HEADER_BYTES, codec: Codec::S2, polynomial: Polynomial::Castagnoli, crc: 0, key: [0; FILE_KEY_BYTES] };
            header.write(&mut bytes);
            header.crc = header.polynomial.hash(&bytes[HEADER_BYTES..]);
            prop_assert!(decode(&header, &bytes[HEADER_BYTES..], None).is_none_or(|(found, _)| found.len() == raw));
        }
    }

    #[test]
    fn compressible_blocks_shrink() {
        let raw = records(&vec![b"the same words again and again".to_vec(); 100]);
        let mut block = Vec::new();
        encode(32, &raw, true, &[0; FILE_KEY_BYTES], None, &mut block).unwrap();
        assert!(block.len() * 3 < raw.len(), "{} of {}", block.len(), raw.len());
    }
}
