//! Finds out whether a consumer's dead letters would come back to it: through its own stream, or through the
//! republishing, sources and dead letters of other streams.

use std::collections::{BTreeMap, BTreeSet};

use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_jsapi::extensions::ConsumerSettings;
use natterjack_jsapi::stream::{StreamConfig, StreamSource};
use natterjack_subject::matches;
use natterjack_subject::transform::Transform;

/// Pairs of stream and subject that a search visits. Transforms can produce ever new subjects.
const VISITS_MAX: usize = 1000;

/// The result of a search.
#[derive(Debug, PartialEq, Eq)]
pub enum Search {
    NoLoop,
    /// The dead letters return by way of these streams.
    Loop(Vec<String>),
    /// The search has to be repeated with the consumers of this stream.
    NeedsConsumers(String),
}

fn transformed(source: &str, destination: &str, subject: &[u8]) -> Option<Vec<u8>> {
    let source = if source.is_empty() { ">" } else { source };
    if destination.is_empty() {
        return matches(subject, source.as_bytes()).then(|| subject.to_vec());
    }
    Transform::new(source, destination)
        .ok()?
        .apply(subject, &mut || 0)
}

/// The subject under which `stream` stores a message that is published on `subject`, if it captures it.
pub(crate) fn captured(stream: &StreamConfig, subject: &[u8]) -> Option<Vec<u8>> {
    stream
        .subjects
        .iter()
        .find(|filter| matches(subject, filter.as_bytes()))?;
    let transform = stream.subject_transform.as_ref();
    Some(
        transform
            .and_then(|t| transformed(&t.src, &t.dest, subject))
            .unwrap_or_else(|| subject.to_vec()),
    )
}

/// The subject under which `source` copies a message on `subject`, if it does.
fn copied(source: &StreamSource, subject: &[u8]) -> Option<Vec<u8>> {
    if source.subject_transforms.is_empty() {
        return transformed(&source.filter_subject, "", subject);
    }
    source
        .subject_transforms
        .iter()
        .find_map(|t| transformed(&t.src, &t.dest, subject))
}

pub(crate) fn wants(consumer: &ConsumerConfig, subject: &[u8]) -> bool {
    let all = consumer.filter_subjects.iter().chain([&consumer.filter_subject]);
    let mut filters = all.filter(|filter| !filter.is_empty()).peekable();
    filters.peek().is_none() || filters.any(|filter| matches(subject, filter.as_bytes()))
}

/// Whether `consumer` gets the messages that are published on `subject` straight from its own `stream`.
#[must_use]
pub fn returns_to_consumer(stream: &StreamConfig, consumer: &ConsumerConfig, subject: &str) -> bool {
    captured(stream, subject.as_bytes()).is_some_and(|stored| wants(consumer, &stored))
}

/// Follows the dead letters of `consumer` of the stream `home` through the account's `streams`. `consumers` has the
/// other consumers by stream, as far as they are known.
#[must_use]
pub fn search(
    streams: &[&StreamConfig],
    consumers: &BTreeMap<String, Vec<ConsumerConfig>>,
    home: &str,
    consumer: &ConsumerConfig,
) -> Search {
    let publish = |subject: &[u8]| {
        streams
            .iter()
            .find_map(|stream| Some((*stream, captured(stream, subject)?)))
    };
    let dead_letter =
        |config: &ConsumerConfig| publish(ConsumerSettings::effective(config).dead_letter?.as_bytes());
    let mut open: Vec<_> = dead_letter(consumer)
        .map(|first| (first, Vec::new()))
        .into_iter()
        .collect();
    let mut visited = BTreeSet::new();
    while let Some(((stream, subject), mut path)) = open.pop() {
        if visited.len() >= VISITS_MAX || !visited.insert((&stream.name, subject.clone())) {
            continue;
        }
        path.push(stream.name.clone());
        if stream.name == home && wants(consumer, &subject) {
            return Search::Loop(path);
        }
        let Some(readers) = consumers.get(&stream.name) else {
            return Search::NeedsConsumers(stream.name.clone());
        };
        let mut next: Vec<_> = readers
            .iter()
            .filter(|c| wants(c, &subject))
            .filter_map(dead_letter)
            .collect();
        let republished = stream
            .republish
            .as_ref()
            .and_then(|r| transformed(&r.src, &r.dest, &subject));
        next.extend(republished.and_then(|subject| publish(&subject)));
        for other in streams {
            let origins = other.mirror.iter().chain(&other.sources);
            let origins = origins.filter(|origin| origin.name == stream.name && origin.external.is_none());
            next.extend(origins.filter_map(|origin| Some((*other, copied(origin, &subject)?))));
        }
        open.extend(next.into_iter().map(|step| (step, path.clone())));
    }
    Search::NoLoop
}

#[cfg(test)]
mod tests {
    use natterjack_jsapi::json::from_slice;

    use super::*;

    fn consumer(filter: &str, target: &str) -> ConsumerConfig {
        let text = format!(
            r#"{{"ack_policy":"explicit","filter_subject":"{filter}","metadata":{{"natterjack.dead_letter":"{target}"}}}}"#
        );
        from_slice(text.as_bytes()).unwrap()
    }

    /// Searches from a consumer of `a.in.>` in the stream A, which has `more_of_a`, beside B with `more_of_b`.
    fn path(target: &str, more_of_a: &str, more_of_b: &str, of_b: Option<ConsumerConfig>) -> Option<String> {
        let stream = |name: &str, more: &str| -> StreamConfig {
            let text = format!(
                r#"{{"name":"{name}","subjects":["{}.>"]{more}}}"#,
                name.to_lowercase()
            );
            from_slice(text.as_bytes()).unwrap()
        };
        let (a, b) = (stream("A", more_of_a), stream("B", more_of_b));
        let consumers = [("A".into(), Vec::new()), ("B".into(), Vec::from_iter(of_b))].into();
        match search(&[&a, &b], &consumers, "A", &consumer("a.in.>", target)) {
            Search::Loop(path) => Some(path.join(" ")),
            Search::NoLoop => None,
            Search::NeedsConsumers(name) => panic!("{name} is known"),
        }
    }

    #[test]
    fn every_way_back_is_found() {
        let transform = r#","subject_transform":{"src":"a.out.>","dest":"a.in.>"}"#;
        let source = r#","sources":[{"name":"B","subject_transforms":[{"src":"b.>","dest":"a.in.>"}]}]"#;
        let republish = r#","republish":{"src":"b.>","dest":"a.in.>"}"#;
        assert_eq!(path("a.in.x", "", "", None).unwrap(), "A");
        assert_eq!(path("a.out.x", transform, "", None).unwrap(), "A");
        assert_eq!(path("b.x", source, "", None).unwrap(), "B A");
        assert_eq!(path("b.x", "", republish, None).unwrap(), "B A");
        assert_eq!(path("b.x", "", "", Some(consumer("", "a.in.x"))).unwrap(), "B A");
    }

    #[test]
    fn filters_break_a_loop() {
        assert_eq!(path("a.out.x", "", "", None), None);
        assert_eq!(path("b.x", r#","sources":[{"name":"B"}]"#, "", None), None);
        assert_eq!(path("b.x", "", "", Some(consumer("b.y", "a.in.x"))), None);
        assert_eq!(path("b.x", "", "", Some(consumer("", "b.x"))), None);
    }
}
