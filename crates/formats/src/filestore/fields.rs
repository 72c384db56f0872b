//! Bounds-checked little-endian integers and Go varints.

use prost::encoding::{decode_varint, encode_varint};

/// A cursor over the unread bytes.
#[derive(Debug, Clone)]
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl<'a> Fields<'a> {
    pub(super) fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (taken, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*taken)
    }

    pub(super) fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_le_bytes)
    }

    pub(super) fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    pub(super) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    pub(super) fn uvarint(&mut self) -> Option<u64> {
        decode_varint(&mut self.0).ok()
    }

    pub(super) fn varint(&mut self) -> Option<i64> {
        let n = self.uvarint()?;
        Some((n >> 1).cast_signed() ^ -(n & 1).cast_signed())
    }
}

pub(super) fn put_varint(out: &mut Vec<u8>, n: i64) {
    encode_varint(((n << 1) ^ (n >> 63)).cast_unsigned(), out);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn numbers_are_read_back(a in any::<u64>(), b in any::<i64>()) {
            let mut out = Vec::new();
            encode_varint(a, &mut out);
            put_varint(&mut out, b);
            let mut fields = Fields(&out);
            prop_assert_eq!((fields.uvarint(), fields.varint(), fields.uvarint()), (Some(a), Some(b), None));
        }
    }
}
