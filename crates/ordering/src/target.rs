//! Finds out whether the stream behind a dead-letter subject would keep the copies and confirm them.

use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_jsapi::stream::{Retention, StreamConfig};

use crate::loops::{captured, wants};

/// Bytes that a dead letter is larger than its original, at least.
const ADDED_BYTES_MIN: i64 = 350;

/// Why a target behind a stream export does not work.
pub const ONLY_EXPORTED: &str =
    "only a stream export carries the subject, and no ack can return through that; use a service import";

/// The one of `streams` that captures `subject`.
#[must_use]
pub fn capturing<'a>(streams: &[&'a StreamConfig], subject: &str) -> Option<&'a StreamConfig> {
    streams
        .iter()
        .copied()
        .find(|stream| captured(stream, subject.as_bytes()).is_some())
}

/// Checks the dead-letter `subject` of `consumer` of the stream `home`, among the account's `streams`. `readers` are the
/// target's consumers, if they are known. Returns a warning if there is a doubt.
///
/// # Errors
/// Why dead letters would be lost, or never be confirmed.
pub fn check(
    streams: &[&StreamConfig],
    home: &str,
    consumer: &ConsumerConfig,
    subject: &str,
    readers: Option<&[ConsumerConfig]>,
) -> Result<Option<String>, String> {
    if subject.contains('{') && subject.contains('}') {
        return Err("placeholders are filled in only in policies".to_owned());
    }
    let Some(target) = capturing(streams, subject) else {
        return match streams.iter().find(|stream| stream.name == subject) {
            Some(_) => Err("that is the name of a stream; name one of its subjects".to_owned()),
            None => Ok(Some(format!("no stream of this account captures {subject:?}"))),
        };
    };
    let stored = captured(target, subject.as_bytes()).unwrap_or_default();
    let is_unread = readers.is_some_and(|readers| !readers.iter().any(|reader| wants(reader, &stored)));
    let largest = streams
        .iter()
        .find(|stream| stream.name == home)
        .map_or(0, |home| i64::from(home.max_msg_size).max(0));
    let limit = i64::from(target.max_msg_size);
    let is_own = target.name == home;
    let obstacles = [
        (target.no_ack, "has no_ack"),
        (target.sealed, "is sealed"),
        (target.allow_msg_counter, "holds counters"),
        (
            target.retention == Retention::Interest && is_unread,
            "has interest retention and no consumer of the subject, so it would drop the copies",
        ),
        (
            subject.starts_with("$KV.") || subject.starts_with("$O."),
            "is a bucket",
        ),
        (
            target.max_msgs_per_subject == 1,
            "keeps one message per subject, and all copies have the same",
        ),
        (
            limit > 0 && !is_own && limit < largest.saturating_add(ADDED_BYTES_MIN),
            "has a max_msg_size without room for a message and the headers of its dead letter",
        ),
    ];
    let name = &target.name;
    if let Some((_, obstacle)) = obstacles.iter().find(|(applies, _)| *applies) {
        return Err(format!("stream {name} {obstacle}"));
    }
    Ok(if limit > 0 && (largest == 0 || is_own) {
        Some(format!("stream {name} refuses copies above {limit} bytes"))
    } else if target.max_msgs_per_subject > 0 {
        Some(format!(
            "stream {name} keeps only {} copies",
            target.max_msgs_per_subject
        ))
    } else {
        (consumer.max_deliver <= 0)
            .then(|| "max_deliver is unlimited, so only a term makes a dead letter".to_owned())
    })
}
