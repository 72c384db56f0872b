//! The headers of a dead letter, and the way back to those of the original message.
//!
//! A dead letter has the original's headers in their order, and then its own. Original headers that a server or a client
//! could act on get the prefix [`ORIGINAL_PREFIX`]. That includes the headers of an earlier dead letter, so
//! [`original_headers`] undoes exactly one step.

use crate::GoTime;
use crate::headers::{KV_OPERATION, MSG_ID};

/// Prefix of the headers that describe a dead letter.
pub const PREFIX: &str = "Natterjack-Dead-Letter-";
/// The original's stream.
pub const STREAM: &str = "Natterjack-Dead-Letter-Stream";
/// The consumer that gave up.
pub const CONSUMER: &str = "Natterjack-Dead-Letter-Consumer";
/// The original's stream sequence.
pub const SEQUENCE: &str = "Natterjack-Dead-Letter-Sequence";
/// The original's subject, as its stream has stored it.
pub const SUBJECT: &str = "Natterjack-Dead-Letter-Subject";
/// When the original was stored, in RFC 3339.
pub const TIME_STAMP: &str = "Natterjack-Dead-Letter-Time-Stamp";
/// How often the original was delivered.
pub const DELIVERIES: &str = "Natterjack-Dead-Letter-Deliveries";
/// [`REASON_MAX_DELIVER`], [`REASON_TERMINATED`] or [`REASON_EXPIRED`].
pub const REASON: &str = "Natterjack-Dead-Letter-Reason";
/// The text that the worker sent with its term, if any.
pub const DETAIL: &str = "Natterjack-Dead-Letter-Detail";
/// 1, or one more than in the original if that was a dead letter too.
pub const HOPS: &str = "Natterjack-Dead-Letter-Hops";
/// Prefix that is put before the name of an original header to disarm it.
pub const ORIGINAL_PREFIX: &str = "Natterjack-Original-";

/// The original has exhausted `max_deliver`.
pub const REASON_MAX_DELIVER: &str = "max_deliver";
/// A worker has terminated the original.
pub const REASON_TERMINATED: &str = "terminated";
/// The original has expired unprocessed.
pub const REASON_EXPIRED: &str = "expired";
/// The [`Origin::term`] of an expired message. It is not UTF-8, so no worker's text equals it.
pub const EXPIRED: &[u8] = b"\xff";
/// Highest value of [`HOPS`]. A message that would exceed it is in a loop, and is not published again.
pub const HOPS_MAX: u64 = 8;

const LINE_END: &[u8] = b"\r\n";
const VERSION_LINE: &[u8] = b"NATS/1.0\r\n";

/// What a dead letter says about its original.
#[derive(Debug, Clone, Copy)]
pub struct Origin<'a> {
    /// The stream that stores the original.
    pub stream: &'a str,
    /// The consumer that has given up on it.
    pub consumer: &'a str,
    /// Creation time of the consumer, which distinguishes it from an earlier one of the same name.
    pub consumer_created: GoTime,
    /// Its stream sequence.
    pub seq: u64,
    /// Its subject.
    pub subject: &'a [u8],
    /// When it was stored.
    pub stored: GoTime,
    /// How often it was delivered.
    pub deliveries: u64,
    /// The text of the term; `None` if `max_deliver` is exhausted.
    pub term: Option<&'a [u8]>,
}

/// Splits a header block into its first line and its fields, each with its line end.
fn lines(block: &[u8]) -> (&[u8], impl Iterator<Item = &[u8]>) {
    let mut rest = block;
    let mut all = std::iter::from_fn(move || {
        let end = rest.windows(2).position(|pair| pair == LINE_END)?;
        rest.split_off(..end + 2)
    });
    let first = all.next().unwrap_or(VERSION_LINE);
    (first, all.filter(|line| *line != LINE_END))
}

fn has_prefix(line: &[u8], prefix: &str) -> bool {
    let head = line.trim_ascii_start().get(..prefix.len());
    head.is_some_and(|head| head.eq_ignore_ascii_case(prefix.as_bytes()))
}

fn needs_renaming(line: &[u8]) -> bool {
    ["Nats-", "Natterjack-", KV_OPERATION]
        .iter()
        .any(|prefix| has_prefix(line, prefix))
}

/// Builds the header block of the dead letter of a message with the headers `original`. Returns `None` if the message
/// has been a dead letter [`HOPS_MAX`] times.
///
/// A `round` other than 0 distinguishes the dead letter from earlier ones of the same message and consumer.
#[must_use]
pub fn headers(original: &[u8], origin: &Origin<'_>, round: u64) -> Option<Vec<u8>> {
    let (first, fields) = lines(original);
    let (mut out, mut hops) = (first.to_vec(), 0);
    for line in fields {
        if let Some([b':', value @ ..]) = line.strip_prefix(HOPS.as_bytes()) {
            hops = String::from_utf8_lossy(value).trim().parse().unwrap_or(0);
        }
        if needs_renaming(line) {
            out.extend_from_slice(ORIGINAL_PREFIX.as_bytes());
        }
        out.extend_from_slice(line);
    }
    if hops >= HOPS_MAX {
        return None;
    }
    let mut push = |name: &str, value: &[u8]| {
        out.extend_from_slice(name.as_bytes());
        out.extend_from_slice(b": ");
        // A worker's text must not start another header.
        out.extend(
            value
                .iter()
                .map(|b| if matches!(b, b'\r' | b'\n') { b' ' } else { *b }),
        );
        out.extend_from_slice(LINE_END);
    };
    let Origin {
        stream,
        consumer,
        seq,
        ..
    } = origin;
    let mut id = format!("{stream}.{consumer}.{}.{seq}", origin.consumer_created.0);
    if round != 0 {
        id = format!("{id}.{round:x}");
    }
    push(MSG_ID, id.as_bytes());
    push(STREAM, stream.as_bytes());
    push(CONSUMER, consumer.as_bytes());
    push(SEQUENCE, seq.to_string().as_bytes());
    push(SUBJECT, origin.subject);
    push(TIME_STAMP, origin.stored.to_string().as_bytes());
    push(DELIVERIES, origin.deliveries.to_string().as_bytes());
    let reason = match origin.term {
        None => REASON_MAX_DELIVER,
        Some(EXPIRED) => REASON_EXPIRED,
        Some(_) => REASON_TERMINATED,
    };
    push(REASON, reason.as_bytes());
    if let Some(text) = origin.term.filter(|text| !text.is_empty() && *text != EXPIRED) {
        push(DETAIL, text);
    }
    push(HOPS, hops.saturating_add(1).to_string().as_bytes());
    out.extend_from_slice(LINE_END);
    Some(out)
}

/// Whether a message with the header block `block` is a dead letter.
#[must_use]
pub fn is_dead_letter(block: &[u8]) -> bool {
    lines(block)
        .1
        .any(|line| matches!(line.strip_prefix(STREAM.as_bytes()), Some([b':', ..])))
}

/// Returns the header block of the original of a dead letter with the header block `block`; empty if it had no headers.
/// Also drops the headers that servers have added to the dead letter since, such as those of a direct get.
#[must_use]
pub fn original_headers(block: &[u8]) -> Vec<u8> {
    let (first, fields) = lines(block);
    let mut out = first.to_vec();
    for line in fields {
        match line.strip_prefix(ORIGINAL_PREFIX.as_bytes()) {
            Some(original) => out.extend_from_slice(original),
            None if needs_renaming(line) => {}
            None => out.extend_from_slice(line),
        }
    }
    if out == VERSION_LINE {
        return Vec::new();
    }
    out.extend_from_slice(LINE_END);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGIN: Origin<'static> = Origin {
        stream: "S",
        consumer: "c",
        consumer_created: GoTime(5),
        seq: 7,
        subject: b"s.a",
        stored: GoTime(9),
        deliveries: 2,
        term: Some(b"bad\r\nNats-Rollup: all"),
    };

    #[test]
    fn original_headers_are_disarmed_and_come_back_exactly() {
        let original =
            b"NATS/1.0\r\nA:1\r\nNats-Msg-Id: x\r\nnats-ttl: 1\r\nA:  2 \r\nNatterjack-Original-B: 3\r\n\r\n";
        for original in [&original[..], &[]] {
            let copy = headers(original, &ORIGIN, 0).unwrap();
            let armed: Vec<&[u8]> = lines(&copy).1.filter(|line| has_prefix(line, "Nats-")).collect();
            assert_eq!(armed, [b"Nats-Msg-Id: S.c.5.7\r\n"]);
            assert_eq!(original_headers(&copy), original);
            assert_eq!(original_headers(&headers(&copy, &ORIGIN, 0).unwrap()), copy);
        }
    }

    #[test]
    fn a_message_in_a_loop_stops() {
        let copies = std::iter::successors(headers(&[], &ORIGIN, 0), |copy| headers(copy, &ORIGIN, 0));
        assert_eq!(copies.take(100).count() as u64, HOPS_MAX);
    }
}
