//! A minimal NATS client with one request at a time.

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
    /// Whether the user may not use STREAM.MSG.GET, so that direct gets are used.
    pub(super) uses_direct_get: bool,
}

pub(super) struct Response {
    /// The header block; empty if there is none.
    pub(super) headers: Vec<u8>,
    pub(super) payload: Vec<u8>,
}

impl Response {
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

fn broken(error: impl Display) -> Failure {
    Failure::new(502, format!("The connection failed: {error}."))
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
        let info: Value = serde_json::from_str(line.trim_start_matches("INFO")).map_err(broken)?;
        let connection = Self {
            socket,
            inbox: String::new(),
            requests: 0,
            uses_direct_get: false,
        };
        Ok((connection, info["nonce"].as_str().unwrap_or_default().to_owned()))
    }

    /// Logs in, and subscribes to an inbox that ends in `unique`.
    ///
    /// # Errors
    /// The login or the subscription is refused.
    pub async fn log_in(&mut self, request: &Request, unique: u128) -> Result<(), Failure> {
        self.inbox = format!("{}.{unique:x}", request.inbox_prefix());
        for line in [
            format!("CONNECT {}", request.connect()),
            format!("SUB {}.* 1", self.inbox),
        ] {
            self.send(format!("{line}\r\nPING\r\n").as_bytes()).await?;
            while self.read_line().await? != "PONG" {}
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

    /// Reads the next line other than PING and INFO. An `-ERR` becomes an error.
    async fn read_line(&mut self) -> Result<String, Failure> {
        loop {
            let mut line = String::new();
            if self.socket.read_line(&mut line).await.map_err(broken)? == 0 {
                return Err(Failure::new(502, "The connection was closed."));
            }
            let line = line.trim_end();
            if let Some(failure) = refusal(line) {
                return Err(failure);
            }
            match line {
                "PING" => self.send(b"PONG\r\n").await?,
                _ if line.starts_with("INFO ") => {}
                _ => return Ok(line.to_owned()),
            }
        }
    }

    /// Sends a request and waits for its response. `headers` is a header block, or empty.
    pub(super) async fn request(
        &mut self,
        subject: &str,
        headers: &str,
        body: &str,
    ) -> Result<Response, Failure> {
        self.requests += 1;
        let (reply, size) = (
            format!("{}.{}", self.inbox, self.requests),
            headers.len() + body.len(),
        );
        let line = match headers.len() {
            0 => format!("PUB {subject} {reply} {size}"),
            len => format!("HPUB {subject} {reply} {len} {size}"),
        };
        self.send(format!("{line}\r\n{headers}{body}\r\n").as_bytes())
            .await?;
        loop {
            let line = self.read_line().await?;
            let mut sizes = line.rsplit(' ').map(|word| word.parse::<usize>().ok());
            let size = sizes.next().flatten().filter(|size| *size <= RESPONSE_BYTES_MAX);
            let size = size.ok_or_else(|| broken("the response is too large"))?;
            let headers_len = sizes.next().flatten().filter(|_| line.starts_with("HMSG"));
            let mut headers = vec![0; size + 2];
            self.socket.read_exact(&mut headers).await.map_err(broken)?;
            headers.truncate(size);
            let payload = headers.split_off(headers_len.unwrap_or(0).min(size));
            if line.split(' ').nth(1) == Some(&reply) {
                return Ok(Response { headers, payload });
            }
        }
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
