//! The ordering key of a message, and the lookup of a key's messages in the subject index.
//!
//! A subject key doubles as the pattern of its tail. With `tokens:2,3`, the key of `orders.eu.7.paid` is `*.eu.7.>`,
//! where `>` stands for any number of tokens, also none.

use std::ops::ControlFlow;

use natterjack_jsapi::extensions::OrderBy;
use natterjack_store::{MsgStore, Seq};
use natterjack_subject::{Filter, FilterSet, is_valid_literal, tokens};
use sha2::{Digest as _, Sha256};

/// Longer header values are shortened to this many bytes and a digest, to bound the memory of a key.
const HEADER_KEY_BYTES: usize = 128;

/// Writes the key of a message to `key`. Returns `false` if it has none.
pub(crate) fn write_key(order: &OrderBy, subject: &[u8], headers: &[u8], key: &mut Vec<u8>) -> bool {
    key.clear();
    match order {
        OrderBy::Header(name) => {
            let Some(value) = header(headers, name) else {
                return false;
            };
            key.extend_from_slice(value.get(..HEADER_KEY_BYTES).unwrap_or(value));
            if value.len() > HEADER_KEY_BYTES {
                key.extend_from_slice(&Sha256::digest(value));
            }
        }
        OrderBy::Tokens(positions) if mask_tokens(subject, positions, key).is_some() => {}
        _ => {
            key.clear();
            key.extend_from_slice(subject);
        }
    }
    true
}

/// The first value of the header `name`, unless it is empty. The name may have any case, but the exact one goes first.
fn header<'a>(block: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let find = |is_same: fn(&[u8], &[u8]) -> bool| {
        memchr::memchr_iter(b'\n', block).find_map(|at| {
            let (field, rest) = block[at.saturating_add(1)..].split_at_checked(name.len())?;
            rest.strip_prefix(b":")
                .filter(|_| is_same(field, name.as_bytes()))
        })
    };
    let rest = find(<[u8]>::eq).or_else(|| find(<[u8]>::eq_ignore_ascii_case))?;
    Some(rest[..memchr::memchr(b'\n', rest)?].trim_ascii()).filter(|value| !value.is_empty())
}

/// Appends the pattern that has the tokens of `subject` at the ascending `positions`; `None` if it lacks one.
fn mask_tokens(subject: &[u8], positions: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let mut rest = tokens(subject);
    for position in 1..=*positions.last()? {
        let token = rest.next()?;
        out.extend_from_slice(if positions.contains(&position) {
            token
        } else {
            b"*"
        });
        out.push(b'.');
    }
    out.push(b'>');
    Some(())
}

/// The pattern of `subject` with wildcards where the pattern `shape` has them.
pub(crate) fn mask_like(subject: &[u8], shape: &[u8]) -> Option<Vec<u8>> {
    let literals = (1..=u8::MAX)
        .zip(tokens(shape))
        .filter(|(_, token)| !matches!(*token, b"*" | b">"));
    let positions: Vec<u8> = literals.map(|(position, _)| position).collect();
    let mut pattern = Vec::new();
    mask_tokens(subject, &positions, &mut pattern).map(|()| pattern)
}

/// Whether `key` is a pattern that matches exactly the subjects with that key. It is not for a header key, nor if a
/// publisher has put a wildcard into the subject.
pub(crate) fn is_pattern(order: &OrderBy, key: &[u8]) -> bool {
    match order {
        OrderBy::Header(_) => false,
        OrderBy::Tokens(positions) => {
            let all: Vec<&[u8]> = tokens(key).collect();
            let token = |position: &u8| all.get(usize::from(*position).checked_sub(1)?).copied();
            let chosen: Option<Vec<&[u8]>> = positions.iter().map(token).collect();
            chosen.map_or_else(
                || is_valid_literal(key),
                |chosen| chosen.into_iter().all(is_valid_literal),
            )
        }
        _ => is_valid_literal(key),
    }
}

/// The filter for the subjects that match both `a` and `b`.
fn intersect(a: &[u8], b: &[u8]) -> Option<Filter> {
    let (mut a, mut b, mut both) = (tokens(a), tokens(b), Vec::new());
    loop {
        match (a.next(), b.next()) {
            (None, None) => break,
            (Some(b">"), Some(token)) => both.extend(std::iter::once(token).chain(b.by_ref())),
            (Some(token), Some(b">")) => both.extend(std::iter::once(token).chain(a.by_ref())),
            (Some(b"*"), Some(token)) | (Some(token), Some(b"*")) => both.push(token),
            (Some(one), Some(other)) if one == other => both.push(one),
            _ => return None,
        }
    }
    Filter::parse(&both.join(&b'.')).ok()
}

/// The filter for the messages of a tail that a consumer with `filters` wants; `None` if it wants none.
pub(crate) fn tail_filter(pattern: &[u8], filters: &FilterSet) -> Option<FilterSet> {
    let all = [Filter::all()];
    let filters = if filters.is_all() {
        &all[..]
    } else {
        filters.filters()
    };
    let parts = pattern.strip_suffix(b".>").into_iter().chain([pattern]);
    let mut both: Vec<Filter> = parts
        .flat_map(|part| {
            filters
                .iter()
                .filter_map(move |filter| intersect(part, filter.as_bytes()))
        })
        .collect();
    both.sort_by(|a, b| a.as_bytes().cmp(b.as_bytes()));
    both.dedup();
    (!both.is_empty()).then(|| FilterSet::new(both))
}

/// The first messages of a tail.
#[derive(Debug, Default)]
pub struct TailPart {
    pub seqs: Vec<u64>,
    /// The message after them, if the tail has more.
    pub next: Option<u64>,
}

/// Finds the first `max` messages of the tail with `pattern`, which covers the sequences `seqs`.
pub fn read_tail(
    store: &dyn MsgStore,
    pattern: &[u8],
    filters: &FilterSet,
    seqs: &std::ops::Range<u64>,
    max: usize,
) -> TailPart {
    let mut part = TailPart::default();
    let Some(filter) = tail_filter(pattern, filters) else {
        return part;
    };
    store.scan_meta(&filter, Seq(seqs.start), &mut |message| {
        let seq = message.seq().0;
        if seq < seqs.end && part.seqs.len() < max {
            part.seqs.push(seq);
            return ControlFlow::Continue(());
        }
        part.next = Some(seq).filter(|seq| *seq < seqs.end);
        ControlFlow::Break(())
    });
    part
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(order: &str, subject: &str, headers: &str) -> Option<Vec<u8>> {
        let mut key = Vec::new();
        write_key(
            &order.parse().unwrap(),
            subject.as_bytes(),
            headers.as_bytes(),
            &mut key,
        )
        .then_some(key)
    }

    #[test]
    fn a_tail_matches_exactly_the_wanted_subjects_of_its_key() {
        let subjects = [
            "a",
            "a.b",
            "a.c",
            "x.b",
            "a.b.c",
            "x.b.c",
            "a.c.c",
            "a.b.c.d",
            "x.b.y.d",
            "a.b.c.d.e",
        ];
        for order in ["subject", "tokens:1", "tokens:2", "tokens:2,4"] {
            for filters in [&[][..], &["a.>"], &["*.b.c", "x.>"], &["*.*"]] {
                let filters = filters.iter().map(|f| Filter::parse(f.as_bytes()).unwrap());
                let filters = FilterSet::new(filters.collect());
                let pairs = subjects.iter().flat_map(|a| subjects.map(|b| (*a, b)));
                for (one, other) in pairs {
                    let pattern = key(order, one, "").unwrap();
                    assert!(is_pattern(&order.parse().unwrap(), &pattern));
                    let is_wanted =
                        key(order, other, "").unwrap() == pattern && filters.matches(other.as_bytes());
                    let matches =
                        tail_filter(&pattern, &filters).is_some_and(|f| f.matches(other.as_bytes()));
                    assert_eq!(matches, is_wanted, "{order}: {one} and {other} under {filters:?}");
                }
            }
        }
    }

    #[test]
    fn wildcards_in_a_subject_make_no_pattern() {
        for (order, subject) in [("subject", "a.*"), ("tokens:2", "a.*.b"), ("tokens:3", "a.>")] {
            assert!(!is_pattern(
                &order.parse().unwrap(),
                &key(order, subject, "").unwrap()
            ));
        }
    }

    #[test]
    fn a_header_key_is_the_first_value_and_bounded() {
        let of = |fields: &str| key("header:K", "a", &format!("NATS/1.0\r\n{fields}\r\n"));
        assert_eq!(of("XK: 0\r\nKK: 1\r\nK:  2 \r\nK: 3\r\n").unwrap(), b"2");
        assert_eq!((of("L: 1\r\n"), of("K: \r\n")), (None, None));
        assert_eq!(of("k: 1\r\n").unwrap(), b"1");
        assert_eq!(
            of("k: 1\r\nK: 2\r\n").unwrap(),
            b"2",
            "stored locks have this key"
        );
        let long = |last: char| of(&format!("K: {}{last}\r\n", "x".repeat(5000))).unwrap();
        assert!(long('a') != long('b') && long('a').len() < 200);
    }
}
