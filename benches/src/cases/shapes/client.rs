//! A raw connection that uses JetStream as client libraries do: an inbox of its own, and a new reply subject for each request.

use std::io::Write as _;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};

use crate::server::Server;
use crate::wire::Wire;

/// Start of a message that carries a status, such as 503.
const STATUS: &[u8] = b"NATS/1.0 ";
/// Start of a heartbeat or a flow control request.
const CONTROL: &[u8] = b"NATS/1.0 100";
/// Start of the reply subject of a consumer's delivery.
const ACK_PREFIX: &[u8] = b"$JS.ACK.";
/// Queued bytes that are written even though more messages are waiting to be read.
const QUEUED_MAX: usize = 32 * 1024;

/// One client. Operations are queued, and written when it waits for a message or flushes.
#[derive(Debug)]
pub(super) struct Client {
    /// Distinguishes it from the other clients of the case.
    pub(super) id: usize,
    wire: Wire,
    out: Vec<u8>,
    requests: u64,
}

/// Fails for a status message or an error of the API.
fn check(body: &[u8]) -> Result<()> {
    let is_error = body.starts_with(b"{") && memchr::memmem::find(body, b"\"error\"").is_some();
    if is_error || body.starts_with(STATUS) {
        bail!("refused: {}", String::from_utf8_lossy(body).trim_end());
    }
    Ok(())
}

/// Appends a publish without a reply subject.
fn append_publish(out: &mut Vec<u8>, subject: &[u8], body: &str) -> Result<()> {
    out.extend_from_slice(b"PUB ");
    out.extend_from_slice(subject);
    Ok(write!(out, " {}\r\n{body}\r\n", body.len())?)
}

impl Client {
    /// Connects to server number `member` of the cluster, counted round robin.
    pub(super) fn connect(server: &Server, member: usize, id: usize) -> Result<Self> {
        let mut wire = Wire::connect(server.member_address(member))?;
        wire.send(format!("SUB inbox.{id}.* 1\r\n").as_bytes())?;
        wire.sync()?;
        Ok(Self {
            id,
            wire,
            out: Vec::new(),
            requests: 0,
        })
    }

    /// Queues a request. `header` is one line without CRLF, or empty.
    pub(super) fn queue(&mut self, subject: &str, header: &str, body: &[u8]) -> Result<()> {
        self.requests += 1;
        let (id, n, out) = (self.id, self.requests, &mut self.out);
        if header.is_empty() {
            write!(out, "PUB {subject} inbox.{id}.{n} {}\r\n", body.len())?;
        } else {
            let head = format!("NATS/1.0\r\n{header}\r\n\r\n");
            let (head_len, len) = (head.len(), head.len() + body.len());
            write!(out, "HPUB {subject} inbox.{id}.{n} {head_len} {len}\r\n{head}")?;
        }
        out.extend_from_slice(body);
        out.extend_from_slice(b"\r\n");
        Ok(())
    }

    pub(super) fn flush(&mut self) -> Result<()> {
        self.wire.send(&self.out)?;
        self.out.clear();
        Ok(())
    }

    /// Whether a message can be read without waiting for the server.
    pub(super) fn has_input(&self) -> Result<bool> {
        self.wire.has_input()
    }

    /// Calls `read` with the reply subject and body of the next message, and with the queue for an answer. Skips heartbeats,
    /// answers flow control, and fails for a refusal.
    fn receive<T>(&mut self, mut read: impl FnMut(&[u8], &[u8], &mut Vec<u8>) -> Result<T>) -> Result<T> {
        loop {
            if !self.wire.has_unread() || self.out.len() >= QUEUED_MAX {
                self.flush()?;
            }
            let out = &mut self.out;
            let found = self.wire.message(|reply, body| {
                if !body.starts_with(CONTROL) {
                    check(body)?;
                    return read(reply, body, out).map(Some);
                }
                if !reply.is_empty() {
                    append_publish(out, reply, "")?;
                }
                Ok(None)
            })??;
            match found {
                Some(found) => return Ok(found),
                None => self.flush()?,
            }
        }
    }

    /// Waits for the reply to a queued request.
    pub(super) fn reply(&mut self) -> Result<()> {
        self.receive(|_, _, _| Ok(()))
    }

    /// Sends a request and waits for its reply.
    pub(super) fn request(&mut self, subject: &str, header: &str, body: &[u8]) -> Result<()> {
        self.queue(subject, header, body)?;
        self.reply().with_context(|| subject.to_owned())
    }

    /// A request to the JetStream API.
    pub(super) fn api(&mut self, operation: &str, body: &str) -> Result<()> {
        self.request(&format!("$JS.API.{operation}"), "", body.as_bytes())
    }

    /// Publishes `body` to each of `subjects`, with at most `depth` unacknowledged. Returns the number of messages.
    pub(super) fn publish_all(
        &mut self,
        subjects: impl Iterator<Item = impl AsRef<str>>,
        body: &[u8],
        depth: u64,
    ) -> Result<u64> {
        let mut sent = 0;
        for subject in subjects {
            if sent >= depth {
                self.reply()?;
            }
            self.queue(subject.as_ref(), "", body)?;
            sent += 1;
        }
        (0..sent.min(depth)).try_for_each(|_| self.reply())?;
        Ok(sent)
    }

    /// Asks consumer `C` of stream `S` for `batch` messages.
    pub(super) fn pull(&mut self, batch: usize) -> Result<()> {
        self.pull_from("C", batch)
    }

    /// The same for another consumer.
    pub(super) fn pull_from(&mut self, consumer: &str, batch: usize) -> Result<()> {
        let body = format!("{{\"batch\":{batch}}}");
        self.queue(
            &format!("$JS.API.CONSUMER.MSG.NEXT.S.{consumer}"),
            "",
            body.as_bytes(),
        )
    }

    /// Queues a message to the inbox of client `id`, which may acknowledge it like a delivery.
    pub(super) fn tell(&mut self, id: usize, body: &str) -> Result<()> {
        self.queue(&format!("inbox.{id}.0"), "", body.as_bytes())
    }

    /// Waits for a delivery, calls `read` with its payload, and queues an ack that the server does not confirm.
    pub(super) fn next_acked<T>(&mut self, mut read: impl FnMut(&[u8]) -> Result<T>) -> Result<T> {
        self.receive(|reply, body, out| {
            append_publish(out, reply, "+ACK")?;
            read(body)
        })
    }

    /// Waits for a delivery, acknowledges it, and waits for the confirmation.
    pub(super) fn next_confirmed(&mut self) -> Result<()> {
        let subject = self.receive(|reply, _, _| Ok(std::str::from_utf8(reply)?.to_owned()))?;
        self.request(&subject, "", b"+ACK")
    }

    /// Creates an ordered push consumer, as watchers and object reads do, receives `count` messages, and deletes it. Returns the
    /// number of bytes received.
    pub(super) fn read_ordered(
        &mut self,
        stream: &str,
        filter: &str,
        policy: &str,
        count: usize,
    ) -> Result<usize> {
        let name = format!("o{}_{}", self.id, self.requests);
        let sid = self.requests + 2;
        write!(self.out, "SUB deliver.{name} {sid}\r\n")?;
        let request = json!({"stream_name": stream, "config": ordered_config(&name, filter, policy)});
        let subject = format!("$JS.API.CONSUMER.CREATE.{stream}.{name}.{filter}");
        self.queue(&subject, "", request.to_string().as_bytes())?;
        // The API's reply may arrive before, between or after the deliveries.
        let (mut deliveries, mut bytes) = (0, 0);
        for _ in 0..=count {
            let len =
                self.receive(|reply, body, _| Ok(reply.starts_with(ACK_PREFIX).then_some(body.len())))?;
            deliveries += usize::from(len.is_some());
            bytes += len.unwrap_or(0);
        }
        ensure!(
            deliveries == count,
            "{filter}: {deliveries} messages instead of {count}"
        );
        write!(self.out, "UNSUB {sid}\r\n")?;
        self.api(&format!("CONSUMER.DELETE.{stream}.{name}"), "")?;
        Ok(bytes)
    }
}

fn ordered_config(name: &str, filter: &str, policy: &str) -> Value {
    json!({
        "name": name,
        "deliver_subject": format!("deliver.{name}"),
        "deliver_policy": policy,
        "filter_subject": filter,
        "ack_policy": "none",
        "max_deliver": 1,
        "flow_control": true,
        "idle_heartbeat": 5_000_000_000_u64,
        "num_replicas": 1,
        "mem_storage": true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_do_not_count_as_replies() {
        assert!(check(b"NATS/1.0 503\r\n\r\n").is_err());
        assert!(check(br#"{"error":{"code":503},"stream":"S","seq":0}"#).is_err());
        assert!(check(br#"{"stream":"S","seq":1}"#).is_ok());
        assert!(check(b"NATS/1.0\r\nNats-Stream: KV_B\r\n\r\nvalue").is_ok());
    }
}
