//! Skip scan: finds the subjects that match a wildcard filter in a sorted list without visiting those in between. For
//! `orders.*.open`, the next candidate after `orders.17.closed` is `orders.17.open`, and after that everything that
//! starts with `orders.17.` is skipped. Does no I/O.

use std::ops::Range;

use natterjack_subject::{Filter, effort, tokens};

/// Position of the next match for a filter, relative to a subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// The subject matches.
    Match,
    /// The subject does not match, nor does anything before the returned text.
    SkipTo,
    /// Neither the subject nor anything after it matches.
    End,
}

fn put(out: &mut Vec<u8>, parts: [&[u8]; 3]) {
    out.clear();
    parts.into_iter().for_each(|part| out.extend_from_slice(part));
}

/// Checks whether `text` matches `filter`; if not, writes the next candidate to `from`.
pub(crate) fn next(filter: &Filter, text: &[u8], from: &mut Vec<u8>) -> Next {
    effort::spend_on(text.len());
    let (mut wanted, mut actual) = (tokens(filter.as_bytes()).peekable(), tokens(text));
    // Start of the current token, and end of the last one that a wildcard matched.
    let (mut at, mut wildcard_end) = (0, None);
    loop {
        let (token, found) = match (wanted.next(), actual.next()) {
            (None, None) | (Some(b">"), Some(_)) => return Next::Match,
            // Everything with this prefix has too many tokens: `/` sorts after `.`.
            (None, Some(_)) => {
                put(from, [&text[..at - 1], b"/", b""]);
                return Next::SkipTo;
            }
            (Some(_), None) => {
                // If the last token is a wildcard, a longer token such as `a-` sorts before the dot after `a`.
                let suffix: &[u8] = if wildcard_end == Some(text.len()) {
                    b"\0"
                } else {
                    b"."
                };
                put(from, [text, suffix, b""]);
                return Next::SkipTo;
            }
            (Some(token), Some(found)) => (token, found),
        };
        let end = at + found.len();
        if token == b"*" {
            wildcard_end = Some(end);
        } else if token != found {
            let rest: &[u8] = if wanted.peek().is_some() { b"." } else { b"" };
            put(from, [&text[..at], token, rest]);
            if from.as_slice() > text {
                return Next::SkipTo;
            }
            let Some(wildcard_end) = wildcard_end else {
                return Next::End;
            };
            put(from, [&text[..wildcard_end], b"/", b""]);
            return Next::SkipTo;
        }
        at = end + 1;
    }
}

/// Galloping search: returns the first index of `range` for which `is_before` is false. It must be true for all earlier
/// indexes. Fastest when the result is near the start.
pub(crate) fn seek(range: Range<usize>, is_before: impl Fn(usize) -> bool) -> usize {
    let (mut start, mut step) = (range.start, 1);
    while start + step < range.end && is_before(start + step) {
        start += step;
        step *= 2;
    }
    let mut end = range.end.min(start + step);
    while start < end {
        let middle = usize::midpoint(start, end);
        if is_before(middle) {
            start = middle + 1;
        } else {
            end = middle;
        }
    }
    start
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn matching(filter: &Filter, subjects: &[String]) -> (Vec<String>, usize) {
        let (mut found, mut visited, mut at, mut from) = (Vec::new(), 0, 0, Vec::new());
        while let Some(text) = subjects.get(at) {
            visited += 1;
            at += 1;
            match next(filter, text.as_bytes(), &mut from) {
                Next::Match => found.push(text.clone()),
                Next::SkipTo => {
                    assert!(from.as_slice() > text.as_bytes());
                    at = seek(at..subjects.len(), |n| subjects[n].as_bytes() < from.as_slice());
                }
                Next::End => break,
            }
        }
        (found, visited)
    }

    #[test]
    fn subjects_that_cannot_match_are_skipped() {
        let subjects: BTreeSet<String> = (0..100_000)
            .map(|n| format!("k.{}.{}.a", n % 100, n / 100))
            .collect();
        let subjects: Vec<String> = subjects.into_iter().collect();
        let filter = Filter::parse(b"k.*.11.a").unwrap();
        let (found, visited) = matching(&filter, &subjects);
        assert_eq!(found.len(), 100);
        assert!(visited <= 400, "{visited}");
    }

    proptest! {
        #[test]
        fn skipping_misses_no_match(
            // `-` sorts before the dot, the letters after it.
            subjects in proptest::collection::btree_set("[ab-]{1,2}(\\.[ab-]{1,2}){0,3}", 0..60),
            filter in proptest::collection::vec(prop_oneof!["[ab-]{1,2}", Just("*".to_owned())], 1..5),
            is_open in any::<bool>(),
        ) {
            let mut filter = filter.join(".");
            if is_open {
                filter.push_str(".>");
            }
            let filter = Filter::parse(filter.as_bytes()).unwrap();
            let subjects: Vec<String> = subjects.into_iter().collect();
            let expected: Vec<String> = subjects.iter().filter(|s| filter.matches(s.as_bytes())).cloned().collect();
            prop_assert_eq!(matching(&filter, &subjects).0, expected);
        }
    }
}
