//! A Bloom filter that excludes nearly all absent subjects, with ten bits per subject. All bits of a subject are in one
//! cache line. It is stored with its run.

/// Bits per subject, for a false positive rate of 1 to 2 %.
const BITS: usize = 10;
/// Bits tested per subject.
const PROBES: u32 = 6;
/// Words per cache line, which has all bits of a subject.
const LINE: usize = 8;

const SEED: u64 = 0x9e37_79b9_7f4a_7c15;
const SPREAD: u64 = 0xd6e8_feb8_6659_fd93;

/// Folds a number: the lower half of a product, xored with the upper half.
fn fold(n: u64) -> u64 {
    let wide = u128::from(n) * u128::from(SPREAD);
    let [low, high] = [wide, wide >> 64].map(|half| u64::try_from(half & u128::from(u64::MAX)).unwrap_or(0));
    low ^ high
}

/// Returns the fingerprint of `text` for the filter. It is part of the on-disk format, and so the same in every
/// process.
pub(super) fn fingerprint_of(text: &[u8]) -> u64 {
    let mut fingerprint = SEED.wrapping_mul(text.len() as u64 + 1);
    for piece in text.chunks(8) {
        let mut word = [0; 8];
        word[..piece.len()].copy_from_slice(piece);
        fingerprint = fold(fingerprint ^ u64::from_le_bytes(word));
    }
    fold(fingerprint)
}

#[derive(Debug)]
pub(super) struct Bloom {
    words: Box<[u64]>,
}

impl Bloom {
    /// Restores a filter from its stored words.
    pub(super) fn of_words(words: Box<[u64]>) -> Option<Self> {
        (!words.is_empty() && words.len().is_multiple_of(LINE)).then_some(Self { words })
    }

    pub(super) fn words(&self) -> &[u64] {
        &self.words
    }

    pub(super) fn new(subjects: usize) -> Self {
        let lines = (subjects * BITS).div_ceil(LINE * 64).max(1);
        Self {
            words: vec![0; lines * LINE].into(),
        }
    }

    /// First word of the line for a fingerprint.
    fn line(&self, fingerprint: u64) -> usize {
        // The upper half of the product is evenly distributed over all lines.
        let line = (u128::from(fingerprint) * (self.words.len() / LINE) as u128) >> 64;
        usize::try_from(line).unwrap_or(0) * LINE
    }

    /// Word and bit mask of each probe within a line, each from nine bits of the remixed fingerprint.
    fn probes(fingerprint: u64) -> impl Iterator<Item = (usize, u64)> {
        let mixed = fingerprint.wrapping_mul(SPREAD);
        (0..PROBES).map(move |n| {
            let bits = mixed >> (9 * n + 10);
            (usize::try_from(bits >> 6 & 7).unwrap_or(0), 1 << (bits & 63))
        })
    }

    pub(super) fn insert(&mut self, fingerprint: u64) {
        let line = self.line(fingerprint);
        for (word, bit) in Self::probes(fingerprint) {
            self.words[line + word] |= bit;
        }
    }

    /// Returns `false` only if `fingerprint` was never inserted.
    pub(super) fn may_contain(&self, fingerprint: u64) -> bool {
        let line = self.line(fingerprint);
        let Some(line) = self.words.get(line..line + LINE) else {
            return true;
        };
        Self::probes(fingerprint).all(|(word, bit)| line[word] & bit != 0)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.words.len() * 8
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fingerprint(n: u32) -> u64 {
        fingerprint_of(format!("subject.{n}.of.many").as_bytes())
    }

    #[test]
    fn no_false_negatives_and_few_false_positives() {
        let mut bloom = Bloom::new(10_000);
        (0..10_000).for_each(|n| bloom.insert(fingerprint(n)));
        let read = Bloom::of_words(bloom.words().into()).unwrap();
        assert!((0..10_000).all(|n| read.may_contain(fingerprint(n))));
        let wrong = (10_000..20_000)
            .filter(|n| read.may_contain(fingerprint(*n)))
            .count();
        assert!(wrong < 400, "{wrong} of 10,000");
    }

    #[test]
    fn fingerprints_are_stable() {
        assert_eq!(fingerprint_of(b""), 0xc9d8_74ca_57d9_e055);
        assert_eq!(fingerprint_of(b"orders.new"), 0x9db8_e5b9_c160_21ed);
        assert_ne!(fingerprint_of(b"a"), fingerprint_of(b"a\0"));
    }
}
