//! Finds the subject to publish on, so that a stream stores a message under the subject that the original had.

use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_jsapi::stream::StreamConfig;
use natterjack_subject::transform::Transform;
use natterjack_subject::{is_valid_literal, matches};

/// Stands for a token that the transform has dropped.
const FILLER: &str = "_";

/// Whether the filters of `consumer` match `subject`.
pub(super) fn reads(consumer: &ConsumerConfig, subject: &str) -> bool {
    let filters = consumer.filter_subjects.iter().chain([&consumer.filter_subject]);
    let mut filters = filters.filter(|filter| !filter.is_empty()).peekable();
    filters.peek().is_none() || filters.any(|filter| matches(subject.as_bytes(), filter.as_bytes()))
}

/// A subject that `stream` captures and stores as `stored`, or why the message cannot reach `consumer` again.
pub(super) fn find(
    stream: &StreamConfig,
    consumer: &ConsumerConfig,
    stored: &str,
) -> Result<String, &'static str> {
    if stored.contains(char::REPLACEMENT_CHARACTER) || !is_valid_literal(stored.as_bytes()) {
        return Err("it is not a valid subject");
    }
    if !reads(consumer, stored) {
        return Err("the consumer no longer reads that subject");
    }
    let transform = stream.subject_transform.as_ref();
    let transform = transform.and_then(|rule| Transform::new(&rule.src, &rule.dest).ok());
    let leads_back = |subject: &String| {
        let subject = subject.as_bytes();
        let result = transform
            .as_ref()
            .and_then(|rule| Some((rule.apply(subject, &mut || 0)?, rule.is_random())));
        is_valid_literal(subject)
            && stream
                .subjects
                .iter()
                .any(|filter| matches(subject, filter.as_bytes()))
            && match result {
                Some((result, is_random)) => !is_random && result == stored.as_bytes(),
                None => subject == stored.as_bytes(),
            }
    };
    let inverses = transform
        .iter()
        .flat_map(|rule| inverses(rule, &stream.subjects, stored));
    let found = std::iter::once(stored.to_owned())
        .chain(inverses)
        .find(leads_back);
    found.ok_or("no subject of the stream leads to that subject")
}

/// Subjects that `transform` may turn into `stored`. The caller has to verify them.
///
/// A probe with one marker byte for each `*` shows where the wildcards end up. If `stored` has more tokens than the
/// probe's result, they belong to `>`, or else to a token that was sliced, or split at a delimiter.
fn inverses(transform: &Transform, captured: &[String], stored: &str) -> Vec<String> {
    let source = String::from_utf8_lossy(transform.source());
    let source: Vec<&str> = source.split('.').collect();
    let markers = (0x80..=u8::MAX).map(|marker| vec![marker]);
    let probe: Vec<Vec<u8>> = (source.iter().zip(markers))
        .map(|(token, marker)| {
            if matches!(*token, "*" | ">") {
                marker
            } else {
                token.as_bytes().to_vec()
            }
        })
        .collect();
    let result = transform.apply(&probe.join(&b'.'), &mut || 0).unwrap_or_default();
    let result: Vec<&[u8]> = result.split(|byte| *byte == b'.').collect();
    let stored: Vec<&str> = stored.split('.').collect();
    let Some(extra) = stored.len().checked_sub(result.len()) else {
        return Vec::new();
    };
    let mut joiners = vec![String::new(), ".".to_owned()];
    let delimiters = transform
        .destination()
        .iter()
        .filter(|byte| byte.is_ascii_punctuation());
    joiners.extend(delimiters.map(|byte| char::from(*byte).to_string()));
    // `wide` is the position in `result` that takes the extra tokens.
    let build = |wide: usize, joiner: &str, pattern: &str| {
        let token = |(index, (token, marker)): (usize, (&&str, &Vec<u8>))| {
            if !matches!(*token, "*" | ">") {
                return (*token).to_owned();
            }
            match result.iter().position(|part| *part == marker.as_slice()) {
                Some(at) if at == wide => stored[at..=at + extra].join(joiner),
                Some(at) => stored[if at < wide { at } else { at + extra }].to_owned(),
                None => {
                    let literal = pattern
                        .split('.')
                        .nth(index)
                        .filter(|part| !matches!(*part, "*" | ">"));
                    literal.unwrap_or(FILLER).to_owned()
                }
            }
        };
        source
            .iter()
            .zip(&probe)
            .enumerate()
            .map(token)
            .collect::<Vec<_>>()
            .join(".")
    };
    let mut subjects = Vec::new();
    for pattern in captured {
        if extra == 0 {
            subjects.push(build(0, "", pattern));
            continue;
        }
        for wide in 0..result.len() {
            subjects.extend(joiners.iter().map(|joiner| build(wide, joiner, pattern)));
        }
    }
    subjects
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::session::from_value;

    fn route(captured: &str, src: &str, dest: &str, stored: &str) -> Option<String> {
        let stream = json!({"subjects": [captured], "subject_transform": {"src": src, "dest": dest}});
        find(&from_value(&stream).unwrap(), &ConsumerConfig::default(), stored).ok()
    }

    #[test]
    fn transforms_are_undone() {
        for (captured, src, dest, stored, published) in [
            ("a.>", "a.>", "b.>", "b.1.2", "a.1.2"),
            ("a.>", "a.>", "a.x.>", "a.x.1", "a.1"),
            ("a.>", "", "x.>", "x.a.1", "a.1"),
            ("a.>", "a.b.*", "b.$1", "a.c", "a.c"),
            ("a.*.*", "a.*.*", "a.$2.{{wildcard(1)}}", "a.2.1", "a.1.2"),
            ("a.*", "a.*", "a.{{partition(1,1)}}.$1", "a.0.k", "a.k"),
            ("a.eu.*", "a.*.*", "b.$2", "b.1", "a.eu.1"),
            ("a.*", "a.*", "b.{{split(1,-)}}.z", "b.x.y.z", "a.x-y"),
            ("a.*", "a.*", "b.{{slicefromleft(1,2)}}", "b.12.34.5", "a.12345"),
        ] {
            assert_eq!(
                route(captured, src, dest, stored).as_deref(),
                Some(published),
                "{dest}"
            );
        }
    }

    #[test]
    fn a_message_never_returns_under_another_subject() {
        assert_eq!(route("a.*", "a.*", "b.$1", "a.1"), None);
        assert_eq!(route("a.*", "a.*", "b.$1", "sourced.1"), None);
        assert_eq!(route("a.*", "a.*", "b.{{random(3)}}.$1", "b.0.1"), None);
    }
}
