//! The headers of message tracing: reads the request from a header block and rewrites it. Decides nothing about
//! permissions.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use memchr::memmem::{self, Finder};
use natterjack_proto::headers::{self, Headers};
use natterjack_subject::routable::Routable;

use crate::router::message::Routed;

/// Subject on which servers publish their trace events.
pub(crate) const DEST: &str = "Nats-Trace-Dest";
/// Position of the receiving server in the tree of servers, such as `1.2`.
pub(super) const HOP: &str = "Nats-Trace-Hop";
/// Old nats-server versions use this header to name the destination's account. It cannot be trusted, so it disables tracing.
pub(super) const ORIGIN_ACCOUNT: &str = "Nats-Trace-Origin-Account";
/// Asks for a dry run.
const ONLY: &str = "Nats-Trace-Only";
/// The W3C trace context; its name is case-insensitive.
const PARENT: &[u8] = b"traceparent";
/// Value of [`DEST`] that disables tracing on all further servers.
pub(super) const DISABLED: &[u8] = b"trace disabled";

static PREFIX: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new("Nats-Trace-"));

/// Whether `block` may have one of the `Nats-Trace-` headers: the only test that untraced messages pay for.
#[inline]
pub(super) fn mentions_tracing(block: &[u8]) -> bool {
    PREFIX.find(block).is_some()
}

/// A request to trace a message.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Request<'a> {
    /// Unvalidated destination; `None` if a sampled `traceparent` asks for the account's.
    pub(super) dest: Option<&'a [u8]>,
    pub(super) is_dry_run: bool,
    pub(super) hop: Option<&'a [u8]>,
    pub(super) origin_account: Option<&'a [u8]>,
}

impl<'a> Request<'a> {
    /// Returns `None` if `block` asks for no trace, or disables it.
    pub(super) fn parse(block: &'a [u8]) -> Option<Self> {
        let first = |header: &str| {
            fields(block).find_map(|(name, value)| (name == header.as_bytes()).then_some(value))
        };
        let dest = first(DEST);
        let is_requested = match dest {
            Some(dest) => dest != DISABLED,
            None => fields(block).any(|(name, value)| name.eq_ignore_ascii_case(PARENT) && is_sampled(value)),
        };
        is_requested.then(|| Self {
            dest,
            is_dry_run: dest.is_some() && first(ONLY).is_some_and(is_true),
            hop: first(HOP),
            origin_account: first(ORIGIN_ACCOUNT),
        })
    }
}

fn is_true(value: &[u8]) -> bool {
    ["1", "true", "on"]
        .iter()
        .any(|word| value.eq_ignore_ascii_case(word.as_bytes()))
}

/// Whether the flags of a `traceparent` have the sampled bit. Like nats-server, this ignores flags above `7f`.
fn is_sampled(value: &[u8]) -> bool {
    let mut rest = value.split(|b| *b == b'-').skip(3);
    let (Some(flags @ [_, _]), None) = (rest.next(), rest.next()) else {
        return false;
    };
    let flags = std::str::from_utf8(flags).ok();
    flags
        .and_then(|flags| i8::from_str_radix(flags, 16).ok())
        .is_some_and(|flags| flags & 1 == 1)
}

/// Fields as nats-server's tracing sees them, since all servers of a mixed deployment must agree on whether a message is
/// a dry run: a block with a status has none, a line without a colon is part of the next name, and empty values do not
/// count.
fn fields(block: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut rest = block.strip_prefix(headers::VERSION_LINE).unwrap_or_default();
    let all = std::iter::from_fn(move || {
        let colon = memchr::memchr(b':', rest)?;
        let (name, after) = (&rest[..colon], &rest[colon + 1..]);
        let end = memmem::find(after, b"\r\n")?;
        rest = &after[end + 2..];
        Some((name, trim_blanks(&after[..end])))
    });
    all.filter(|(name, value)| !name.is_empty() && !value.is_empty())
}

fn trim_blanks(mut value: &[u8]) -> &[u8] {
    while let [b' ' | b'\t', rest @ ..] | [rest @ .., b' ' | b'\t'] = value {
        value = rest;
    }
    value
}

/// Values by header name, for the trace event.
pub(super) fn header_map(block: &[u8]) -> BTreeMap<String, Vec<String>> {
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    let mut map: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (name, value) in fields(block) {
        map.entry(text(name)).or_default().push(text(value));
    }
    map
}

pub(super) fn is_valid_dest(dest: &[u8]) -> bool {
    std::str::from_utf8(dest).is_ok() && Routable::literal(dest).is_ok()
}

/// Every valid destination in `block`, also those that a status or a malformed line hides from [`Request::parse`]. An
/// import or a stream rewrites the block, and that would activate them.
pub(super) fn destinations(block: &[u8]) -> impl Iterator<Item = &[u8]> {
    Headers::new(block)
        .get_all(DEST)
        .filter(|dest| is_valid_dest(dest))
}

/// `block` with tracing disabled and its fields in the same order, as a stream stores it.
pub fn disabled_in_place(block: &[u8]) -> Vec<u8> {
    const LINE: &[u8] = b"\r\nNats-Trace-Dest:";
    let mut out = Vec::with_capacity(block.len() + LINE.len() + DISABLED.len());
    let mut rest = block;
    while let Some(at) = memmem::find(rest, LINE) {
        let (before, value) = rest.split_at(at + LINE.len());
        out.extend_from_slice(before);
        out.push(b' ');
        out.extend_from_slice(DISABLED);
        rest = &value[memmem::find(value, b"\r\n").unwrap_or(value.len())..];
    }
    if out.is_empty() {
        return Rewritten::new(block, b"", DEST, DISABLED).body;
    }
    out.extend_from_slice(rest);
    out
}

/// Headers and payload of a message in which one header was replaced.
#[derive(Debug)]
pub struct Rewritten {
    pub(crate) headers_len: usize,
    pub(crate) body: Vec<u8>,
}

impl Rewritten {
    /// Removes all fields called `name`, and appends one with `value`.
    pub(super) fn new(block: &[u8], payload: &[u8], name: &str, value: &[u8]) -> Self {
        let mut body = Vec::with_capacity(block.len() + payload.len() + name.len() + value.len() + 4);
        Headers::new(block).copy_without(&mut body, |other| other == name.as_bytes());
        headers::push(&mut body, name, value);
        headers::finish(&mut body);
        let headers_len = body.len();
        body.extend_from_slice(payload);
        Self { headers_len, body }
    }

    /// A copy of `message` that no server traces.
    pub fn untraced(message: &Routed<'_>) -> Self {
        Self::new(message.headers(), message.payload(), DEST, DISABLED)
    }

    /// `message` with these headers.
    pub const fn apply<'a>(&'a self, message: &Routed<'a>) -> Routed<'a> {
        Routed {
            headers_len: self.headers_len,
            body: self.body.as_slice(),
            shared: None,
            ..*message
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(lines: &str) -> Vec<u8> {
        format!("NATS/1.0\r\n{}\r\n\r\n", lines.replace('|', "\r\n")).into_bytes()
    }

    #[test]
    fn headers_request_a_trace() {
        let to = |dest: &'static str, only| Some((Some(dest.as_bytes()), only));
        let to_account = Some((None, false));
        for (lines, expected) in [
            ("Nats-Trace-Dest: a.b", to("a.b", false)),
            ("Nats-Trace-Dest:\ta \t|Nats-Trace-Only: TRUE", to("a", true)),
            ("Nats-Trace-Dest: a|Nats-Trace-Only: no", to("a", false)),
            ("Nats-Trace-Dest: |Nats-Trace-Dest: b", to("b", false)),
            ("nats-trace-dest: a", None),
            ("junk|Nats-Trace-Dest: a", None),
            ("Nats-Trace-Only: true", None),
            ("traceparent: 00-a-b-01|Nats-Trace-Dest: trace disabled", None),
            ("TraceParent: 00-a-b-03|Nats-Trace-Only: true", to_account),
            ("traceparent: 00-a-b-00|traceparent: 00-a-b-01", to_account),
            ("traceparent: 00-a-b-02", None),
            ("traceparent: 00-a-b-zz", None),
            ("traceparent: 00-a-b-01-c", None),
        ] {
            let block = block(lines);
            let parsed = Request::parse(&block).map(|request| (request.dest, request.is_dry_run));
            assert_eq!(parsed, expected, "{lines}");
        }
    }

    #[test]
    fn hidden_destinations_are_found() {
        let block =
            b"NATS/1.0 100\r\njunk\r\nNats-Trace-Dest: a\r\nNats-Trace-Dest: *\r\nNats-Trace-Dest: b\r\n\r\n";
        assert_eq!(Request::parse(block), None);
        assert_eq!(destinations(block).collect::<Vec<_>>(), [b"a", b"b"]);
    }

    #[test]
    fn disabling_replaces_every_destination() {
        let off = "Nats-Trace-Dest: trace disabled";
        let twice = block("Nats-Trace-Dest: a|B: c|Nats-Trace-Dest:b");
        assert_eq!(disabled_in_place(&twice), block(&format!("{off}|B: c|{off}")));
        assert_eq!(
            Rewritten::new(&twice, b"", DEST, DISABLED).body,
            block(&format!("B: c|{off}"))
        );
        assert_eq!(
            disabled_in_place(&block("traceparent: x")),
            block(&format!("traceparent: x|{off}"))
        );
    }

    #[test]
    fn truncated_blocks_do_not_panic() {
        let complete = block("traceparent: 00-a-b-01|Nats-Trace-Dest: a|Nats-Trace-Only: 1");
        for len in 0..complete.len() {
            let part = &complete[..len];
            assert!(header_map(part).len() <= 3);
            assert_eq!(destinations(&disabled_in_place(part)).count(), 0);
        }
    }

    #[test]
    fn the_header_map_matches_nats_server() {
        let map = header_map(&block(" A : b |none|C: d|C:e|Empty:|C: f"));
        let expected = r#"{" A ":["b"],"C":["e","f"],"none\r\nC":["d"]}"#;
        assert_eq!(serde_json::json!(map).to_string(), expected);
    }
}
