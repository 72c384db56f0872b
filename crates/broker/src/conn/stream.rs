//! A connection as `AsyncRead` and `AsyncWrite`, for a protocol that takes over after the NATS handshake.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use natterjack_net::socket::io::tls::Tls;
use natterjack_net::socket::io::{not_connected, read_once};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::conn::Conn;

/// A plain or TLS connection as a byte stream. A pending write must be retried with the same bytes, because TLS has
/// already encrypted them.
#[derive(Debug)]
pub struct ByteStream {
    conn: Arc<Conn>,
    socket: Arc<TcpStream>,
    /// Bytes that the handshake read beyond its last line.
    unread: Bytes,
}

impl ByteStream {
    /// Takes over `conn`, whose outbound queue must be empty.
    pub fn new(conn: &Arc<Conn>, unread: Bytes) -> io::Result<Self> {
        Ok(Self {
            socket: conn.io.socket().ok_or_else(not_connected)?,
            conn: Arc::clone(conn),
            unread,
        })
    }

    fn try_read(&self, buffer: &mut ReadBuf<'_>) -> io::Result<usize> {
        if let Some(tls) = self.conn.io.tls() {
            return tls.read((&*self.socket).into(), buffer);
        }
        read_once(&self.socket, buffer.remaining(), || {
            self.socket.try_read_buf(buffer)
        })
    }
}

impl AsyncRead for ByteStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.unread.is_empty() {
            let len = self.unread.len().min(buffer.remaining());
            buffer.put_slice(&self.unread[..len]);
            self.unread.advance(len);
            return Poll::Ready(Ok(()));
        }
        loop {
            if !self.conn.io.tls().is_some_and(Tls::has_buffered_input) {
                ready!(self.socket.poll_read_ready(context))?;
            }
            match self.try_read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                read => return Poll::Ready(read.map(drop)),
            }
        }
    }
}

impl AsyncWrite for ByteStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.socket.poll_write_ready(context))?;
            match self.conn.io.try_write_vectored(slices) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.conn.io.shutdown();
        Poll::Ready(Ok(()))
    }
}
