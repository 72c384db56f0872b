//! The messages that a server writes to a stream even while it is closed: delete markers, and those of schedules.

use natterjack_jsapi::extensions::incoming::{FillMessage, Span};
use natterjack_jsapi::headers::{MARKER_REASON, ROLLUP, SCHEDULE_NEXT, SCHEDULER, STREAM_SOURCE};
use natterjack_jsapi::stream::StreamConfig;

use super::reader::Reader;
use super::side::Side;
use crate::backups::header;

/// Whether a stream with `config` can have such messages.
pub(super) const fn writes_itself(config: &StreamConfig) -> bool {
    config.allow_msg_schedules || config.subject_delete_marker_ttl.0 > 0
}

fn has_any(message: &FillMessage, names: &[&str]) -> bool {
    names
        .iter()
        .any(|name| header(&message.headers.0, name).is_some())
}

/// The earlier messages that `message` removes, if the server has written it: an expired value, or a completed schedule.
pub(super) fn removed_by(message: &FillMessage) -> impl Iterator<Item = Span> {
    let value = |name| header(&message.headers.0, name);
    let is_rollup = has_any(message, &[MARKER_REASON, SCHEDULER]) && value(ROLLUP) == Some("sub");
    let schedule = value(SCHEDULER).filter(|_| value(SCHEDULE_NEXT) == Some("purge"));
    // These headers have had their effect in the origin.
    let subjects = is_rollup.then_some(&*message.subject).into_iter().chain(schedule);
    let subjects = subjects.filter(|subject| !subject.is_empty() && !has_any(message, &[STREAM_SOURCE]));
    subjects.map(|subject| {
        let mut span = Span::new(0, message.seq.saturating_sub(1));
        subject.clone_into(&mut span.subject);
        span
    })
}

/// The sequence and time of the first `limit` messages after `after`, up to `last`, that clients have published.
pub(super) async fn published(
    side: &Side,
    stream: &str,
    after: u64,
    last: u64,
    limit: usize,
) -> anyhow::Result<Vec<(u64, i64)>> {
    let (mut reader, mut found) = (Reader::new(side, stream, after, last), Vec::new());
    while found.len() < limit
        && let Some(batch) = reader.next().await?
    {
        let of_clients = batch.messages.iter().filter(|message| {
            // A client cancels a schedule with the scheduler's headers, which cannot be told from its completion.
            !has_any(message, &[MARKER_REASON, SCHEDULER, STREAM_SOURCE])
        });
        found.extend(of_clients.map(|message| (message.seq, message.time.0)));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_and_completed_schedules_remove_their_causes() {
        for (headers, expected) in [
            ("Nats-Marker-Reason: MaxAge\r\nNats-Rollup: sub", &["own"][..]),
            ("Nats-Scheduler: later\r\nNats-Schedule-Next: purge", &["later"]),
            (
                "Nats-Scheduler: later\r\nNats-Schedule-Next: 2030-01-01T00:00:00Z",
                &[],
            ),
            (
                "Nats-Scheduler: later\r\nNats-Schedule-Next: purge\r\nNats-Stream-Source: S 1",
                &[],
            ),
            ("Key: value", &[]),
        ] {
            let mut message = FillMessage::default();
            (message.seq, message.subject) = (7, "own".into());
            message.headers.0 = format!("NATS/1.0\r\n{headers}\r\n\r\n").into_bytes();
            let removed: Vec<_> = removed_by(&message)
                .map(|span| (span.last, span.subject))
                .collect();
            assert!(
                removed
                    .iter()
                    .map(|(last, subject)| (*last, &**subject))
                    .eq(expected.iter().map(|name| (6, *name)))
            );
        }
    }
}
