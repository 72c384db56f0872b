//! The inbound side of a connection: reads available input, parses it in place, and buffers an incomplete operation.
//! Never writes and never waits.
//!
//! The read buffer is thread-local, so a connection holds memory only for an incomplete operation. Messages too large
//! to copy cheaply are read into a per-connection buffer, which subscribers then share.

use std::cell::RefCell;
use std::io;

use bytes::{Buf, BytesMut};
use natterjack_proto::Step;
use natterjack_proto::proxy_protocol::{self, Header};

use super::io::count_copy;
use super::task::Task;
use super::write::SHARE_BYTES_MIN;
use super::{CloseReason, spare};
use crate::clock;

/// Maximum size of one socket read.
const READ_BYTES_MAX: usize = 64 * 1024;
/// Minimum free space for a read into the connection's own buffer. This much is also reserved after a message, so that
/// reading its last bytes does not grow the buffer.
const ROOM_BYTES_MIN: usize = READ_BYTES_MAX / 2;
/// Initial and largest read size for messages that are too large to copy. It doubles whenever a read fills the buffer, so
/// that a busy connection needs few calls and a quiet one little memory.
pub(super) const LARGE_READ_BYTES: std::ops::RangeInclusive<usize> = 128 * 1024..=spare::BYTES;

/// Deliveries after which the task yields before its next operation.
pub(super) const DELIVERIES_MAX: u64 = 32 * 1024;

thread_local! {
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; READ_BYTES_MAX]);
}

/// Whether anything follows the first line.
fn has_more_lines(bytes: &[u8]) -> bool {
    memchr::memchr(b'\n', bytes).is_none_or(|end| end + 1 < bytes.len())
}

/// Outcome of a read.
pub(super) enum Read {
    /// Input was processed; `more` is set if it filled the buffer.
    Some { more: bool },
    /// No input is available.
    Blocked,
    /// End of input, or a read error.
    Ended,
}

impl Task {
    /// Reads once and processes the bytes.
    pub(super) fn read(&mut self) -> Read {
        let result = if !self.large && self.carry.len() + self.missing < SHARE_BYTES_MIN {
            BUFFER.with_borrow_mut(|buffer| {
                // Copy the leftover of the last read to the front, so that this read can use all remaining space.
                let left = self.carry.len();
                buffer[..left].copy_from_slice(&self.carry);
                count_copy(left);
                let n = self.session.conn.io.try_read(&mut buffer[left..])?;
                if n > 0 {
                    self.carry.clear();
                    self.missing = 0;
                    self.on_bytes(&buffer[..left + n], n);
                }
                Ok((n, buffer.len() - left))
            })
        } else {
            self.read_more()
        };
        match result {
            Ok((0, _)) => Read::Ended,
            Ok((n, asked)) => Read::Some { more: n == asked },
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                self.rest();
                Read::Blocked
            }
            Err(e) if e.kind() == io::ErrorKind::Interrupted => Read::Some { more: true },
            Err(error) => {
                let conn = &self.session.conn;
                if conn.io.websocket().is_some() && error.kind() == io::ErrorKind::InvalidData {
                    tracing::error!("{} - read error: {error}", conn.label());
                }
                conn.close(CloseReason::ReadError);
                Read::Ended
            }
        }
    }

    /// Releases an empty input buffer, so that an idle connection holds no memory.
    fn rest(&mut self) {
        if self.carry.is_empty() {
            spare::give(std::mem::take(&mut self.carry));
        }
    }

    /// Makes space for a large read, reusing the buffer if no message shares it. `reserve` would double the buffer.
    fn make_room(&mut self) {
        let kept = self.carry.len();
        let room = self.large_read.saturating_sub(kept);
        let room = room.max(self.missing + ROOM_BYTES_MIN);
        if !self.carry.try_reclaim(room) {
            let is_busy = self.large_read > *LARGE_READ_BYTES.start();
            let mut larger = if is_busy && kept + room <= spare::BYTES {
                spare::take()
            } else {
                BytesMut::with_capacity(kept + room)
            };
            larger.extend_from_slice(&self.carry);
            self.carry = larger;
        }
    }

    fn read_more(&mut self) -> io::Result<(usize, usize)> {
        if self.carry.capacity() - self.carry.len() < self.missing.max(ROOM_BYTES_MIN) {
            self.make_room();
        }
        let room = self.carry.capacity() - self.carry.len();
        let n = self.session.conn.io.try_read_buf(&mut self.carry)?;
        if n == room {
            self.large_read = (self.large_read * 2).min(*LARGE_READ_BYTES.end());
        } else if n < self.large_read / 4 {
            self.large_read = (self.large_read / 2).max(*LARGE_READ_BYTES.start());
        }
        if n > 0 {
            self.session.keepalive.on_bytes(clock::mono());
            let carry = std::mem::take(&mut self.carry);
            let header = self.skip_proxy_header(&carry);
            self.carry = carry;
            if let Some(len) = header {
                self.count_early(n.saturating_sub(len));
                self.carry.advance(len);
                self.parse_carry();
            }
            if n < room {
                self.rest();
            }
        }
        Ok((n, room))
    }

    /// Enforces the limit on input before the client has logged in.
    fn count_early(&mut self, n: usize) {
        if !self.session.must_log_in() {
            return;
        }
        self.session.early_bytes += n;
        if self.session.early_bytes > self.session.live.options.limits.pre_auth_bytes_max {
            let error = natterjack_proto::ServerError::MaximumControlLine;
            self.session
                .end(Some(&error), CloseReason::MaxControlLineExceeded);
        }
    }

    /// Processes `bytes`, of which the last `new_input` bytes were just read.
    fn on_bytes(&mut self, mut bytes: &[u8], fresh: usize) {
        self.session.keepalive.on_bytes(clock::mono());
        let Some(header) = self.skip_proxy_header(bytes) else {
            self.carry.extend_from_slice(bytes);
            return;
        };
        bytes = &bytes[header..];
        if !self.session.must_log_in() {
            return self.parse_bytes(bytes);
        }
        // Bytes after the first line count only if that line did not start a login.
        let fresh = &bytes[bytes.len().saturating_sub(fresh)..];
        let first_line = memchr::memchr(b'\n', fresh).map_or(fresh.len(), |end| end + 1);
        self.count_early(first_line);
        self.parse_bytes(bytes);
        if self.session.login.is_none() && !self.session.conn.is_closed() {
            self.count_early(fresh.len() - first_line);
        }
    }

    fn parse_bytes(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() && !self.session.conn.is_closed() {
            if self.pauses(bytes[0]) {
                self.carry.extend_from_slice(bytes);
                return;
            }
            match self.session.parser.parse(bytes) {
                Step::Op { op, len } => {
                    self.large = len >= SHARE_BYTES_MIN;
                    self.session.on_op(&op, None);
                    bytes = &bytes[len..];
                }
                Step::Incomplete { needed } => {
                    self.missing = needed.unwrap_or(0).saturating_sub(bytes.len());
                    if bytes.len() + self.missing >= SHARE_BYTES_MIN {
                        self.large = true;
                        self.carry
                            .reserve(self.large_read.max(bytes.len() + self.missing + ROOM_BYTES_MIN));
                    }
                    self.carry.extend_from_slice(bytes);
                    count_copy(bytes.len());
                    return;
                }
                Step::Fail(error) => {
                    self.unread = has_more_lines(bytes);
                    self.session.on_parse_error(&error, bytes);
                    return;
                }
            }
        }
    }

    /// Whether the next operation, which starts with the byte `next`, must wait: either a login is pending, or the task
    /// has made so many deliveries that it must yield.
    fn pauses(&mut self, next: u8) -> bool {
        self.session.log_in_without_connect(next);
        self.interrupted = self.session.lane.sent.messages >= DELIVERIES_MAX;
        self.interrupted || self.session.login.is_some() || self.session.conn.is_closed()
    }

    /// Returns the length of the PROXY header at the start of `bytes`; `None` if it is incomplete or invalid.
    fn skip_proxy_header(&mut self, bytes: &[u8]) -> Option<usize> {
        if !self.proxy_header {
            return Some(0);
        }
        let conn = &self.session.conn;
        let len = match proxy_protocol::parse(bytes) {
            Ok(Header::Incomplete) => return None,
            Ok(Header::Absent) => 0,
            Ok(Header::Local { len }) => len,
            Ok(Header::Proxied { source, len }) => {
                let _only_once = conn.proxied.set(source);
                len
            }
            Err(error) => {
                let address = conn.address;
                tracing::warn!("Error reading PROXY protocol header from {address}: {error}");
                conn.close(CloseReason::ProtocolViolation);
                return None;
            }
        };
        self.proxy_header = false;
        Some(len)
    }

    /// Processes buffered input, until an operation is incomplete or must wait.
    pub(super) fn parse_carry(&mut self) {
        self.interrupted = false;
        while !self.carry.is_empty() && !self.session.conn.is_closed() && !self.pauses(self.carry[0]) {
            let len = match self.session.parser.parse(&self.carry) {
                Step::Op { op, len } if len < SHARE_BYTES_MIN => {
                    self.large = false;
                    self.session.on_op(&op, None);
                    self.carry.advance(len);
                    continue;
                }
                Step::Op { len, .. } => len,
                Step::Incomplete { needed } => {
                    self.missing = needed.unwrap_or(0).saturating_sub(self.carry.len());
                    return;
                }
                Step::Fail(error) => {
                    self.unread = has_more_lines(&self.carry);
                    self.session.on_parse_error(&error, &self.carry);
                    return;
                }
            };
            // Large payloads are shared with subscribers instead of being copied.
            self.large = true;
            let whole = self.carry.split_to(len).freeze();
            if let Step::Op { op, .. } = self.session.parser.parse(&whole) {
                let body = match &op {
                    natterjack_proto::ClientOp::Pub(publish) => Some(whole.slice_ref(publish.body)),
                    _ => None,
                };
                self.session.on_op(&op, body.as_ref());
            }
        }
        self.missing = 0;
    }
}
