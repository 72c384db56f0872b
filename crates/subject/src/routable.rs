//! The one place where text becomes a subject that may be routed.
//!
//! The protocol parsers split their lines at white space and limit their length. Text from JSON, a header, a backup, a JWT
//! or a transform has had neither check, and could add arguments or whole operations to the line that carries it.

use crate::token::{is_literal, is_valid_subject};

/// Longest subject from such text, in bytes. Four times the default `max_control_line`, and small enough that a
/// destination, a stored subject and an ack subject together fit a line between servers.
pub const SUBJECT_LEN_MAX: usize = 16 * 1024;

/// Why a text cannot be routed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unroutable {
    /// It is longer than [`SUBJECT_LEN_MAX`].
    #[error("subject is longer than {SUBJECT_LEN_MAX} bytes")]
    TooLong,
    /// It has an empty token, white space, or `>` before the end.
    #[error("invalid subject")]
    Invalid,
    /// It has a wildcard where a literal subject is needed.
    #[error("invalid subject: wildcard not allowed")]
    Wildcard,
}

/// A valid subject of at most [`SUBJECT_LEN_MAX`] bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Routable<'a>(&'a [u8]);

impl<'a> Routable<'a> {
    /// Parses a subject that may have wildcards.
    ///
    /// # Errors
    /// It is too long or invalid.
    pub fn filter(text: &'a (impl AsRef<[u8]> + ?Sized)) -> Result<Self, Unroutable> {
        let text = text.as_ref();
        if text.len() > SUBJECT_LEN_MAX {
            Err(Unroutable::TooLong)
        } else if is_valid_subject(text) {
            Ok(Self(text))
        } else {
            Err(Unroutable::Invalid)
        }
    }

    /// Parses a subject to publish to.
    ///
    /// # Errors
    /// It is too long or invalid, or has a wildcard.
    pub fn literal(text: &'a (impl AsRef<[u8]> + ?Sized)) -> Result<Self, Unroutable> {
        let subject = Self::filter(text)?;
        is_literal(subject.0)
            .then_some(subject)
            .ok_or(Unroutable::Wildcard)
    }

    /// Its bytes.
    #[must_use]
    pub const fn as_bytes(self) -> &'a [u8] {
        self.0
    }
}

/// Whether `text` stays exactly one argument in a protocol line. This also holds for the malformed subjects, such as
/// `a..b`, that clients may publish to.
#[inline]
#[must_use]
pub fn is_argument(text: &[u8]) -> bool {
    // Runs for every message. The minimum is vectorised, and rules out all separators in nearly every subject.
    let lowest = text.iter().fold(u8::MAX, |lowest, byte| lowest.min(*byte));
    let is_separator = |byte: &u8| matches!(byte, b' ' | b'\t' | b'\r' | b'\n');
    !text.is_empty() && (lowest > b' ' || !text.iter().any(is_separator))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_that_would_change_a_protocol_line_is_refused() {
        for text in ["", "a b", "a\tb", "a\rb", "a\nb", " a", "a\r\nPING"] {
            assert_eq!(Routable::filter(text), Err(Unroutable::Invalid), "{text:?}");
            assert!(!is_argument(text.as_bytes()), "{text:?}");
        }
        for text in ["a..b", ">.a", "a\x0cb"] {
            assert_eq!(Routable::filter(text), Err(Unroutable::Invalid), "{text:?}");
            assert!(is_argument(text.as_bytes()), "{text:?}");
        }
    }

    #[test]
    fn only_a_filter_may_have_wildcards() {
        assert_eq!(Routable::filter("a.*").map(Routable::as_bytes), Ok(&b"a.*"[..]));
        assert_eq!(Routable::literal("a.*"), Err(Unroutable::Wildcard));
        assert!(Routable::literal("a.b*").is_ok());
    }

    #[test]
    fn the_length_is_limited() {
        assert!(Routable::literal(&"a".repeat(SUBJECT_LEN_MAX)).is_ok());
        let longer = "a".repeat(SUBJECT_LEN_MAX + 1);
        assert_eq!(Routable::literal(&longer), Err(Unroutable::TooLong));
    }
}
