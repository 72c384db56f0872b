//! The connection handshake.
//!
//! 1. Open the transport. TLS starts here for `wss://` and with `tls_first`.
//! 2. Read the server's `INFO`.
//! 3. Upgrade a plain TCP connection to TLS if either side requires it.
//! 4. Send `CONNECT` and `PING`, and wait for the `PONG` that confirms the login.
//!
//! An `-ERR` fails the attempt, and `connect_timeout` covers all steps. Bytes read after the `PONG` are passed on to
//! the connection task.

use bytes::BytesMut;
use natterjack_proto::{Info, ServerOp, ServerParser, Step, encode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::error::ConnectError;
use crate::limits;
use crate::net::address::{Scheme, Server};
use crate::net::transport::{self, Io};
use crate::options::ConnectOptions;

/// A connection that has completed the handshake.
pub(crate) struct Established {
    pub(crate) io: Io,
    /// Bytes already read beyond the end of the handshake.
    pub(crate) rest: BytesMut,
    pub(crate) info: Box<Info>,
    pub(crate) server: Server,
}

/// Tries `servers` in order and returns the first connection that succeeds.
pub(crate) async fn connect_any(
    servers: &[Server],
    options: &ConnectOptions,
) -> Result<Established, ConnectError> {
    let mut last_error = ConnectError::Address(String::new());
    for server in servers {
        match connect_one(server, options).await {
            Ok(ready) => return Ok(ready),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Connects to `server` within the connect timeout.
async fn connect_one(server: &Server, options: &ConnectOptions) -> Result<Established, ConnectError> {
    match tokio::time::timeout(options.connect_timeout, handshake(server, options)).await {
        Ok(done) => done,
        Err(_) => Err(ConnectError::Timeout(options.connect_timeout)),
    }
}

/// A connection during its handshake.
struct Handshake {
    io: Io,
    buffer: BytesMut,
}

async fn handshake(server: &Server, options: &ConnectOptions) -> Result<Established, ConnectError> {
    let mut conn = Handshake {
        io: transport::open(server, options).await?,
        buffer: BytesMut::with_capacity(limits::READ_BYTES),
    };
    let mut info = loop {
        match conn.next().await? {
            HandshakeOp::Info(info) => break info,
            HandshakeOp::Refused(text) => return Err(ConnectError::Refused(text)),
            HandshakeOp::Pong | HandshakeOp::Ping | HandshakeOp::Other => {}
        }
    };
    conn = conn.upgrade_tls(server, options, &info).await?;
    let mut out = Vec::with_capacity(512);
    let connect = options.connect_for(server, &info.nonce).await?;
    connect.encode(&mut out);
    out.extend_from_slice(encode::PING);
    conn.send(&out).await?;
    loop {
        match conn.next().await? {
            HandshakeOp::Pong => break,
            HandshakeOp::Info(newer) => info = newer,
            HandshakeOp::Refused(text) => return Err(ConnectError::Refused(text)),
            HandshakeOp::Ping => conn.send(encode::PONG).await?,
            HandshakeOp::Other => {}
        }
    }
    Ok(Established {
        io: conn.io,
        rest: conn.buffer,
        info,
        server: server.clone(),
    })
}

/// Server operations that can arrive during the handshake.
enum HandshakeOp {
    Info(Box<Info>),
    Refused(String),
    Ping,
    Pong,
    Other,
}

impl Handshake {
    /// Upgrades to TLS if either side requires it, unless the transport has already decided.
    async fn upgrade_tls(
        mut self,
        server: &Server,
        options: &ConnectOptions,
        info: &Info,
    ) -> Result<Self, ConnectError> {
        let wanted = server.scheme == Scheme::Tls || options.tls.required;
        if server.scheme.is_websocket() || options.tls.first || !(wanted || info.tls_required) {
            return Ok(self);
        }
        if !info.tls_required && !info.tls_available {
            return Err(ConnectError::Tls("the server does not offer it".into()));
        }
        if !self.buffer.is_empty() {
            return Err(ConnectError::Protocol("plain text after INFO".into()));
        }
        self.io = options.tls.wrap(self.io, server.tls_name()).await?;
        Ok(self)
    }

    async fn send(&mut self, bytes: &[u8]) -> Result<(), ConnectError> {
        self.io.write_all(bytes).await?;
        Ok(self.io.flush().await?)
    }

    async fn next(&mut self) -> Result<HandshakeOp, ConnectError> {
        loop {
            let (found, used) = match ServerParser::default().parse(&self.buffer) {
                Step::Op { op, len } => (classify(&op)?, len),
                Step::Incomplete { .. } => {
                    if self.io.read_buf(&mut self.buffer).await? == 0 {
                        return Err(std::io::Error::from(std::io::ErrorKind::UnexpectedEof).into());
                    }
                    continue;
                }
                Step::Fail(error) => return Err(ConnectError::Protocol(error.to_string())),
            };
            drop(self.buffer.split_to(used));
            return Ok(found);
        }
    }
}

fn classify(op: &ServerOp<'_>) -> Result<HandshakeOp, ConnectError> {
    Ok(match op {
        ServerOp::Info { json } => {
            let info = Info::parse(json).map_err(|error| ConnectError::Protocol(error.to_string()))?;
            HandshakeOp::Info(Box::new(info))
        }
        ServerOp::Err { text } => HandshakeOp::Refused(String::from_utf8_lossy(text).into_owned()),
        ServerOp::Ping => HandshakeOp::Ping,
        ServerOp::Pong => HandshakeOp::Pong,
        ServerOp::Msg(_) | ServerOp::Ok => HandshakeOp::Other,
    })
}
