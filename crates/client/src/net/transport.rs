//! Byte transports behind one type: TCP, TLS and WebSocket.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures_util::{Sink, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::error::ConnectError;
use crate::net::address::{Scheme, Server};
use crate::options::ConnectOptions;

/// Maximum size of an outgoing WebSocket frame.
const FRAME_BYTES_MAX: usize = 64 * 1024;

/// A bidirectional byte stream.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// An open transport of any kind.
pub(crate) type Io = Box<dyn Duplex>;

/// Opens a transport to `server`. The caller handles a TLS upgrade after `INFO`.
pub(crate) async fn open(server: &Server, options: &ConnectOptions) -> Result<Io, ConnectError> {
    let stream = match &options.socks {
        Some(proxy) => proxy.connect(&server.address).await?,
        None => TcpStream::connect(&server.address).await?,
    };
    stream.set_nodelay(true)?;
    let mut io: Io = Box::new(stream);
    let tls_first = match server.scheme {
        Scheme::Wss => true,
        Scheme::Ws => false,
        Scheme::Nats | Scheme::Tls => options.tls.first,
    };
    if tls_first {
        io = options.tls.wrap(io, server.tls_name()).await?;
    }
    if !server.scheme.is_websocket() {
        return Ok(io);
    }
    let uri = format!("ws://{}{}", server.address, server.path);
    let config = WebSocketConfig::default()
        .max_message_size(None)
        .max_frame_size(None);
    let (socket, _response) = tokio_tungstenite::client_async_with_config(uri, io, Some(config))
        .await
        .map_err(|error| ConnectError::WebSocket(error.to_string()))?;
    let rest = Bytes::new();
    Ok(Box::new(WebSocketIo { socket, rest }))
}

/// Adapts a WebSocket to a byte stream.
struct WebSocketIo {
    socket: WebSocketStream<Io>,
    /// The unread remainder of the last frame.
    rest: Bytes,
}

fn to_io_error(error: Error) -> io::Error {
    match error {
        Error::Io(error) => error,
        other => io::Error::other(other),
    }
}

impl AsyncRead for WebSocketIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.rest.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_next(cx)) {
                Some(Ok(Message::Binary(bytes))) => self.rest = bytes,
                Some(Ok(Message::Text(text))) => self.rest = text.into(),
                Some(Ok(Message::Ping(_) | Message::Pong(_) | Message::Frame(_))) => {}
                None | Some(Ok(Message::Close(_)) | Err(Error::ConnectionClosed | Error::AlreadyClosed)) => {
                    return Poll::Ready(Ok(()));
                }
                Some(Err(error)) => return Poll::Ready(Err(to_io_error(error))),
            }
        }
        let count = self.rest.len().min(buffer.remaining());
        buffer.put_slice(&self.rest[..count]);
        self.rest.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for WebSocketIo {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(Pin::new(&mut self.socket).poll_ready(cx)).map_err(to_io_error)?;
        let count = bytes.len().min(FRAME_BYTES_MAX);
        let frame = Message::Binary(Bytes::copy_from_slice(&bytes[..count]));
        Pin::new(&mut self.socket)
            .start_send(frame)
            .map_err(to_io_error)?;
        Poll::Ready(Ok(count))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx).map_err(to_io_error)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_close(cx).map_err(to_io_error)
    }
}
