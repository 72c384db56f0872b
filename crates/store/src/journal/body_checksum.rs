//! The CRC-32C of a large body, computed by the thread that appends it. The body is still in that thread's cache, and
//! the disk would be idle while the journal thread computed it.

use super::bitflip::CASTAGNOLI_POLYNOMIAL;
use super::commit::inline_commit;
use super::commit::layout::body_bytes;
use crate::batch::EntryBody;

/// The polynomial 1. A CRC stores the coefficient of the lowest power in its highest bit.
const ONE: u32 = 1 << 31;

#[derive(Debug, Clone, Copy)]
pub(crate) struct BodyChecksum {
    crc: u32,
    /// The factor by which the body's length shifts the CRC of what precedes it.
    shift: u32,
}

impl BodyChecksum {
    /// Returns `None` for a body small enough for an inline commit, which runs on the appending thread anyway.
    pub(crate) fn if_large(body: &EntryBody) -> Option<Self> {
        let body = body_bytes(body);
        (body.len() > inline_commit::BYTES_MAX).then(|| Self::new(body))
    }

    fn new(body: &[u8]) -> Self {
        // x^(8 * length), by squaring. `crc32c_combine` squares matrices instead, which is 32 times the work.
        let bits = (0..usize::BITS - body.len().leading_zeros()).rev();
        let shift = bits.fold(ONE, |power, bit| match body.len() >> bit & 1 {
            0 => multiply(power, power),
            _ => multiply(multiply(power, power), ONE >> 8),
        });
        Self {
            crc: crc32c::crc32c(body),
            shift,
        }
    }

    /// The CRC-32C of bytes whose CRC-32C is `prefix`, followed by the body.
    pub(super) fn after(self, prefix: u32) -> u32 {
        multiply(prefix, self.shift) ^ self.crc
    }
}

/// Multiplies two polynomials modulo that of the CRC.
fn multiply(a: u32, b: u32) -> u32 {
    (0..u32::BITS).fold(0, |product, bit| {
        let times_x = (product >> 1) ^ ((product & 1) * CASTAGNOLI_POLYNOMIAL);
        times_x ^ ((a >> bit & 1) * b)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_continues_any_checksum(
            prefix: u32,
            pattern in prop::collection::vec(any::<u8>(), 0..50),
            repeats in 0usize..20_000,
        ) {
            let body = pattern.repeat(repeats);
            prop_assert_eq!(BodyChecksum::new(&body).after(prefix), crc32c::crc32c_append(prefix, &body));
        }
    }
}
