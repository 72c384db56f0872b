//! Sorts ids by their texts, optimised for texts with long common prefixes, such as subjects.

use std::cmp::Ordering;

use natterjack_subject::effort;

/// Bytes of a text that are compared as one number.
const KEY_BYTES: usize = 8;
/// Steps of [`effort`] that sorting takes per item.
const SORT_STEPS: usize = 4;

/// Memory per item while sorting, bytes: its number twice, and its key.
pub(crate) const ITEM_BYTES: usize = size_of::<(u64, u32)>() + size_of::<u32>();

/// Returns the length of the common prefix of `a` and `b`, bytes.
pub(crate) fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// First bytes of `text` after `skip` as a number, which sorts like the text.
fn key(text: &[u8], skip: usize) -> u64 {
    let rest = text.get(skip..).unwrap_or_default();
    let len = rest.len().min(KEY_BYTES);
    let mut bytes = [0; KEY_BYTES];
    bytes[..len].copy_from_slice(&rest[..len]);
    u64::from_be_bytes(bytes)
}

/// Sorts numbers by their texts. Skips the common prefix and compares the next bytes as one number stored with the
/// item, so that most comparisons touch no text. Equal texts are in no particular order.
pub(crate) fn sort_by_text<'a>(numbers: &mut [u32], text: impl Fn(u32) -> &'a [u8]) {
    let Some(first) = numbers.first().map(|n| text(*n)) else {
        return;
    };
    effort::spend(numbers.len() * SORT_STEPS);
    let common = numbers.iter().fold(first.len(), |common, n| {
        common_prefix_len(&first[..common], text(*n))
    });
    let mut keyed: Vec<(u64, u32)> = numbers.iter().map(|n| (key(text(*n), common), *n)).collect();
    keyed.sort_unstable_by(|a, b| match a.0.cmp(&b.0) {
        Ordering::Equal => text(a.1).cmp(text(b.1)),
        other => other,
    });
    numbers
        .iter_mut()
        .zip(keyed)
        .for_each(|(n, (_, sorted))| *n = sorted);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn sorts_as_texts_compare(texts in proptest::collection::vec("(ab\\.){0,3}[a\\x00-\\x02]{0,12}", 0..40)) {
            let mut numbers: Vec<u32> = (0..u32::try_from(texts.len()).unwrap()).collect();
            sort_by_text(&mut numbers, |n| texts[n as usize].as_bytes());
            let sorted: Vec<&str> = numbers.iter().map(|n| texts[*n as usize].as_str()).collect();
            let mut expected: Vec<&str> = texts.iter().map(String::as_str).collect();
            expected.sort_unstable();
            prop_assert_eq!(sorted, expected);
        }
    }
}
