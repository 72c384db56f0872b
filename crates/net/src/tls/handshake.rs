//! Drives a TLS handshake over a socket. A semaphore limits the CPU-heavy steps, so that a burst of handshakes does not
//! starve other connections. The caller enforces the timeout.

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::sync::LazyLock;

use rustls::Connection;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

use super::failure::Failure;
use super::peer::take_rejected;
use crate::socket::io::tls::Tls;

/// The content types of handshake and alert records.
const RECORD_TYPES: [u8; 2] = [0x16, 0x15];

/// Limits handshakes to half of the CPUs.
static PERMITS: LazyLock<Semaphore> = LazyLock::new(|| {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    Semaphore::new((processors / 2).max(1))
});

/// Adapts a socket to the `Read` and `Write` that rustls needs. Never blocks.
#[derive(Debug, Clone, Copy)]
pub struct RawSocket<'a> {
    pub stream: &'a TcpStream,
    /// The TLS session with a proxy, through which this traffic is tunnelled.
    pub(crate) outer: Option<&'a Tls>,
}

impl<'a> From<&'a TcpStream> for RawSocket<'a> {
    fn from(stream: &'a TcpStream) -> Self {
        Self { stream, outer: None }
    }
}

impl RawSocket<'_> {
    /// Waits until there may be something to read.
    async fn readable(self) -> io::Result<()> {
        match self.outer {
            Some(tls) if tls.has_buffered_input() => Ok(()),
            _ => self.stream.readable().await,
        }
    }
}

impl Read for RawSocket<'_> {
    fn read(&mut self, mut buffer: &mut [u8]) -> io::Result<usize> {
        match self.outer {
            None => self.stream.try_read(buffer),
            Some(tls) => tls.read(self.stream.into(), &mut buffer),
        }
    }
}

impl Write for RawSocket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match self.outer {
            None => self.stream.try_write_vectored(slices),
            Some(tls) => tls.write(self.stream.into(), slices),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes the pending records of `session`. Returns whether there were any.
async fn flush(mut raw: RawSocket<'_>, session: &mut Connection) -> Result<bool, Failure> {
    let has_written = session.wants_write();
    while session.wants_write() {
        match session.write_tls(&mut raw) {
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                raw.stream.writable().await.map_err(Failure::Socket)?;
            }
            Err(error) => return Err(Failure::Socket(error)),
        }
    }
    Ok(has_written)
}

/// Whether the other side does not speak TLS. If so, discards its input.
async fn is_not_tls(raw: RawSocket<'_>, buffered: &[u8]) -> Result<bool, Failure> {
    if raw.outer.is_some() {
        // A tunnelled stream cannot be peeked at.
        return Ok(false);
    }
    let stream = raw.stream;
    let mut first = [0];
    match buffered.first() {
        Some(byte) => first[0] = *byte,
        None => match stream.peek(&mut first).await {
            Ok(0) => return Err(Failure::Eof { is_partial: false }),
            Ok(_) => {}
            Err(error) => return Err(Failure::Socket(error)),
        },
    }
    if RECORD_TYPES.contains(&first[0]) {
        return Ok(false);
    }
    // Closing a socket with unread input would send a reset.
    let _ignored = stream.try_read(&mut [0; 4096]);
    Ok(true)
}

/// Performs the handshake of `session`, starting with the already read bytes `buffered`.
pub(super) async fn run(
    mut raw: RawSocket<'_>,
    session: &mut Connection,
    mut buffered: &[u8],
) -> Result<(), Failure> {
    let (mut is_partial, mut is_first) = (false, true);
    loop {
        if flush(raw, session).await? {
            is_partial = false;
        }
        if !session.is_handshaking() && buffered.is_empty() {
            return Ok(());
        }
        if std::mem::take(&mut is_first) && is_not_tls(raw, buffered).await? {
            return Err(Failure::NotTls);
        }
        let read = if buffered.is_empty() {
            raw.readable().await.map_err(Failure::Socket)?;
            session.read_tls(&mut raw)
        } else {
            session.read_tls(&mut buffered)
        };
        match read {
            Ok(0) => return Err(Failure::Eof { is_partial }),
            Ok(_) => is_partial = true,
            Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
            Err(error) => return Err(Failure::Socket(error)),
        }
        let permit = PERMITS.acquire().await;
        let _stale = take_rejected();
        if let Err(error) = session.process_new_packets() {
            let certificate = take_rejected();
            drop(permit);
            // Sends the alert to the other side, if it fits into the socket.
            let _ignored = session.write_tls(&mut raw);
            return Err(Failure::Rejected { error, certificate });
        }
    }
}
