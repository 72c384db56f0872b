//! A minimal NATS client with one request at a time, or one subscription.

use std::fmt::Display;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};

use super::{Request, Socket};
use crate::Failure;

/// Largest response, bytes: a message of the largest `max_payload` in base64.
const RESPONSE_BYTES_MAX: usize = 96 * 1024 * 1024;

#[derive(Debug)]
pub struct Connection<S> {
    socket: BufReader<S>,
    inbox: String,
    /// Requests sent so far. Each has its own reply subject, so that a second response is not taken for the next.
    requests: u64,
    /// Pings that the server has not answered.
    pings: u64,
    pub(super) max_payload: usize,
}

/// A message from the server.
#[derive(Debug, Default)]
pub struct Delivery {
    pub(super) subject: String,
    pub(super) reply: String,
    /// The header block; empty if there is none.
    pub(super) headers: Vec<u8>,
    /// The payload, or its beginning.
    pub(super) payload: Vec<u8>,
    /// The length of the whole payload.
    pub(super) size: usize,
}

impl Delivery {
    /// The code of a status message, such as 503.
    pub(super) fn status(&self) -> Option<&[u8]> {
        self.headers.strip_prefix(b"NATS/1.0 ")?.get(..3)
    }

    /// The body of a JetStream response, which may describe an error.
    pub(super) fn json(&self) -> Result<Value, Failure> {
        if self.status().is_some() {
            return Err(Failure::new(404, "No server responds for this stream."));
        }
        serde_json::from_slice(&self.payload).map_err(broken)
    }
}

/// Passes on `body`, unless it describes a JetStream error.
pub(super) fn succeeded(body: Value) -> Result<Value, Failure> {
    let Some(text) = body["error"]["description"].as_str() else {
        return Ok(body);
    };
    let status = match body["error"]["code"].as_u64() {
        Some(404) => 404,
        Some(503) => 503,
        _ => 400,
    };
    Err(Failure::new(status, text))
}

pub(super) fn broken(error: impl Display) -> Failure {
    Failure::new(502, format!("The connection failed: {error}."))
}

/// The subject, the reply subject, and the lengths of the headers and the payload in a `MSG` or `HMSG` line.
fn parse_delivery(line: &str) -> Option<(&str, &str, usize, usize)> {
    let words: Vec<&str> = line.split(' ').filter(|word| !word.is_empty()).collect();
    let (subject, reply, headers, total) = match words[..] {
        ["MSG", subject, _, total] => (subject, "", "0", total),
        ["MSG", subject, _, reply, total] => (subject, reply, "0", total),
        ["HMSG", subject, _, headers, total] => (subject, "", headers, total),
        ["HMSG", subject, _, reply, headers, total] => (subject, reply, headers, total),
        _ => return None,
    };
    let (headers, total): (usize, usize) = (headers.parse().ok()?, total.parse().ok()?);
    (total <= RESPONSE_BYTES_MAX).then_some((subject, reply, headers, total.checked_sub(headers)?))
}

impl<S: Socket> Connection<S> {
    /// Reads the server's INFO, and returns the nonce in it, which is empty if no user has a key.
    ///
    /// # Errors
    /// The server sends no INFO.
    pub async fn open(socket: S) -> Result<(Self, String), Failure> {
        let mut socket = BufReader::new(socket);
        let mut line = String::new();
        socket.read_line(&mut line).await.map_err(broken)?;
        let mut connection = Self {
            socket,
            inbox: String::new(),
            requests: 0,
            pings: 0,
            max_payload: 0,
        };
        let info = connection.read_info(&line)?;
        Ok((connection, info["nonce"].as_str().unwrap_or_default().to_owned()))
    }

    fn read_info(&mut self, line: &str) -> Result<Value, Failure> {
        let info: Value = serde_json::from_str(line.trim_start_matches("INFO")).map_err(broken)?;
        let max_payload = info["max_payload"].as_u64().and_then(|max| max.try_into().ok());
        self.max_payload = max_payload.unwrap_or(self.max_payload);
        Ok(info)
    }

    /// Logs in. Requests will use an inbox that ends in `unique`.
    ///
    /// # Errors
    /// The login is refused.
    pub async fn log_in(&mut self, request: &Request, unique: u128) -> Result<(), Failure> {
        self.inbox = format!("{}.{unique:x}", request.inbox_prefix());
        self.confirm(&format!("CONNECT {}\r\n", request.connect())).await
    }

    /// Subscribes to the connection's inbox, on which the responses to its requests arrive.
    ///
    /// # Errors
    /// The user may not subscribe to its inbox.
    pub async fn open_inbox(&mut self) -> Result<(), Failure> {
        self.confirm(&format!("SUB {}.* 1\r\n", self.inbox)).await
    }

    pub(super) async fn subscribe(&mut self, filter: &str) -> Result<(), Failure> {
        // Without a PING, since messages may arrive before its PONG. The caller sees a refusal when it reads.
        self.send(format!("SUB {filter} 1\r\n").as_bytes()).await
    }

    /// Sends `commands`, and waits until the server has accepted them.
    async fn confirm(&mut self, commands: &str) -> Result<(), Failure> {
        self.pings += 1;
        self.send(format!("{commands}PING\r\n").as_bytes()).await?;
        while self.pings > 0 {
            self.read_line().await?;
        }
        Ok(())
    }

    async fn send(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        let Err(error) = self.socket.write_all(bytes).await else {
            return Ok(());
        };
        // A server that closes the connection says why first.
        let mut line = String::new();
        let _unreadable = self.socket.read_line(&mut line).await;
        Err(refusal(line.trim_end()).unwrap_or_else(|| broken(error)))
    }

    /// Reads one line, and returns it unless it is PING, PONG or INFO. An `-ERR` becomes an error.
    async fn read_line(&mut self) -> Result<Option<String>, Failure> {
        let mut bytes = Vec::new();
        if self.socket.read_until(b'\n', &mut bytes).await.map_err(broken)? == 0 {
            return Err(Failure::new(502, "The connection was closed."));
        }
        // Subjects need not be UTF-8.
        let line = String::from_utf8_lossy(bytes.trim_ascii_end()).into_owned();
        match &*line {
            "PING" => self.send(b"PONG\r\n").await?,
            "PONG" => self.pings = self.pings.saturating_sub(1),
            _ if line.starts_with("INFO ") => drop(self.read_info(&line)?),
            _ => return refusal(&line).map_or(Ok(Some(line)), Err),
        }
        Ok(None)
    }

    /// Reads `len` bytes, and returns the first `kept`.
    async fn read_bytes(&mut self, len: usize, kept: usize) -> Result<Vec<u8>, Failure> {
        let mut bytes = vec![0; len.min(kept)];
        self.socket.read_exact(&mut bytes).await.map_err(broken)?;
        let mut left = len - bytes.len();
        while left > 0 {
            let skipped = self.socket.fill_buf().await.map_err(broken)?.len().min(left);
            if skipped == 0 {
                return Err(broken("a message is incomplete"));
            }
            self.socket.consume(skipped);
            left -= skipped;
        }
        Ok(bytes)
    }

    /// Waits for the next message, and keeps at most `kept` bytes each of its headers and its payload.
    pub(super) async fn receive(&mut self, kept: usize) -> Result<Delivery, Failure> {
        let line = loop {
            if let Some(line) = self.read_line().await? {
                break line;
            }
        };
        let (subject, reply, headers_len, size) =
            parse_delivery(&line).ok_or_else(|| broken("a message is malformed or too large"))?;
        let headers = self.read_bytes(headers_len, kept).await?;
        let payload = self.read_bytes(size, kept).await?;
        self.read_bytes("\r\n".len(), 0).await?;
        Ok(Delivery {
            subject: subject.to_owned(),
            reply: reply.to_owned(),
            headers,
            payload,
            size,
        })
    }

    /// Publishes a message without a reply subject. `headers` is a header block, or empty.
    pub(super) async fn publish(&mut self, subject: &str, headers: &str, body: &str) -> Result<(), Failure> {
        self.confirm(&publication(subject, headers, body)).await
    }

    /// Sends a request and waits for its response. `headers` is a header block, or empty.
    pub(super) async fn request(
        &mut self,
        subject: &str,
        headers: &str,
        body: &str,
    ) -> Result<Delivery, Failure> {
        if self.requests == 0 {
            self.open_inbox().await?;
        }
        self.requests += 1;
        let reply = format!("{}.{}", self.inbox, self.requests);
        let request = publication(&format!("{subject} {reply}"), headers, body);
        self.send(request.as_bytes()).await?;
        loop {
            let response = self.receive(RESPONSE_BYTES_MAX).await?;
            if response.subject == reply {
                return Ok(response);
            }
        }
    }

    /// Calls the JetStream API, and returns its response unless that is an error. A null `body` is sent as none.
    pub(super) async fn call(&mut self, subject: &str, body: &Value) -> Result<Value, Failure> {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        succeeded(self.request(subject, "", &body).await?.json()?)
    }
}

/// A `PUB` or `HPUB` with its payload. `subjects` is the subject, and the reply subject if there is one.
fn publication(subjects: &str, headers: &str, body: &str) -> String {
    let size = headers.len() + body.len();
    match headers.len() {
        0 => format!("PUB {subjects} {size}\r\n{body}\r\n"),
        len => format!("HPUB {subjects} {len} {size}\r\n{headers}{body}\r\n"),
    }
}

fn refusal(line: &str) -> Option<Failure> {
    let error = line.strip_prefix("-ERR ")?.trim_matches('\'');
    let status = if error.starts_with("Authorization") {
        401
    } else {
        403
    };
    Some(Failure::new(status, error))
}
