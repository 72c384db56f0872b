//! When a request is given up. It must keep making progress, and the time for that follows the link: a timeout doubles it,
//! and it shrinks again once requests need less.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use object_store::client::{HttpError, HttpRequestBody};
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a request may go without progress: at first, and at most. An upload gets more.
const STALL_TIMEOUT: (Duration, Duration) = (Duration::from_secs(6), Duration::from_secs(48));
/// Assumed size of a socket's send buffer. An upload shows no progress while that buffer drains.
const BUFFERED_BYTES_MAX: usize = 4 << 20;
/// The rate at which that buffer is assumed to drain at first, bytes per second.
const DRAIN_RATE: usize = 256 << 10;
const DRAIN_TIME_MAX: Duration = Duration::from_secs(300);
/// Bytes per second below which a transfer is given up at first, after [`GRACE`].
const RATE_MIN: usize = 8 << 10;
const GRACE: Duration = Duration::from_secs(60);
const DOUBLINGS_MAX: u32 = 6;
/// One doubling is undone for each such period in which no request has needed it.
const DECAY_INTERVAL: Duration = Duration::from_secs(10);
/// Size of an upload's chunks. hyper buffers a fixed number of them, so small ones make the progress visible.
const CHUNK_BYTES: usize = 16 << 10;

fn time_for(bytes: usize, rate: usize) -> Duration {
    Duration::from_millis((bytes as u64).saturating_mul(1000) / rate as u64)
}

/// The time limits of one request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    doublings: u32,
    upload_bytes: usize,
}

impl Limits {
    fn stall_timeout(self) -> Duration {
        let buffered = self.upload_bytes.min(BUFFERED_BYTES_MAX);
        (STALL_TIMEOUT.0 * (1 << self.doublings)).min(STALL_TIMEOUT.1)
            + time_for(buffered, DRAIN_RATE >> self.doublings).min(DRAIN_TIME_MAX)
    }
}

/// How slow a bucket's reads, or its writes, have been lately.
#[derive(Debug, Default)]
pub(super) struct Slowness {
    doublings: u32,
    needed_at: Option<Instant>,
}

impl Slowness {
    pub(super) const fn limits(&self, upload_bytes: usize) -> Limits {
        Limits {
            doublings: self.doublings,
            upload_bytes,
        }
    }

    /// Requests that began with the same limits double them only once.
    pub(super) fn on_timeout(&mut self, limits: Limits, now: Instant) {
        self.doublings = (limits.doublings + 1).clamp(self.doublings, DOUBLINGS_MAX);
        self.needed_at = Some(now);
    }

    /// Adapts to an answered request, so that the next one may stall twice as long.
    pub(super) fn on_answer(&mut self, limits: Limits, longest_stall: Duration, now: Instant) {
        let suffices = |&doublings: &u32| Limits { doublings, ..limits }.stall_timeout() >= longest_stall * 2;
        let needed = (0..DOUBLINGS_MAX).find(suffices).unwrap_or(DOUBLINGS_MAX);
        let unused = self.needed_at.map_or(Duration::MAX, |at| now - at);
        let periods = u32::try_from(unused.as_secs() / DECAY_INTERVAL.as_secs()).unwrap_or(u32::MAX);
        if needed >= self.doublings || periods > 0 {
            self.doublings = self.doublings.saturating_sub(periods).max(needed);
            self.needed_at = Some(now);
        }
    }
}

#[derive(Clone, Copy)]
struct Latest {
    at: Instant,
    bytes: usize,
    longest_stall: Duration,
}

/// Tracks the bytes that a request has sent and received, to detect a stalled transfer.
pub(super) struct Progress {
    started: Instant,
    latest: Mutex<Latest>,
}

impl Progress {
    pub(super) fn new() -> Self {
        let started = Instant::now();
        Self {
            started,
            latest: Mutex::new(Latest {
                at: started,
                bytes: 0,
                longest_stall: Duration::ZERO,
            }),
        }
    }

    pub(super) fn add(&self, bytes: usize) {
        let (mut latest, at) = (self.latest.lock(), Instant::now());
        *latest = Latest {
            at,
            bytes: latest.bytes + bytes,
            longest_stall: latest.longest_stall.max(at - latest.at),
        };
    }

    pub(super) fn bytes(&self) -> usize {
        self.latest.lock().bytes
    }

    pub(super) fn longest_stall(&self) -> Duration {
        self.latest.lock().longest_stall
    }

    fn deadline(&self, limits: Limits) -> Instant {
        let Latest { at, bytes, .. } = *self.latest.lock();
        let crawl = self.started + GRACE + time_for(bytes, RATE_MIN >> limits.doublings);
        crawl.min(at + limits.stall_timeout())
    }

    /// Resolves when the request is to be given up.
    pub(super) async fn expired(&self, limits: Limits) {
        while self.deadline(limits) > Instant::now() {
            tokio::time::sleep_until(self.deadline(limits)).await;
        }
    }
}

/// A request body that reports its progress.
pub(super) struct Upload {
    body: HttpRequestBody,
    rest: Bytes,
    progress: Arc<Progress>,
}

impl Upload {
    pub(super) const fn new(body: HttpRequestBody, progress: Arc<Progress>) -> Self {
        Self {
            body,
            rest: Bytes::new(),
            progress,
        }
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        while self.rest.is_empty() {
            match std::task::ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => self.rest = frame.into_data().unwrap_or_default(),
                end => return Poll::Ready(end),
            }
        }
        let bytes = self.rest.len().min(CHUNK_BYTES);
        self.progress.add(bytes);
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(bytes)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.body.size_hint().lower() + self.rest.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    #[test]
    fn deadlines_follow_a_slow_link_there_and_back() {
        let (mut slowness, mut now) = (Slowness::default(), Instant::now());
        let (piece, drain_time, mut attempts) = (500_000, seconds(60), 1);
        while slowness.limits(piece).stall_timeout() < drain_time {
            let limits = slowness.limits(piece);
            now += limits.stall_timeout();
            (0..4).for_each(|_| slowness.on_timeout(limits, now));
            // Quick writes of heads in between change nothing.
            slowness.on_answer(slowness.limits(100), seconds(0), now + seconds(1));
            attempts += 1;
            assert!(attempts <= 4);
        }
        for _ in 0..10 {
            now += drain_time;
            slowness.on_answer(slowness.limits(piece), drain_time, now);
            assert!(slowness.limits(piece).stall_timeout() >= drain_time * 2);
        }
        assert_eq!(slowness.limits(0).stall_timeout(), STALL_TIMEOUT.1);
        slowness.on_answer(slowness.limits(piece), seconds(0), now + seconds(60));
        assert_eq!(slowness.limits(0).stall_timeout(), STALL_TIMEOUT.0);
    }
}
