//! Buffers and framing of a connection. Servers use the client protocol between them too, with a few more operations.

use std::io::{ErrorKind, Read as _, Write as _};

use anyhow::Result;
use mio::net::TcpStream;
use rustix::event::{PollFd, PollFlags, poll};

/// Room for a typical control line.
const LINE_BYTES: usize = 96;

/// A parsed operation. Headers count as part of the payload.
pub(crate) enum Op<'a> {
    Ping,
    Subscribe {
        subject: &'a str,
        sid: &'a str,
    },
    Unsubscribe {
        sid: &'a str,
    },
    /// `reply` is empty if there is none.
    Publish {
        subject: &'a str,
        reply: &'a str,
        payload: &'a [u8],
    },
    /// From a follower: it has joined.
    Join,
    /// From a follower: it has synced the last append.
    Synced,
    /// From the leader: bytes to sync.
    Append(&'a [u8]),
    /// From the leader: the reply to a forwarded publish.
    Reply {
        subject: &'a str,
        payload: &'a [u8],
    },
    Ignored,
}

impl<'a> Op<'a> {
    /// Returns the first operation of `input` and the rest, or `None` if it is incomplete.
    pub(crate) fn parse(input: &'a [u8]) -> Result<Option<(Self, &'a [u8])>> {
        let Some(end) = memchr::memchr(b'\n', input) else {
            return Ok(None);
        };
        let (line, rest) = input.split_at(end + 1);
        let mut words = std::str::from_utf8(line)?.split_ascii_whitespace();
        let (name, last) = (
            words.next().unwrap_or_default(),
            words.next_back().unwrap_or_default(),
        );
        let has_payload = matches!(name, "PUB" | "HPUB" | "MSG" | "APPEND");
        let len = if has_payload {
            last.parse::<usize>()? + 2
        } else {
            0
        };
        let Some((payload, rest)) = rest.split_at_checked(len) else {
            return Ok(None);
        };
        if name == "HPUB" {
            let _header_len = words.next_back();
        }
        let payload = &payload[..len.saturating_sub(2)];
        let (subject, reply) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        let op = match name {
            "PING" => Self::Ping,
            "SUB" => Self::Subscribe { subject, sid: last },
            "UNSUB" => Self::Unsubscribe { sid: last },
            "PUB" | "HPUB" => Self::Publish {
                subject,
                reply,
                payload,
            },
            "JOIN" => Self::Join,
            "SYNCED" => Self::Synced,
            "APPEND" => Self::Append(payload),
            "MSG" => Self::Reply { subject, payload },
            _ => Self::Ignored,
        };
        Ok(Some((op, rest)))
    }
}

/// Appends an operation with a payload. `head` is its control line without the length.
pub(crate) fn append_op(out: &mut Vec<u8>, head: std::fmt::Arguments<'_>, payload: &[u8]) -> Result<()> {
    write!(out, "{head} {}\r\n", payload.len())?;
    out.extend_from_slice(payload);
    out.extend_from_slice(b"\r\n");
    Ok(())
}

pub(crate) struct Connection {
    socket: TcpStream,
    pub(crate) input: Vec<u8>,
    pub(crate) output: Vec<u8>,
    /// Subject prefix and sid of each subscription. The prefix is the subject with any trailing `*` removed.
    subscriptions: Vec<(String, String)>,
}

impl Connection {
    pub(crate) fn new(socket: TcpStream, greeting: &[u8]) -> Self {
        Self {
            socket,
            input: Vec::new(),
            output: greeting.to_vec(),
            subscriptions: Vec::new(),
        }
    }

    pub(crate) fn subscribe(&mut self, subject: &str, sid: &str) {
        self.subscriptions
            .push((subject.trim_end_matches('*').to_owned(), sid.to_owned()));
    }

    pub(crate) fn unsubscribe(&mut self, sid: &str) {
        self.subscriptions.retain(|(_, id)| id != sid);
    }

    /// Encodes a message for the subscription to `inbox`. `reply` may be empty.
    pub(crate) fn message(&self, inbox: &str, reply: &str, payload: &[u8]) -> Result<Vec<u8>> {
        let subscription = self
            .subscriptions
            .iter()
            .find(|(prefix, _)| inbox.starts_with(prefix));
        // A follower's connection has no subscriptions, and the follower ignores the sid.
        let sid = subscription.map_or("0", |(_, sid)| sid);
        let space = if reply.is_empty() { "" } else { " " };
        let mut message = Vec::with_capacity(payload.len() + LINE_BYTES);
        append_op(
            &mut message,
            format_args!("MSG {inbox} {sid}{space}{reply}"),
            payload,
        )?;
        Ok(message)
    }

    /// Queues a message without waiting for a sync.
    pub(crate) fn send(&mut self, inbox: &str, reply: &str, payload: &[u8]) -> Result<()> {
        let message = self.message(inbox, reply, payload)?;
        self.output.extend_from_slice(&message);
        Ok(())
    }

    /// Reads all that has arrived, through `buffer`.
    pub(crate) fn read(&mut self, buffer: &mut [u8]) {
        while let Ok(n) = self.socket.read(buffer) {
            self.input.extend_from_slice(&buffer[..n]);
            if n < buffer.len() {
                break;
            }
        }
    }

    /// Writes all output, or drops it if the connection is closed.
    pub(crate) fn flush(&mut self) {
        let mut rest = self.output.as_slice();
        while !rest.is_empty() {
            match self.socket.write(rest) {
                Ok(n) => rest = &rest[n..],
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    let _interrupted = poll(&mut [PollFd::new(&self.socket, PollFlags::OUT)], None);
                }
                Err(_closed) => break,
            }
        }
        self.output.clear();
    }
}
