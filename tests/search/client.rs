//! A blocking client that sends any bytes in subjects and headers, which client libraries refuse.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::servers::DEADLINE;
use crate::step::{Message, Reply, to_bytes};

/// A message from the server.
#[derive(Debug, Default)]
pub(crate) struct Received {
    pub(crate) subject: String,
    pub(crate) reply: String,
    pub(crate) headers: String,
    pub(crate) body: Vec<u8>,
}

impl Received {
    /// The body as JSON, or null.
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    /// The status code and its description, or nothing.
    pub(crate) fn status(&self) -> &str {
        let line = self.headers.lines().next().unwrap_or_default();
        line.strip_prefix("NATS/1.0 ").unwrap_or_default()
    }
}

#[derive(Debug)]
pub(crate) struct Client {
    socket: TcpStream,
    buffer: Vec<u8>,
    /// The prefix of this connection's reply subjects.
    inbox: String,
    requests: u64,
    awaits_pong: bool,
    /// If set, every byte from the server is added here.
    pub(crate) tap: Option<Vec<u8>>,
}

impl Client {
    /// Logs in as `user`, whose password is the same, and subscribes to `subject`, or else to its own inbox.
    pub(crate) fn connect(address: SocketAddr, user: &str, subject: Option<&str>) -> io::Result<Self> {
        Self::log_in(address, user, user, subject)
    }

    /// Like [`Self::connect`], with any password or token. Does not wait for the result.
    pub(crate) fn log_in(
        address: SocketAddr,
        user: &str,
        password: &str,
        subject: Option<&str>,
    ) -> io::Result<Self> {
        static CONNECTIONS: AtomicU64 = AtomicU64::new(0);
        let socket = TcpStream::connect_timeout(&address, DEADLINE)?;
        socket.set_nodelay(true)?;
        socket.set_write_timeout(Some(DEADLINE))?;
        let mut client = Self {
            socket,
            buffer: Vec::new(),
            inbox: format!("in.{}", CONNECTIONS.fetch_add(1, Ordering::Relaxed)),
            requests: 0,
            awaits_pong: false,
            tap: None,
        };
        let subject = subject.map_or_else(|| format!("{}.>", client.inbox), str::to_owned);
        let options = r#""verbose":false,"protocol":1,"headers":true,"no_responders":true"#;
        let login = format!(
            "CONNECT {{{options},\"user\":\"{user}\",\"pass\":\"{password}\"}}\r\nSUB {subject} 1\r\n"
        );
        client.socket.write_all(login.as_bytes())?;
        Ok(client)
    }

    /// Like [`Self::connect`], with the same reply subjects below `_INBOX.` for every user.
    pub(crate) fn connect_with_inbox(address: SocketAddr, user: &str) -> io::Result<Self> {
        let mut client = Self::connect(address, user, Some("_INBOX.>"))?;
        "_INBOX.r".clone_into(&mut client.inbox);
        Ok(client)
    }

    /// Takes the place of the `closed` connection, whose reply subjects it will not use again.
    pub(crate) const fn continue_after(&mut self, closed: &mut Self) {
        self.requests = closed.requests;
        std::mem::swap(&mut self.tap, &mut closed.tap);
    }

    pub(crate) fn subscribe(&mut self, subject: &str) -> io::Result<()> {
        self.subscribe_as(subject, subject)
    }

    pub(crate) fn subscribe_as(&mut self, subject: &str, sid: &str) -> io::Result<()> {
        self.socket
            .write_all(format!("SUB {subject} {sid}\r\n").as_bytes())
    }

    /// Waits until the server has processed all that was sent, and returns the messages that have arrived by then.
    pub(crate) fn ping(&mut self) -> io::Result<Vec<Received>> {
        // If the server has closed the connection, its last error is still to be read.
        drop(self.socket.write_all(b"PING\r\n"));
        self.awaits_pong = true;
        let (deadline, mut messages) = (Instant::now() + DEADLINE, Vec::new());
        loop {
            let message = self.receive(deadline)?.ok_or(ErrorKind::TimedOut)?;
            if !self.awaits_pong {
                return Ok(messages);
            }
            messages.push(message);
        }
    }

    pub(crate) fn new_inbox(&mut self) -> String {
        self.requests += 1;
        format!("{}.{}", self.inbox, self.requests)
    }

    /// Returns a new subject with a literal subscription. A snapshot waits two seconds for one.
    pub(crate) fn subscribe_to_new_subject(&mut self) -> io::Result<String> {
        let subject = format!("literal.{}", self.new_inbox());
        self.subscribe(&subject)?;
        Ok(subject)
    }

    pub(crate) fn publish(
        &mut self,
        subject: &str,
        reply: &str,
        headers: &str,
        body: &[u8],
    ) -> io::Result<()> {
        let headers = to_bytes(headers);
        let line = match headers.len() {
            0 => format!("PUB {subject} {reply} {}\r\n", body.len()),
            len => format!("HPUB {subject} {reply} {len} {}\r\n", len + body.len()),
        };
        self.socket
            .write_all(&[&to_bytes(&line), &headers, body, b"\r\n"].concat())
    }

    /// Sends `message`, and returns the first answer that arrives within `timeout`.
    pub(crate) fn request(&mut self, message: &Message, timeout: Duration) -> io::Result<Option<Received>> {
        let (reply, timeout) = match &message.reply {
            Reply::Inbox => (self.new_inbox(), timeout),
            Reply::InboxWith(tokens) => (format!("{}.{tokens}", self.new_inbox()), timeout),
            Reply::Elsewhere(subject) => (subject.clone(), Duration::from_millis(10)),
        };
        self.publish(
            &message.subject,
            &reply,
            &message.headers,
            &to_bytes(&message.body),
        )?;
        // A delivery has the subject of the stored message, and names its consumer in the ack subject.
        let consumer = message
            .subject
            .split_once("MSG.NEXT")
            .map(|(_, names)| format!("{names}."));
        let is_delivery = |answer: &Received| {
            consumer
                .as_ref()
                .is_some_and(|names| answer.reply.contains(names))
        };
        self.wait_for(timeout, |answer| answer.subject == reply || is_delivery(answer))
    }

    /// Discards messages until one is `wanted`.
    pub(crate) fn wait_for(
        &mut self,
        timeout: Duration,
        wanted: impl Fn(&Received) -> bool,
    ) -> io::Result<Option<Received>> {
        let deadline = Instant::now() + timeout;
        while let Some(message) = self.receive(deadline)? {
            if wanted(&message) {
                return Ok(Some(message));
            }
        }
        Ok(None)
    }

    /// The next message, or `None` at the deadline.
    pub(crate) fn receive(&mut self, deadline: Instant) -> io::Result<Option<Received>> {
        let mut chunk = [0; 16 * 1024];
        loop {
            if let Some(message) = self.parse()? {
                return Ok(Some(message));
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(None);
            }
            self.socket.set_read_timeout(Some(left))?;
            match self.socket.read(&mut chunk) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(count) => {
                    for bytes in self.tap.iter_mut().chain([&mut self.buffer]) {
                        bytes.extend_from_slice(&chunk[..count]);
                    }
                }
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted
                    ) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Takes the next complete message from the buffer. Fails with [`ErrorKind::InvalidData`] if the server breaks the protocol.
    fn parse(&mut self) -> io::Result<Option<Received>> {
        while let Some(end) = memchr::memchr(b'\n', &self.buffer) {
            let line = String::from_utf8_lossy(&self.buffer[..end]).into_owned();
            let invalid = || io::Error::new(ErrorKind::InvalidData, line.clone());
            let words: Vec<&str> = line
                .split([' ', '\t', '\r'])
                .filter(|word| !word.is_empty())
                .collect();
            let (subject, reply, head, total) = match words[..] {
                ["MSG", subject, _sid, total] => (subject, "", "0", total),
                ["MSG", subject, _sid, reply, total] => (subject, reply, "0", total),
                ["HMSG", subject, _sid, head, total] => (subject, "", head, total),
                ["HMSG", subject, _sid, reply, head, total] => (subject, reply, head, total),
                [operation @ ("PING" | "INFO" | "-ERR"), ..] => {
                    if operation == "PING" {
                        self.socket.write_all(b"PONG\r\n")?;
                    }
                    self.buffer.drain(..=end);
                    continue;
                }
                ["PONG"] if std::mem::take(&mut self.awaits_pong) => {
                    self.buffer.drain(..=end);
                    return Ok(Some(Received::default()));
                }
                _ => return Err(invalid()),
            };
            let size = |text: &str| text.parse::<usize>().map_err(|_| invalid());
            let (head, total) = (size(head)?, size(total)?);
            let Some(content) = self.buffer.get(end + 1..end + 3 + total) else {
                return Ok(None);
            };
            let parts = content
                .strip_suffix(b"\r\n")
                .and_then(|content| content.split_at_checked(head));
            let (headers, body) = parts.ok_or_else(invalid)?;
            let message = Received {
                subject: subject.to_owned(),
                reply: reply.to_owned(),
                headers: String::from_utf8_lossy(headers).into_owned(),
                body: body.to_vec(),
            };
            // Clients would take such a delivery for the server's own answer.
            if message.reply.starts_with("$JS.ACK.") && !message.status().is_empty() {
                return Err(invalid());
            }
            self.buffer.drain(..end + 3 + total);
            return Ok(Some(message));
        }
        Ok(None)
    }
}
