//! Drives a TLS handshake over a socket. A semaphore limits the CPU-heavy steps, so that a burst of handshakes does not
//! starve other connections. The caller enforces the timeout.

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::sync::LazyLock;

use rustls::Connection;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

use super::failure::Failure;
use super::peer::take_refused;
use crate::conn::io::tls::Tls;

/// The content types of handshake and alert records.
const RECORDS: [u8; 2] = [0x16, 0x15];

/// Limits handshakes to half of the CPUs.
static TURNS: LazyLock<Semaphore> = LazyLock::new(|| {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    Semaphore::new((processors / 2).max(1))
});

/// Adapts a socket to the `Read` and `Write` that rustls needs. Never blocks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Raw<'a> {
    pub(crate) stream: &'a TcpStream,
    /// The TLS session with a proxy, through which this traffic is tunnelled.
    pub(crate) outer: Option<&'a Tls>,
}

impl<'a> From<&'a TcpStream> for Raw<'a> {
    fn from(stream: &'a TcpStream) -> Self {
        Self { stream, outer: None }
    }
}

impl Raw<'_> {
    /// Waits until there may be something to read.
    async fn readable(self) -> io::Result<()> {
        match self.outer {
            Some(tls) if tls.has_more() => Ok(()),
            _ => self.stream.readable().await,
        }
    }
}

impl Read for Raw<'_> {
    fn read(&mut self, mut buffer: &mut [u8]) -> io::Result<usize> {
        match self.outer {
            None => self.stream.try_read(buffer),
            Some(tls) => tls.read(self.stream.into(), &mut buffer),
        }
    }
}

impl Write for Raw<'_> {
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
async fn flush(mut raw: Raw<'_>, session: &mut Connection) -> Result<bool, Failure> {
    let has_spoken = session.wants_write();
    while session.wants_write() {
        match session.write_tls(&mut raw) {
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                raw.stream.writable().await.map_err(Failure::Socket)?;
            }
            Err(error) => return Err(Failure::Socket(error)),
        }
    }
    Ok(has_spoken)
}

/// Whether the other side does not speak TLS. If so, discards its input.
async fn is_foreign(raw: Raw<'_>, early: &[u8]) -> Result<bool, Failure> {
    if raw.outer.is_some() {
        // A tunnelled stream cannot be peeked at.
        return Ok(false);
    }
    let stream = raw.stream;
    let mut first = [0];
    match early.first() {
        Some(byte) => first[0] = *byte,
        None => match stream.peek(&mut first).await {
            Ok(0) => return Err(Failure::Gone { is_half: false }),
            Ok(_) => {}
            Err(error) => return Err(Failure::Socket(error)),
        },
    }
    if RECORDS.contains(&first[0]) {
        return Ok(false);
    }
    // Closing a socket with unread input would send a reset.
    let _anything = stream.try_read(&mut [0; 4096]);
    Ok(true)
}

/// Performs the handshake of `session`, starting with the already read bytes `buffered`.
pub(super) async fn shake(
    mut raw: Raw<'_>,
    session: &mut Connection,
    mut early: &[u8],
) -> Result<(), Failure> {
    let (mut is_half, mut is_first) = (false, true);
    loop {
        if flush(raw, session).await? {
            is_half = false;
        }
        if !session.is_handshaking() && early.is_empty() {
            return Ok(());
        }
        if std::mem::take(&mut is_first) && is_foreign(raw, early).await? {
            return Err(Failure::NotTls);
        }
        let read = if early.is_empty() {
            raw.readable().await.map_err(Failure::Socket)?;
            session.read_tls(&mut raw)
        } else {
            session.read_tls(&mut early)
        };
        match read {
            Ok(0) => return Err(Failure::Gone { is_half }),
            Ok(_) => is_half = true,
            Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
            Err(error) => return Err(Failure::Socket(error)),
        }
        let turn = TURNS.acquire().await;
        let _earlier = take_refused();
        if let Err(error) = session.process_new_packets() {
            let certificate = take_refused();
            drop(turn);
            // Sends the alert to the other side, if it fits into the socket.
            let _told = session.write_tls(&mut raw);
            return Err(Failure::Refused { error, certificate });
        }
    }
}
