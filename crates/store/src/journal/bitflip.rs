//! Corrects single-bit errors with a CRC. In up to half a gigabyte, a CRC identifies any single flipped bit. But a
//! multi-bit error can look like a different single-bit error, the more likely the longer the data. So a correction
//! must be confirmed by a checksum with another [`Polynomial`] or by an authentication tag, unless the data is at most
//! [`UNAMBIGUOUS_BYTES_MAX`] long.

/// Maximum length of data in which a flipped bit is searched.
const BYTES_MAX: usize = 32 * 1024 * 1024;

/// Maximum length, in bytes, for which CRC-32 alone is trusted: it detects every three-bit error in up to 91,607 bits,
/// so two flipped bits never look like a single one. Three flipped bits do in one of 100,000 cases.
pub(crate) const UNAMBIGUOUS_BYTES_MAX: usize = 4 * 1024;

/// Polynomial of a CRC. Damage that looks like a single flipped bit under one polynomial does not under the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Polynomial {
    /// CRC-32 (IEEE 802.3): records, headers, small files.
    Ieee,
    /// CRC-32C (Castagnoli): frames and blocks that hold records.
    Castagnoli,
}

impl Polynomial {
    const fn table(self) -> &'static [u32; 256] {
        match self {
            Self::Ieee => &IEEE,
            Self::Castagnoli => &CASTAGNOLI,
        }
    }

    /// The checksum of `bytes`.
    pub(crate) fn hash(self, bytes: &[u8]) -> u32 {
        match self {
            Self::Ieee => crc32fast::hash(bytes),
            Self::Castagnoli => crc32c::crc32c(bytes),
        }
    }
}

pub(super) const CASTAGNOLI_POLYNOMIAL: u32 = 0x82f6_3b78;

static IEEE: [u32; 256] = table(0xedb8_8320);
static CASTAGNOLI: [u32; 256] = table(CASTAGNOLI_POLYNOMIAL);

const fn table(polynomial: u32) -> [u32; 256] {
    let mut table = [0; 256];
    let mut n: u32 = 0;
    while n < 256 {
        let mut c = n;
        let mut k = 0;
        while k < 8 {
            c = if c & 1 == 1 { polynomial ^ (c >> 1) } else { c >> 1 };
            k += 1;
        }
        table[n as usize] = c;
        n += 1;
    }
    table
}

/// Locates a single flipped bit within the last `bytes` bytes that the checksum covers. Returns the byte's offset in
/// that range and the bit's number. `difference` is the XOR of the expected and the actual checksum.
pub(crate) fn find_flipped_bit(polynomial: Polynomial, bytes: usize, difference: u32) -> Option<(usize, u8)> {
    if difference == 0 || bytes > BYTES_MAX {
        return None;
    }
    let table = polynomial.table();
    let mut states: [u32; 8] = std::array::from_fn(|bit| table[1 << bit]);
    for at in (0..bytes).rev() {
        for (bit, state) in (0u8..8).zip(&mut states) {
            if *state == difference {
                return Some((at, bit));
            }
            *state = (*state >> 8) ^ table[(*state & 0xff) as usize];
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_is_found() {
        let intact: Vec<u8> = (0..100u8).map(|n| n.wrapping_mul(37)).collect();
        for polynomial in [Polynomial::Ieee, Polynomial::Castagnoli] {
            let expected = polynomial.hash(&intact);
            for bit in 0..intact.len() * 8 {
                let mut damaged = intact.clone();
                damaged[bit / 8] ^= 1 << (bit % 8);
                let difference = expected ^ polynomial.hash(&damaged);
                let position = find_flipped_bit(polynomial, damaged.len(), difference);
                assert_eq!(position, Some((bit / 8, u8::try_from(bit % 8).unwrap())));
            }
            assert_eq!(find_flipped_bit(polynomial, intact.len(), 0), None);
        }
    }
}
