//! Parses the operations that servers exchange on routes, gateways and leaf connections. Stateless, and borrows from
//! the input.

use natterjack_text::go::quote;

use crate::limits::{BARE_LINE_BYTES_MAX, CONTROL_LINE_BYTES_MAX};
use crate::parse::{ParseError, Step};

/// How much longer control lines of servers may be than those of clients: they carry an account and many queue groups.
const LINE_FACTOR: usize = 16;

/// Interest of another server in a subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Interest<'a> {
    /// Cluster of the leaf node it comes from, if it comes from one.
    pub origin: Option<&'a [u8]>,
    /// Account; empty on a connection that is for one account.
    pub account: &'a [u8],
    /// Subject or filter, unchecked.
    pub subject: &'a [u8],
    /// Queue group.
    pub queue: Option<&'a [u8]>,
    /// The number of queue group members on the other server; 1 without a group.
    pub weight: usize,
}

/// A message forwarded by another server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Forwarded<'a> {
    /// Cluster of the leaf node it comes from, if it comes from one.
    pub origin: Option<&'a [u8]>,
    /// Account; empty on a connection that is for one account.
    pub account: &'a [u8],
    /// Subject.
    pub subject: &'a [u8],
    /// Reply subject.
    pub reply: Option<&'a [u8]>,
    /// The queue groups to which this server must deliver, to one member each.
    pub queues: Queues<'a>,
    /// Length of the header block at the start of `body`.
    pub headers_len: usize,
    /// Headers followed by payload.
    pub body: &'a [u8],
}

/// Names of queue groups, separated by blanks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Queues<'a>(&'a [u8]);

impl<'a> Queues<'a> {
    /// Wraps `names` as they stand in a protocol line.
    #[must_use]
    pub const fn new(names: &'a [u8]) -> Self {
        Self(names)
    }

    /// The names.
    pub fn iter(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.0.split(|b| is_blank(*b)).filter(|name| !name.is_empty())
    }

    /// Whether `name` is among them.
    #[must_use]
    pub fn contains(&self, name: &[u8]) -> bool {
        self.iter().any(|queue| queue == name)
    }
}

/// One operation another server sent, borrowed from the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum RouteOp<'a> {
    /// `INFO {json}`.
    Info {
        /// The JSON text.
        json: &'a [u8],
    },
    /// `CONNECT {json}`.
    Connect {
        /// The JSON text.
        json: &'a [u8],
    },
    /// `RS+` or `LS+`.
    Sub(Interest<'a>),
    /// `RS-` or `LS-`.
    Unsub(Interest<'a>),
    /// `RMSG`, `HMSG` or `LMSG` with its payload.
    Message(Forwarded<'a>),
    /// `A+` or `A-`: whether a cluster has any interest in an account.
    Account {
        /// The account.
        account: &'a [u8],
        /// Whether it has interest.
        is_wanted: bool,
    },
    /// `PING`.
    Ping,
    /// `PONG`.
    Pong,
    /// `+OK`, ignored.
    Ok,
    /// `-ERR 'text'`: the other server reports a fatal error.
    Err {
        /// The text.
        text: &'a [u8],
    },
}

/// The type of a server-to-server connection, which determines the valid verbs and whether operations include the
/// account.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Scope {
    /// A route for several accounts: lines name the account.
    #[default]
    Accounts,
    /// A route for one account: lines do not name it.
    OneAccount,
    /// A gateway between two clusters: like a route for several accounts, plus `A+` and `A-`.
    Gateway,
    /// A leaf connection: one account, and `L` verbs instead of `R` verbs.
    LeafNode,
}

/// A stateless parser of server-to-server operations, holding the connection's type and limits.
#[derive(Debug, Clone)]
pub struct RouteParser {
    /// The type of the connection.
    pub scope: Scope,
    /// Longest control line, bytes.
    pub max_control_line: usize,
    /// Longest headers plus payload, bytes.
    pub max_payload: usize,
}

impl Default for RouteParser {
    fn default() -> Self {
        Self {
            scope: Scope::Accounts,
            max_control_line: CONTROL_LINE_BYTES_MAX * LINE_FACTOR,
            max_payload: 64 * 1024 * 1024,
        }
    }
}

/// The name of a server-to-server operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verb {
    Info,
    Connect,
    Sub { leaf: bool },
    Unsub { leaf: bool },
    Message { leaf: bool, headers: bool },
    Account { is_wanted: bool },
    Ping,
    Pong,
    Ok,
    Err,
}

const VERBS: [(&[u8], Verb); 15] = [
    (
        b"RMSG ",
        Verb::Message {
            leaf: false,
            headers: false,
        },
    ),
    (
        b"HMSG ",
        Verb::Message {
            leaf: false,
            headers: true,
        },
    ),
    (
        b"LMSG ",
        Verb::Message {
            leaf: true,
            headers: true,
        },
    ),
    (b"RS+ ", Verb::Sub { leaf: false }),
    (b"RS- ", Verb::Unsub { leaf: false }),
    (b"LS+ ", Verb::Sub { leaf: true }),
    (b"LS- ", Verb::Unsub { leaf: true }),
    (b"A+ ", Verb::Account { is_wanted: true }),
    (b"A- ", Verb::Account { is_wanted: false }),
    (b"PING", Verb::Ping),
    (b"PONG", Verb::Pong),
    (b"INFO", Verb::Info),
    (b"CONNECT", Verb::Connect),
    (b"+OK", Verb::Ok),
    (b"-ERR ", Verb::Err),
];

/// The separators of the client protocol. Any other byte, such as a form feed, can be part of a client's subject.
const fn is_blank(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r')
}

fn trim(mut text: &[u8]) -> &[u8] {
    while let [first, rest @ ..] = text
        && is_blank(*first)
    {
        text = rest;
    }
    while let [rest @ .., last] = text
        && is_blank(*last)
    {
        text = rest;
    }
    text
}

/// Removes and returns the first word of `rest`.
fn take_first_word<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let text = trim(rest);
    let end = text.iter().position(|b| is_blank(*b)).unwrap_or(text.len());
    let (word, left) = text.split_at(end);
    *rest = left;
    (!word.is_empty()).then_some(word)
}

/// Removes and returns the last word of `rest`.
fn take_last_word<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let text = trim(rest);
    let begin = text.iter().rposition(|b| is_blank(*b)).map_or(0, |at| at + 1);
    let (left, word) = text.split_at(begin);
    *rest = left;
    (!word.is_empty()).then_some(word)
}

fn size(digits: Option<&[u8]>) -> Option<usize> {
    digits.and_then(crate::parse::size)
}

impl RouteParser {
    /// Parses the operation at the start of `input`.
    pub fn parse<'a>(&self, input: &'a [u8]) -> Step<RouteOp<'a>> {
        let found = self
            .verbs()
            .find(|(word, _)| input.len() >= word.len() && input[..word.len()].eq_ignore_ascii_case(word));
        let Some((word, verb)) = found else {
            let begins =
                |word: &[u8]| word.len() > input.len() && word[..input.len()].eq_ignore_ascii_case(input);
            if self.verbs().any(|(word, _)| begins(word)) {
                return Step::Incomplete { needed: None };
            }
            return crate::parse::unknown(input, 0);
        };
        let limit = match verb {
            Verb::Ping | Verb::Pong | Verb::Ok => BARE_LINE_BYTES_MAX,
            _ => self.max_control_line,
        };
        let rest = &input[word.len()..];
        let Some(newline) = memchr::memchr(b'\n', &rest[..rest.len().min(limit + 2)]) else {
            if rest.len() > limit + 1 {
                return Step::Fail(ParseError::ControlLine);
            }
            return Step::Incomplete { needed: None };
        };
        let line = trim(&rest[..newline]);
        let len = word.len() + newline + 1;
        let op = match *verb {
            Verb::Ping => Some(RouteOp::Ping),
            Verb::Pong => Some(RouteOp::Pong),
            Verb::Ok => Some(RouteOp::Ok),
            Verb::Info => Some(RouteOp::Info { json: line }),
            Verb::Connect => Some(RouteOp::Connect { json: line }),
            Verb::Err => Some(RouteOp::Err { text: line }),
            Verb::Sub { leaf } => self.interest(line, leaf, true).map(RouteOp::Sub),
            Verb::Unsub { leaf } => self.interest(line, leaf, false).map(RouteOp::Unsub),
            Verb::Account { is_wanted } => Some(RouteOp::Account {
                account: line,
                is_wanted,
            }),
            Verb::Message { leaf, headers } => match self.message(line, leaf, headers) {
                Some((message, total)) => return self.with_body(input, len, message, total),
                None => None,
            },
        };
        match op {
            Some(op) => Step::Op { op, len },
            None => {
                let verb = String::from_utf8_lossy(word.trim_ascii_end());
                Step::Fail(ParseError::Arguments(format!(
                    "{verb} Parse Error: {}",
                    quote(line)
                )))
            }
        }
    }

    /// The verbs that the other side may use.
    fn verbs(&self) -> impl Iterator<Item = &'static (&'static [u8], Verb)> + use<> {
        let scope = self.scope;
        VERBS.iter().filter(move |(word, _)| match word[0] {
            b'R' => scope != Scope::LeafNode,
            b'A' => scope == Scope::Gateway,
            _ => true,
        })
    }

    /// Parses the account, which is omitted on single-account connections.
    fn account<'a>(&self, line: &mut &'a [u8]) -> Option<&'a [u8]> {
        match self.scope {
            Scope::Accounts | Scope::Gateway => take_first_word(line),
            Scope::OneAccount | Scope::LeafNode => Some(&[]),
        }
    }

    /// Parses the leaf node's origin cluster, which only the `L` verbs on a route have.
    fn origin<'a>(&self, leaf: bool, line: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
        if leaf && self.scope != Scope::LeafNode {
            return take_first_word(line).map(Some);
        }
        Some(None)
    }

    fn interest<'a>(&self, mut line: &'a [u8], leaf: bool, is_sub: bool) -> Option<Interest<'a>> {
        let origin = self.origin(leaf, &mut line)?;
        let account = self.account(&mut line)?;
        let subject = take_first_word(&mut line)?;
        let queue = take_first_word(&mut line);
        let weight = match (queue, is_sub) {
            (Some(_), true) => size(take_first_word(&mut line))?,
            _ => 1,
        };
        trim(line).is_empty().then_some(Interest {
            origin,
            account,
            subject,
            queue,
            weight,
        })
    }

    /// Parses a message's control line, and returns it with the total size.
    fn message<'a>(&self, mut line: &'a [u8], leaf: bool, headers: bool) -> Option<(Forwarded<'a>, usize)> {
        let origin = self.origin(leaf, &mut line)?;
        let account = self.account(&mut line)?;
        let subject = take_first_word(&mut line)?;
        let total = size(take_last_word(&mut line))?;
        // `LMSG` has a header size only on a route.
        let headers = headers && !(leaf && self.scope == Scope::LeafNode);
        let headers_len = if headers {
            size(take_last_word(&mut line))?
        } else {
            0
        };
        let mut rest = line;
        let (reply, queues) = match take_first_word(&mut rest) {
            None => (None, Queues::default()),
            Some(word) if trim(rest).is_empty() => (Some(word), Queues::default()),
            Some(b"+") => (Some(take_first_word(&mut rest)?), Queues(trim(rest))),
            Some(b"|") => (None, Queues(trim(rest))),
            Some(_) => return None,
        };
        let message = Forwarded {
            origin,
            account,
            subject,
            reply,
            queues,
            headers_len,
            body: &[],
        };
        (headers_len <= total).then_some((message, total))
    }

    fn with_body<'a>(
        &self,
        input: &'a [u8],
        start: usize,
        message: Forwarded<'a>,
        total: usize,
    ) -> Step<RouteOp<'a>> {
        if total > self.max_payload {
            return Step::Fail(ParseError::Payload {
                size: total,
                limit: self.max_payload,
            });
        }
        let stop = start + total;
        let end = stop + 2;
        match input.get(stop..end) {
            None => Step::Incomplete { needed: Some(end) },
            Some(b"\r\n") => Step::Op {
                op: RouteOp::Message(Forwarded {
                    body: &input[start..stop],
                    ..message
                }),
                len: end,
            },
            Some(_) => crate::parse::unknown(input, stop),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::route::{self, Sender};

    fn one(parser: &RouteParser, input: &[u8]) -> String {
        match parser.parse(input) {
            Step::Op { op, len } => format!("{len}/{} {op:?}", input.len()),
            other => format!("{other:?}"),
        }
    }

    fn message(input: &[u8]) -> Forwarded<'_> {
        match RouteParser::default().parse(input) {
            Step::Op {
                op: RouteOp::Message(message),
                len,
            } if len == input.len() => message,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn reads_messages_as_nats_server_sends_them() {
        let plain = message(b"RMSG X foo.a 2\r\nhi\r\n");
        assert_eq!(
            (plain.account, plain.subject, plain.body),
            (&b"X"[..], &b"foo.a"[..], &b"hi"[..])
        );
        let queued = message(b"HMSG X q | qq rr 18 21\r\nNATS/1.0\r\na: b\r\n\r\nhey\r\n");
        assert_eq!(queued.queues.iter().collect::<Vec<_>>(), [b"qq", b"rr"]);
        assert!(queued.queues.contains(b"rr") && !queued.queues.contains(b"r"));
        assert_eq!((queued.reply, queued.headers_len), (None, 18));
        let request = message(b"RMSG X q + _INBOX.a.b qq 1\r\nr\r\n");
        assert_eq!(
            (request.reply, request.queues),
            (Some(&b"_INBOX.a.b"[..]), Queues(b"qq"))
        );
        let from_leaf = message(b"LMSG HUB X q rep 0 1\r\nr\r\n");
        assert_eq!(
            (from_leaf.origin, from_leaf.reply),
            (Some(&b"HUB"[..]), Some(&b"rep"[..]))
        );
    }

    #[test]
    fn lines_of_a_route_for_one_account_do_not_name_it() {
        let parser = RouteParser {
            scope: Scope::OneAccount,
            ..RouteParser::default()
        };
        assert!(one(&parser, b"RS+ a.b\r\n").starts_with("9/9 Sub"));
        assert!(one(&parser, b"RMSG a.b 0\r\n\r\n").starts_with("14/14 Message"));
        assert!(one(&RouteParser::default(), b"RS+ a.b\r\n").contains("RS+ Parse Error"));
    }

    #[test]
    fn leaf_nodes_name_neither_account_nor_cluster() {
        let parser = RouteParser {
            scope: Scope::LeafNode,
            ..RouteParser::default()
        };
        let Step::Op {
            op: RouteOp::Sub(interest),
            ..
        } = parser.parse(b"LS+ q2 w2 2\r\n")
        else {
            panic!("no interest");
        };
        assert_eq!(
            (interest.subject, interest.queue, interest.weight),
            (&b"q2"[..], Some(&b"w2"[..]), 2)
        );
        for (line, headers_len) in [
            (&b"LMSG q | w2 1\r\n4\r\n"[..], 0),
            (b"HMSG q | w2 18 19\r\nNATS/1.0\r\nk: v\r\n\r\n4\r\n", 18),
        ] {
            let Step::Op {
                op: RouteOp::Message(message),
                len,
            } = parser.parse(line)
            else {
                panic!("no message");
            };
            assert_eq!(
                (len, message.subject, message.headers_len),
                (line.len(), &b"q"[..], headers_len)
            );
            assert!(message.queues.contains(b"w2") && message.body.ends_with(b"4"));
        }
        assert!(matches!(parser.parse(b"RS+ a\r\n"), Step::Fail(_)));
    }

    #[test]
    fn gateways_have_verbs_for_whole_accounts() {
        let parser = RouteParser {
            scope: Scope::Gateway,
            ..RouteParser::default()
        };
        for (line, is_wanted) in [(&b"A- X\r\n"[..], false), (b"A+ X\r\n", true)] {
            let (account, len) = (&b"X"[..], 6);
            let op = RouteOp::Account { account, is_wanted };
            assert_eq!(parser.parse(line), Step::Op { op, len });
            assert!(matches!(RouteParser::default().parse(line), Step::Fail(_)));
        }
        assert!(one(&parser, b"RS+ X a\r\n").contains("Sub"));
    }

    #[test]
    fn invalid_lines_are_refused() {
        let parser = RouteParser::default();
        for input in [
            &b"PUB a 1\r\nx\r\n"[..],
            b"RMSG X a b c 1\r\nx\r\n",
            b"RMSG X a x\r\n",
            b"HMSG X a 3 2\r\nxx\r\n",
            b"RS+ X a q\r\n",
            b"RMSG X a 1\r\nxyz",
        ] {
            let text = String::from_utf8_lossy(input).into_owned();
            assert!(matches!(parser.parse(input), Step::Fail(_)), "{text:?}");
        }
        let long = [&b"RS+ X "[..], &vec![b'a'; 70_000]].concat();
        assert_eq!(parser.parse(&long), Step::Fail(ParseError::ControlLine));
    }

    proptest! {
        #[test]
        fn chunking_does_not_change_the_result(
            verb in proptest::sample::select(vec!["LMSG ", "HMSG ", "RMSG ", "LS+ ", "LS- ", "RS+ ", "INFO {", "CONNECT {", "-ERR ", ""]),
            rest in "[a-z +|0-9{}]{0,20}",
            tail in proptest::collection::vec(any::<u8>(), 0..40),
        ) {
            crate::fuzz::fuzz_servers(&[verb.as_bytes(), rest.as_bytes(), b"\r\n", &tail].concat());
            crate::fuzz::fuzz_servers(&[verb.as_bytes(), &tail].concat());
        }

        #[test]
        fn every_prefix_is_incomplete(cut in 0usize..60) {
            let input = b"HMSG X q + rep.x qq rr 12 14\r\nNATS/1.0\r\n\r\nhi\r\n";
            let parser = RouteParser::default();
            let cut = cut.min(input.len() - 1);
            let incomplete = matches!(parser.parse(&input[..cut]), Step::Incomplete { .. });
            prop_assert!(incomplete, "{cut}");
        }

        #[test]
        fn encoded_messages_parse(
            reply in proptest::option::of("[a-z]{1,8}"),
            queues in proptest::collection::vec("[a-z]{1,5}", 0..4),
            headers in proptest::option::of(0usize..5),
            body in proptest::collection::vec(any::<u8>(), 5..40),
        ) {
            let names: String = queues.iter().map(|name| format!("{name} ")).collect();
            let mut out = Vec::new();
            let reply = reply.as_deref().map(str::as_bytes);
            route::message_head(&mut out, Sender::Clients(Some(b"A")), b"s.t", reply, names.as_bytes(), headers, body.len());
            out.extend_from_slice(&body);
            out.extend_from_slice(b"\r\n");
            let read = message(&out);
            prop_assert_eq!(read.reply, reply);
            prop_assert_eq!(read.queues.iter().collect::<Vec<_>>(), queues.iter().map(String::as_bytes).collect::<Vec<_>>());
            prop_assert_eq!((read.headers_len, read.body), (headers.unwrap_or(0), &body[..]));
        }

        #[test]
        fn no_input_panics(input in proptest::collection::vec(any::<u8>(), 0..80), verb in 0usize..VERBS.len()) {
            let parser = RouteParser { scope: Scope::Gateway, ..RouteParser::default() };
            let _any = parser.parse(&[VERBS[verb].0, &input].concat());
        }
    }
}
