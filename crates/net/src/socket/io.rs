//! A connection's socket with its optional layers: TLS, S2 compression and WebSocket framing. A plain socket is
//! unbuffered.

pub mod s2;
pub mod tls;
pub mod websocket;

use std::io::{self, IoSlice};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::{BufMut, BytesMut};
use futures_util::FutureExt as _;
use tokio::io::{Interest, Ready};
use tokio::net::TcpStream;

use crate::tls::{RawSocket, Session};
use s2::{Level, S2};
use tls::Tls;
use websocket::{UpgradeParams, WebSocket};

/// Read size for HTTP headers, bytes.
const HEAD_READ_BYTES: usize = 4096;

/// A connected socket with its layers.
///
/// The socket is released at shutdown, not on drop: monitoring keeps closed connections, and the router may hold one
/// briefly, but neither must keep a file descriptor open.
#[derive(Debug)]
pub struct Io {
    stream: ArcSwapOption<TcpStream>,
    /// The outermost TLS layer. Behind a TLS proxy, this is the session with the proxy.
    tls: OnceLock<Box<Tls>>,
    /// TLS tunnelled through the proxy's TLS session.
    inner_tls: OnceLock<Box<Tls>>,
    s2: OnceLock<Box<S2>>,
    websocket: OnceLock<Box<WebSocket>>,
}

pub fn not_connected() -> io::Error {
    io::ErrorKind::NotConnected.into()
}

#[cfg(any(debug_assertions, feature = "test-counters"))]
thread_local! {
    /// Reads and writes of this thread.
    pub static SYSCALLS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
    /// Bytes of messages copied by this thread.
    pub static COPIED: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// Counts a system call, in debug builds only.
#[inline]
fn count_syscall() {
    #[cfg(any(debug_assertions, feature = "test-counters"))]
    SYSCALLS.set(SYSCALLS.get() + 1);
}

/// Counts copied message bytes, in debug builds only.
#[inline]
pub fn count_copy(_bytes: usize) {
    #[cfg(any(debug_assertions, feature = "test-counters"))]
    COPIED.set(COPIED.get() + _bytes as u64);
}

/// Calls `read`, which reads up to `room` bytes from `stream`. A short read has emptied the socket, so clearing its
/// readiness saves the system call that would find that out. After a long read more input is likely, and that call is
/// cheaper than waiting for the next event.
pub fn read_once(
    stream: &TcpStream,
    room: usize,
    read: impl FnOnce() -> io::Result<usize>,
) -> io::Result<usize> {
    const SHORT_BYTES: usize = 4096;
    let mut len = 0;
    let outcome = stream.try_io(Interest::READABLE, || {
        len = read()?;
        if (1..room.min(SHORT_BYTES)).contains(&len) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(len)
    });
    if len > 0 { Ok(len) } else { outcome }
}

impl Io {
    /// Plain TCP.
    pub fn tcp(stream: TcpStream) -> Self {
        Self {
            stream: ArcSwapOption::from_pointee(stream),
            tls: OnceLock::new(),
            inner_tls: OnceLock::new(),
            s2: OnceLock::new(),
            websocket: OnceLock::new(),
        }
    }

    /// The socket, for a handshake.
    pub fn socket(&self) -> Option<Arc<TcpStream>> {
        self.stream.load_full()
    }

    /// Wraps `stream`, this connection's socket, for an outbound TLS handshake, which may be tunnelled through a TLS
    /// proxy.
    pub fn raw<'a>(&'a self, stream: &'a TcpStream) -> RawSocket<'a> {
        let outer = self.tls.get().map(|tls| &**tls);
        RawSocket { stream, outer }
    }

    /// Encrypts all further traffic with `session`. `is_tls_first` is set if the handshake preceded INFO.
    pub fn enable_tls(&self, session: Session, is_tls_first: bool) {
        if let Err(tls) = self.tls.set(Box::new(Tls::new(session, is_tls_first))) {
            let _already_set = self.inner_tls.set(tls);
        }
    }

    /// The end-to-end TLS layer, if any.
    #[inline]
    pub fn tls(&self) -> Option<&Tls> {
        self.tls_layers().map(|(tls, _)| tls)
    }

    /// The end-to-end TLS layer, and the proxy's TLS layer around it.
    fn tls_layers(&self) -> Option<(&Tls, Option<&Tls>)> {
        let outer = self.tls.get()?;
        Some(match self.inner_tls.get() {
            None => (outer, None),
            Some(inner) => (inner, Some(outer)),
        })
    }

    /// Compresses all further traffic. `buffered` is compressed input that was already read.
    pub fn enable_compression(&self, level: Level, buffered: &[u8]) {
        let s2 = S2::new(level);
        s2.push_input(buffered);
        let _already_set = self.s2.set(Box::new(s2));
    }

    /// The compression layer, if any.
    #[inline]
    pub fn s2(&self) -> Option<&S2> {
        self.s2.get().map(|s2| &**s2)
    }

    /// Wraps all further traffic in WebSocket frames.
    pub fn enable_websocket(&self, params: UpgradeParams) {
        let _already_set = self.websocket.set(Box::new(WebSocket::new(params)));
    }

    /// The WebSocket layer, if any.
    #[inline]
    pub fn websocket(&self) -> Option<&WebSocket> {
        self.websocket.get().map(|websocket| &**websocket)
    }

    fn with_socket<T>(&self, call: impl FnOnce(&TcpStream) -> io::Result<T>) -> io::Result<T> {
        call(self.stream.load().as_deref().ok_or_else(not_connected)?)
    }

    pub fn local_address(&self) -> Option<std::net::SocketAddr> {
        self.with_socket(TcpStream::local_addr).ok()
    }

    /// Whether the socket has an error, such as a reset by the other side.
    pub fn has_failed(&self) -> bool {
        !matches!(self.with_socket(TcpStream::take_error), Ok(None))
    }

    /// Waits until the socket is ready for `interest`.
    pub async fn ready(&self, mut interest: Interest) -> io::Result<Ready> {
        let stream = self.stream.load_full().ok_or_else(not_connected)?;
        let websocket = self.websocket();
        let has_buffered_input = || {
            self.tls_layers().is_some_and(|(tls, outer)| {
                tls.has_buffered_input() || outer.is_some_and(Tls::has_buffered_input)
            }) || self.s2().is_some_and(S2::has_buffered_input)
                || websocket.is_some_and(WebSocket::has_buffered_input)
        };
        if interest.is_readable() && has_buffered_input() {
            let now = stream.ready(interest).now_or_never().transpose()?;
            return Ok(Ready::READABLE | now.unwrap_or(Ready::EMPTY));
        }
        let has_pending_frames = websocket.is_some_and(WebSocket::has_pending_frames);
        if has_pending_frames {
            interest |= Interest::WRITABLE;
        }
        let ready = stream.ready(interest).await?;
        if has_pending_frames && ready.is_writable() {
            self.flush_control_frames();
        }
        Ok(ready)
    }

    /// Writes pending WebSocket control frames.
    fn flush_control_frames(&self) {
        if let Some(websocket) = self.websocket() {
            websocket.flush_control_frames(|slices| self.write_socket(slices));
        }
    }

    /// Reads available bytes into `buffer`, without blocking.
    pub fn try_read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        count_syscall();
        match self.websocket() {
            None => self.read_socket(buffer),
            Some(websocket) => self.read_frames(websocket, &mut &mut *buffer),
        }
    }

    fn read_socket(&self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.tls_layers() {
            None => self.with_socket(|stream| read_once(stream, buffer.len(), || stream.try_read(buffer))),
            Some((tls, outer)) => {
                self.with_socket(|stream| tls.read(RawSocket { stream, outer }, &mut &mut *buffer))
            }
        }
    }

    fn read_frames(&self, websocket: &WebSocket, into: &mut impl BufMut) -> io::Result<usize> {
        let read = websocket.read(|buffer| self.read_socket(buffer), into);
        if websocket.has_pending_frames() {
            self.flush_control_frames();
        }
        read
    }

    /// Waits for input and appends it to `input`.
    pub async fn read_append(&self, input: &mut Vec<u8>) -> io::Result<()> {
        let start = input.len();
        input.resize(start + HEAD_READ_BYTES, 0);
        let read = loop {
            self.ready(Interest::READABLE).await?;
            match self.try_read(&mut input[start..]) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => break read?,
            }
        };
        input.truncate(start + read);
        // The wait for the next input may be long, so release the spare capacity.
        input.shrink_to_fit();
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(())
    }

    /// Writes all of `bytes`, waiting for the socket as needed.
    pub async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            match self.try_write(bytes) {
                Ok(n) => bytes = &bytes[n..],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.ready(Interest::WRITABLE).await?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Reads available bytes into the spare capacity of `buffer`, without blocking.
    pub fn try_read_buf(&self, buffer: &mut BytesMut) -> io::Result<usize> {
        match self.s2() {
            None => self.read_raw(buffer),
            Some(s2) => {
                let capacity = buffer.capacity() - buffer.len();
                s2.read(&mut buffer.limit(capacity), |compressed| {
                    self.read_raw(compressed)
                })
            }
        }
    }

    fn read_raw(&self, buffer: &mut BytesMut) -> io::Result<usize> {
        count_syscall();
        let capacity = buffer.capacity() - buffer.len();
        match (self.websocket(), self.tls_layers()) {
            (Some(websocket), _) => self.read_frames(websocket, &mut buffer.limit(capacity)),
            (None, Some((tls, outer))) => {
                self.with_socket(|stream| tls.read(RawSocket { stream, outer }, &mut buffer.limit(capacity)))
            }
            (None, None) => {
                self.with_socket(|stream| read_once(stream, capacity, || stream.try_read_buf(buffer)))
            }
        }
    }

    /// Writes as much of `bytes` as possible without blocking.
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        match self.s2() {
            None => self.write_raw(bytes),
            Some(s2) => s2.write(&[IoSlice::new(bytes)], |compressed| self.write_raw(compressed)),
        }
    }

    fn write_raw(&self, bytes: &[u8]) -> io::Result<usize> {
        count_syscall();
        if self.tls().is_none() && self.websocket().is_none() {
            return self.with_socket(|stream| stream.try_write(bytes));
        }
        self.write_slices(&[IoSlice::new(bytes)])
    }

    /// Writes as much of `slices` as possible without blocking.
    pub fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        if let Some(s2) = self.s2() {
            return s2.write(slices, |compressed| self.write_raw(compressed));
        }
        count_syscall();
        self.write_slices(slices)
    }

    fn write_slices(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match self.websocket() {
            None => self.write_socket(slices),
            Some(websocket) => websocket.write(|slices| self.write_socket(slices), slices),
        }
    }

    fn write_socket(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match self.tls_layers() {
            None => self.with_socket(|stream| stream.try_write_vectored(slices)),
            Some((tls, outer)) => self.with_socket(|stream| tls.write(RawSocket { stream, outer }, slices)),
        }
    }

    /// Sends a close frame with `code` and `text` if this is a WebSocket.
    pub fn send_close_frame(&self, code: u16, text: &str) {
        if let Some(websocket) = self.websocket() {
            websocket.queue_close_frame(code, text);
            self.flush_control_frames();
        }
    }

    /// Closes the connection with a TCP reset, as the kernel does when a socket is closed with unread input.
    pub fn reset(&self) {
        if let Some(stream) = self.stream.swap(None) {
            self.close_layers(&stream);
            let _ignored = socket2::SockRef::from(&*stream).set_linger(Some(Duration::ZERO));
        }
    }

    /// Shuts down both directions and closes the socket.
    pub fn shutdown(&self) {
        if let Some(stream) = self.stream.swap(None) {
            self.close_layers(&stream);
            let _ignored = socket2::SockRef::from(&*stream).shutdown(std::net::Shutdown::Both);
        }
    }

    fn close_layers(&self, stream: &TcpStream) {
        if let Some(websocket) = self.websocket() {
            websocket.close();
        }
        if let Some((tls, outer)) = self.tls_layers() {
            tls.close(RawSocket { stream, outer });
            if let Some(outer) = outer {
                outer.close(stream.into());
            }
        }
    }
}
