//! Buffers the request that opens a WebSocket.
//!
//! Browsers behind a single sign-on send far more cookies than `pre_auth_max_bytes`. Each connection may use that much memory;
//! what a request needs beyond it comes from a budget that all connections share.

use std::sync::Arc;

use natterjack_config::options::Limits;
use natterjack_proto::ws::{Refusal, Request, Status};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The shared budget, bytes.
pub(super) const SHARED_BYTES: usize = 32 * 1024 * 1024;
/// Longest request, as in nats-server.
const REQUEST_BYTES_MAX: usize = 1024 * 1024 + 4096;

/// The bytes that a client has sent before its WebSocket is open.
#[derive(Debug)]
pub(super) struct RequestBuffer {
    input: Vec<u8>,
    /// Bytes that need no budget.
    allowance: usize,
    limit: usize,
    budget: Arc<Semaphore>,
    permits: Vec<OwnedSemaphorePermit>,
    /// Length of `input` before the last read.
    searched: usize,
    /// Whether the last read exceeded the limit or the budget.
    is_truncated: bool,
}

impl RequestBuffer {
    pub(super) fn new(pre_auth_bytes_max: usize, budget: Arc<Semaphore>) -> Self {
        // An operator who lowers the setting wants small requests.
        let is_lowered = pre_auth_bytes_max < Limits::default().pre_auth_bytes_max;
        Self {
            input: Vec::new(),
            allowance: pre_auth_bytes_max,
            limit: if is_lowered {
                pre_auth_bytes_max
            } else {
                pre_auth_bytes_max.max(REQUEST_BYTES_MAX)
            },
            budget,
            permits: Vec::new(),
            searched: 0,
            is_truncated: false,
        }
    }

    pub(super) const fn len(&self) -> usize {
        self.input.len()
    }

    pub(super) fn push(&mut self, chunk: &[u8]) {
        self.searched = self.input.len();
        let needed = self.searched + chunk.len();
        self.is_truncated =
            needed > self.limit || (needed > self.input.capacity() && self.grow(needed).is_none());
        if !self.is_truncated {
            self.input.extend_from_slice(chunk);
        }
    }

    fn grow(&mut self, needed: usize) -> Option<()> {
        let bound = if needed <= self.allowance {
            self.allowance
        } else {
            self.limit
        };
        let capacity = needed.next_power_of_two().min(bound);
        let more = capacity.saturating_sub(self.input.capacity().max(self.allowance));
        if more > 0 {
            let permit = Arc::clone(&self.budget).try_acquire_many_owned(u32::try_from(more).ok()?);
            self.permits.push(permit.ok()?);
        }
        self.input.reserve_exact(capacity - self.input.len());
        Some(())
    }

    /// Drops a request of `len` bytes that was answered.
    pub(super) fn consume(&mut self, len: usize) {
        self.input.drain(..len);
        self.searched = 0;
    }

    /// Parses the first request; `None` until it is complete.
    pub(super) fn request(&self) -> Result<Option<Request<'_>>, Refusal> {
        let too_large = || Refusal::new(Status::HeadersTooLarge, "");
        if self.is_truncated {
            return Err(too_large());
        }
        if self.input.len() <= self.allowance {
            return Request::read(&self.input);
        }
        // A large request is parsed once, at its empty line: parsing after each read would take quadratic time.
        let new_input = &self.input[self.searched.saturating_sub(2)..];
        let mut line_ends = new_input.iter().enumerate().filter(|(_, byte)| **byte == b'\n');
        if !line_ends.any(|(at, _)| matches!(new_input[at + 1..], [b'\n', ..] | [b'\r', b'\n', ..])) {
            return Ok(None);
        }
        Request::read(&self.input)?.map(Some).ok_or_else(too_large)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a request with a cookie of `size` bytes, without its last byte.
    fn unfinished(size: usize, budget: &Arc<Semaphore>) -> RequestBuffer {
        let mut head = RequestBuffer::new(Limits::default().pre_auth_bytes_max, Arc::clone(budget));
        let request = format!("GET / HTTP/1.1\r\nHost: h\r\nCookie: {}\r\n\r", "x".repeat(size));
        for chunk in request.as_bytes().chunks(4096) {
            if head.request().is_ok() {
                head.push(chunk);
            }
        }
        head
    }

    #[test]
    fn large_requests_share_a_budget() {
        let budget = Arc::new(Semaphore::new(64 * 1024));
        let mut first = unfinished(60_000, &budget);
        assert!(unfinished(60_000, &budget).request().is_err());
        assert_eq!(unfinished(16_000, &budget).request(), Ok(None));
        assert_eq!(first.request(), Ok(None));
        first.push(b"\n");
        assert!(first.request().unwrap().is_some());
        drop(first);
        assert_eq!(budget.available_permits(), 64 * 1024);
    }
}
