//! Writes counts for people.

use std::fmt::Display;

/// Formats `number` with thousands separators.
#[must_use]
pub fn thousands(number: impl Into<u128>) -> String {
    let digits = number.into().to_string();
    let mut grouped = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    grouped
}

/// Formats `count` with the singular `noun` or its plural.
#[must_use]
pub fn plural(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    match noun.strip_suffix('y') {
        _ if count == "1" => format!("1 {noun}"),
        Some(stem) if !stem.ends_with(['a', 'e', 'o']) => format!("{count} {stem}ies"),
        _ => format!("{count} {noun}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digits_are_grouped_in_threes() {
        let texts = [7_u64, 999, 1000, 1_234_567].map(thousands);
        assert_eq!(texts, ["7", "999", "1,000", "1,234,567"]);
    }

    #[test]
    fn nouns_agree_with_their_count() {
        let texts = [
            plural(0, "key"),
            plural(1, "entry"),
            plural(2, "entry"),
            plural(1.0, "peer"),
        ];
        assert_eq!(texts, ["0 keys", "1 entry", "2 entries", "1 peer"]);
    }
}
