//! Encodes the lines between servers that carry subjects, and refuses those that the other server would read
//! differently or reject. A link serves all accounts, so such a line must not reach it, whoever made its subject.

use natterjack_net::log;
use natterjack_proto::route::{self, RouteParser, Sender};
use natterjack_subject::routable::is_argument;
use natterjack_text::go::quote;

use crate::conn::Conn;

/// Bytes of a refused line that are logged.
const LOGGED_BYTES: usize = 128;

/// Why a line may not be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("a subject or name is empty or has white space")]
    Separator,
    #[error("its subjects and queue groups are too long")]
    LongLine,
    #[error("its payload is too large")]
    LargePayload,
}

impl Refusal {
    /// Logs that `line` was not sent on `conn`.
    #[cold]
    pub(crate) fn log(self, conn: &Conn, line: &[u8]) {
        let text = format!("{} - Dropped a protocol operation because {self}", conn.label());
        if log::passes_rate_limit(&text) {
            tracing::warn!("{text}: {}", quote(&line[..line.len().min(LOGGED_BYTES)]));
        }
    }
}

/// The arguments of a message's control line.
pub(crate) struct MessageHead<'a> {
    pub(crate) subject: &'a [u8],
    pub(crate) reply: Option<&'a [u8]>,
    /// Queue groups, each followed by a space.
    pub(crate) queues: &'a [u8],
    pub(crate) headers_len: Option<usize>,
    pub(crate) total: usize,
}

/// Encodes a message's control line into the empty `line`.
pub(crate) fn message(line: &mut Vec<u8>, sender: Sender<'_>, head: &MessageHead<'_>) -> Result<(), Refusal> {
    let MessageHead {
        subject,
        reply,
        queues,
        headers_len,
        total,
    } = *head;
    route::message_head(line, sender, subject, reply, queues, headers_len, total);
    if total > RouteParser::default().max_payload {
        return Err(Refusal::LargePayload);
    }
    let names = queues.strip_suffix(b" ").map(|names| names.split(|b| *b == b' '));
    if !names.is_none_or(|mut names| names.all(is_argument)) {
        return Err(Refusal::Separator);
    }
    check(line, sender, subject, reply)
}

/// Encodes the interest of `count` subscribers, or its end if that is 0, into the empty `line`.
pub(crate) fn interest(
    line: &mut Vec<u8>,
    sender: Sender<'_>,
    subject: &[u8],
    queue: Option<&[u8]>,
    count: usize,
) -> Result<(), Refusal> {
    if count > 0 {
        route::sub(line, sender, subject, queue.map(|queue| (queue, count)));
    } else {
        route::unsub(line, sender, subject, queue);
    }
    check(line, sender, subject, queue)
}

fn check(line: &[u8], sender: Sender<'_>, subject: &[u8], other: Option<&[u8]>) -> Result<(), Refusal> {
    let is_sender_valid = match sender {
        Sender::Clients(account) => account.is_none_or(is_argument),
        Sender::LeafNode { cluster, account } => is_argument(cluster) && account.is_none_or(is_argument),
        Sender::Leaf => true,
    };
    if !(is_sender_valid && is_argument(subject) && other.is_none_or(is_argument)) {
        Err(Refusal::Separator)
    } else if line.len() > RouteParser::default().max_control_line {
        Err(Refusal::LongLine)
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use natterjack_proto::Step;
    use natterjack_proto::route::RouteOp;

    use super::*;

    /// Texts of up to two characters that mean something to a parser, and a long one.
    fn texts() -> Vec<Vec<u8>> {
        let alphabet = b"a1 \t\r\n\x0c\0+|";
        let pairs = alphabet
            .iter()
            .flat_map(|a| alphabet.iter().map(|b| vec![*a, *b]));
        let short = alphabet.iter().map(|a| vec![*a]).chain(pairs);
        short.chain([Vec::new(), vec![b'a'; 70_000]]).collect()
    }

    fn parse(input: &[u8]) -> RouteOp<'_> {
        match RouteParser::default().parse(input) {
            Step::Op { op, len } if len == input.len() => op,
            other => panic!("{} gives {other:?}", quote(input)),
        }
    }

    #[test]
    fn a_message_is_refused_or_parsed_as_it_was_meant() {
        let (texts, mut accepted) = (texts(), 0);
        for (subject, reply) in texts.iter().flat_map(|a| texts.iter().map(move |b| (a, b))) {
            for queues in [&b""[..], b"q r "] {
                let head = MessageHead {
                    subject,
                    reply: Some(reply),
                    queues,
                    headers_len: None,
                    total: 0,
                };
                let mut line = Vec::new();
                if message(&mut line, Sender::Clients(Some(b"A")), &head).is_err() {
                    continue;
                }
                accepted += 1;
                line.extend_from_slice(b"\r\n");
                let RouteOp::Message(read) = parse(&line) else {
                    panic!("no message");
                };
                assert_eq!((read.subject, read.reply), (head.subject, head.reply));
                assert_eq!(read.queues.iter().count(), queues.len() / 2);
            }
        }
        assert_eq!(accepted, 2 * 42 * 42);
    }

    #[test]
    fn interest_is_refused_or_parsed_as_it_was_meant() {
        let (texts, mut accepted) = (texts(), 0);
        for (cluster, queue) in texts.iter().flat_map(|a| texts.iter().map(move |b| (a, b))) {
            let account = Some(&b"A"[..]);
            let (mut line, sender) = (Vec::new(), Sender::LeafNode { cluster, account });
            if interest(&mut line, sender, b"s", Some(queue), 0).is_ok() {
                accepted += 1;
                let RouteOp::Unsub(read) = parse(&line) else {
                    panic!("no interest");
                };
                assert_eq!((read.origin, read.queue), (Some(&cluster[..]), Some(&queue[..])));
            }
        }
        assert_eq!(accepted, 42 * 42);
    }

    #[test]
    fn a_payload_that_the_other_server_rejects_is_refused() {
        let head = MessageHead {
            subject: b"s",
            reply: None,
            queues: b"",
            headers_len: None,
            total: RouteParser::default().max_payload + 1,
        };
        let refusal = message(&mut Vec::new(), Sender::Leaf, &head);
        assert_eq!(refusal, Err(Refusal::LargePayload));
    }
}
