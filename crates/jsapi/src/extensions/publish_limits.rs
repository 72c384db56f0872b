//! Carries a requester's publish permissions to the server that handles the request.
//!
//! A dead-letter subject makes the server publish on behalf of the consumer's creator, whose permissions only the
//! server of that client knows. Each server that a request enters through a restricted connection therefore adds a
//! [`HEADER`]. The subject must pass all of them, so a client that sets the header only restricts itself.

use natterjack_subject::matches;

use super::DEAD_LETTER;
use crate::consumer::CreateRequest;
use crate::json;

/// Lists the allowed subjects, each after a `+`, and the denied ones, each after a `-`, separated by spaces.
pub const HEADER: &str = "Natterjack-Publish-Limits";

/// The part of an API subject after `$JS.API.` or `$JS.<domain>.API.`.
#[inline]
pub(super) fn call(subject: &[u8]) -> Option<&[u8]> {
    let rest = subject.strip_prefix(b"$JS.")?;
    let after_domain = || rest[rest.iter().position(|b| *b == b'.')?..].strip_prefix(b".API.");
    rest.strip_prefix(b"API.").or_else(after_domain)
}

/// Whether a request on `subject` creates consumers.
#[inline]
#[must_use]
pub fn creates_consumers(subject: &[u8]) -> bool {
    let calls: [&[u8]; 3] = [
        b"CONSUMER.CREATE.",
        b"CONSUMER.DURABLE.CREATE.",
        b"STREAM.RESTORE.",
    ];
    call(subject).is_some_and(|call| calls.iter().any(|prefix| call.starts_with(prefix)))
}

/// Whether a request that [`creates_consumers`] may name a dead-letter subject. The consumers of a restore come later.
#[must_use]
pub fn may_name_subject(subject: &[u8], body: &[u8]) -> bool {
    call(subject).is_some_and(|call| call.starts_with(b"STREAM.")) || with_dead_letter(body).is_some()
}

/// Parses a consumer create request, if it names a dead-letter subject. Accepts every body that the API accepts.
#[must_use]
pub fn with_dead_letter(body: &[u8]) -> Option<CreateRequest> {
    let parsed = json::from_request::<CreateRequest>(body, "", true).or_else(|_| json::from_whole(body, ""));
    parsed
        .ok()
        .filter(|request| request.config.metadata.contains_key(DEAD_LETTER))
}

/// Encodes the value of a [`HEADER`].
pub fn encode<'a>(allow: impl Iterator<Item = &'a [u8]>, deny: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let entries = allow
        .map(|filter| (b'+', filter))
        .chain(deny.map(|filter| (b'-', filter)));
    let entries: Vec<Vec<u8>> = entries.map(|(sign, filter)| [&[sign], filter].concat()).collect();
    entries.join(&b' ')
}

/// Whether the `value` of a [`HEADER`] allows publishing to `subject`.
#[must_use]
pub fn allows(value: &[u8], subject: &[u8]) -> bool {
    let is_listed = |sign: u8| {
        let mut filters = value
            .split(|b| *b == b' ')
            .filter_map(|entry| entry.strip_prefix(&[sign]));
        filters.any(|filter| matches(subject, filter))
    };
    is_listed(b'+') && !is_listed(b'-')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_must_be_allowed_and_not_denied() {
        let value = encode([&b"a.>"[..], b"b"].into_iter(), [&b"a.x"[..]].into_iter());
        let allowed = ["a.y", "b", "a.x", "c"].map(|subject| allows(&value, subject.as_bytes()));
        assert_eq!(allowed, [true, true, false, false]);
        assert!(!allows(b"", b"a"));
    }

    #[test]
    fn every_spelling_of_a_request_is_recognized() {
        assert!(creates_consumers(b"$JS.hub.API.CONSUMER.DURABLE.CREATE.S.c"));
        assert!(!creates_consumers(b"$JS.API.CONSUMER.MSG.NEXT.S.c"));
        for body in [
            r#"{"CONFIG":{"Metadata":{"natterjack.dead\u005fletter":"x"}}}"#,
            r#"{"unknown":1,"config":{"metadata":{"natterjack.dead_letter":"x"}}}"#,
            r#"{"config":{}} {"config":{"metadata":{"natterjack.dead_letter":"x"}}}"#,
        ] {
            assert!(with_dead_letter(body.as_bytes()).is_some(), "{body}");
        }
    }
}
