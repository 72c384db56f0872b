//! The TLS layer of a connection. Reads decrypt into the caller's buffer. A write is reported only once all of its
//! records are sent, so a blocked write must be retried with the same bytes. Non-blocking; any task may write while the
//! connection's task reads.

use std::cell::RefCell;
use std::io::{self, BufRead as _, ErrorKind, IoSlice, Read as _, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::BufMut;
use parking_lot::Mutex;
use rustls::Connection;
use rustls::pki_types::CertificateDer;

use super::not_connected;
use crate::tls::{PeerCertificates, RawSocket, Session};

/// Maximum size of one socket read. rustls on its own would read only 4 KiB at a time.
const READ_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of consecutive socket reads: records may be empty, and a client could send only those.
const READS_MAX: u32 = 4;

thread_local! {
    static READ_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
    /// A second buffer for TLS tunnelled through a TLS proxy, where both layers read at the same time.
    static INNER_READ_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

#[derive(Debug)]
struct State {
    connection: Connection,
    /// Ciphertext that was read but did not fit into the caller's buffer.
    buffered: Vec<u8>,
    /// Plaintext bytes that were encrypted, but whose write returned `WouldBlock`. Reported when the caller retries.
    unreported: usize,
}

/// A connection's TLS session and its negotiated parameters.
#[derive(Debug)]
pub struct Tls {
    /// `None` once closed: monitoring keeps the connection, but its buffers and keys are freed.
    state: Mutex<Option<State>>,
    /// Whether a read may return data even if the socket is not readable.
    has_buffered_input: AtomicBool,
    pub version: &'static str,
    pub cipher: String,
    /// Whether the handshake came before INFO.
    pub is_tls_first: bool,
    /// The other side's certificates, if it presented any.
    pub peer: Option<PeerCertificates>,
}

impl Tls {
    pub(super) fn new(session: Session, is_tls_first: bool) -> Self {
        let (version, cipher) = session.version_and_cipher();
        Self {
            state: Mutex::new(Some(State {
                connection: session.connection,
                buffered: Vec::new(),
                unreported: 0,
            })),
            // The other side may have sent more than its handshake.
            has_buffered_input: AtomicBool::new(true),
            version,
            cipher,
            is_tls_first,
            peer: session.peer,
        }
    }

    /// The certificate chain that the other side presented, leaf first.
    pub fn certificates(&self) -> Vec<CertificateDer<'static>> {
        let state = self.state.lock();
        let chain = state
            .as_ref()
            .and_then(|state| state.connection.peer_certificates());
        let chain = chain.unwrap_or_default().iter();
        chain
            .map(|certificate| certificate.clone().into_owned())
            .collect()
    }

    /// Whether a read may return data even if the socket is not readable.
    pub fn has_buffered_input(&self) -> bool {
        self.has_buffered_input.load(Ordering::Relaxed)
    }

    /// Decrypts available input until `into` is full.
    pub fn read(&self, raw: RawSocket<'_>, into: &mut impl BufMut) -> io::Result<usize> {
        let mut state = self.state.lock();
        let state = state.as_mut().ok_or_else(not_connected)?;
        let capacity = into.remaining_mut();
        let buffer = if raw.outer.is_none() {
            &READ_BUFFER
        } else {
            &INNER_READ_BUFFER
        };
        let outcome = buffer.with_borrow_mut(|buffer| {
            buffer.resize(READ_BYTES_MAX, 0);
            state.read(raw, buffer, into)
        });
        let read = capacity - into.remaining_mut();
        self.has_buffered_input
            .store(!into.has_remaining_mut(), Ordering::Relaxed);
        match outcome {
            // The next read returns the same error.
            Err(_) if read > 0 => Ok(read),
            outcome => outcome.map(|()| read),
        }
    }

    /// Writes as much of `slices` as possible without blocking.
    pub(crate) fn write(&self, raw: RawSocket<'_>, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut state = self.state.lock();
        let state = state.as_mut().ok_or_else(not_connected)?;
        state.flush(raw)?;
        if state.unreported == 0 {
            state.unreported = state.connection.writer().write_vectored(slices)?;
            state.flush(raw)?;
        }
        Ok(std::mem::take(&mut state.unreported))
    }

    /// Sends `close_notify` and drops the keys.
    pub(super) fn close(&self, raw: RawSocket<'_>) {
        if let Some(mut state) = self.state.lock().take() {
            state.connection.send_close_notify();
            let _ignored = state.flush(raw);
        }
    }
}

impl State {
    /// Writes all pending records to the socket.
    fn flush(&mut self, mut raw: RawSocket<'_>) -> io::Result<()> {
        while self.connection.wants_write() {
            self.connection.write_tls(&mut raw)?;
        }
        Ok(())
    }

    /// Moves plaintext to `into`. Returns `false` if the other side has closed and nothing is left.
    fn drain_plaintext(&mut self, into: &mut impl BufMut) -> io::Result<bool> {
        let mut reader = self.connection.reader();
        while into.has_remaining_mut() {
            let taken = match reader.fill_buf() {
                Ok([]) => return Ok(false),
                Ok(chunk) => {
                    let n = chunk.len().min(into.remaining_mut());
                    into.put_slice(&chunk[..n]);
                    n
                }
                // The other side closed without `close_notify`, which is common.
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(false),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(true),
                Err(error) => return Err(error),
            };
            reader.consume(taken);
        }
        Ok(true)
    }

    /// Reads ciphertext into `buffer` and decrypts it, until `into` is full or no input is left.
    fn read(&mut self, mut raw: RawSocket<'_>, buffer: &mut [u8], into: &mut impl BufMut) -> io::Result<()> {
        let mut end = self.buffered.len();
        buffer[..end].copy_from_slice(&self.buffered);
        self.buffered = Vec::new();
        let (mut at, mut is_short_read, mut reads) = (0, false, 0);
        let capacity = into.remaining_mut();
        loop {
            let is_open = self.drain_plaintext(into)?;
            if !into.has_remaining_mut() {
                self.buffered = buffer[at..end].to_vec();
                return Ok(());
            }
            // A short read means the socket is empty. If it yielded only a partial record, read again to get
            // `WouldBlock`.
            let has_read = into.remaining_mut() < capacity;
            if !is_open || (at == end && is_short_read && has_read) {
                return Ok(());
            }
            if at == end {
                // Stop so that other tasks can run; the socket stays readable.
                match reads {
                    READS_MAX if has_read => return Ok(()),
                    READS_MAX => return Err(ErrorKind::WouldBlock.into()),
                    _ => {}
                }
                reads += 1;
                (at, end) = (0, raw.read(buffer)?);
                is_short_read = end < buffer.len();
            }
            let mut encrypted = &buffer[at..end];
            self.connection.read_tls(&mut encrypted)?;
            at = end - encrypted.len();
            if let Err(error) = self.connection.process_new_packets() {
                let _ignored = self.flush(raw);
                return Err(io::Error::new(ErrorKind::InvalidData, error));
            }
            if self.connection.wants_write() {
                // The reply to a key update. Whatever does not fit into the socket is sent before the next message.
                let _ignored = self.flush(raw);
            }
        }
    }
}

#[cfg(test)]
mod tests;
