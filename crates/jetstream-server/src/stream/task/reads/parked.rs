//! Gets that wait for offloaded messages. They have left the inbox, so they neither count against its limit nor delay
//! other requests. Each is answered: with its messages, or with a temporary error.

use natterjack_jetstream::limits::{COLD_RETRY_NS, COLD_TIMEOUT_NS};
use natterjack_jsapi::errors;
use natterjack_net::clock;
use natterjack_net::spawn::run_blocking;

use crate::api::StreamApiRequest;
use crate::stream::task::context::StreamContext;
use crate::stream::task::direct_get::OpenGet;

/// Limits on the parked gets of a stream, and on the size of their requests.
const GETS_MAX: usize = 4096;
const BYTES_MAX: usize = 4 * 1024 * 1024;
/// Number of gets from which a retry may take milliseconds.
const SLOW_GETS_MIN: usize = 32;

/// A get that has met an offloaded message.
pub(crate) enum ColdGet {
    Api(Box<StreamApiRequest>),
    Direct(Box<OpenGet>),
}

/// The result of an attempt to answer a get.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attempt {
    Answered,
    /// A part of a batch was sent.
    Advanced,
    Waits,
}

impl ColdGet {
    fn bytes(&self) -> usize {
        match self {
            Self::Api(request) => request.bytes(),
            Self::Direct(get) => get.bytes,
        }
    }

    fn retry(&mut self, cx: &mut StreamContext) -> Attempt {
        match self {
            Self::Api(request) => request.try_get_message(cx),
            Self::Direct(get) => get.retry(cx),
        }
    }

    fn fail(&self, cx: &mut StreamContext) {
        match self {
            Self::Api(request) => request.refuse(cx, errors::CLUSTER_NOT_AVAIL),
            Self::Direct(get) => get.fail(cx),
        }
    }
}

#[derive(Default)]
pub(crate) struct ParkedGets {
    /// The gets in their order of arrival, each with its timeout, monotonic.
    gets: Vec<(ColdGet, u64)>,
    bytes: usize,
    /// When to retry them, monotonic; `None` if there are none.
    retry_at: Option<u64>,
}

impl ParkedGets {
    pub(super) const fn deadline_ns(&self) -> Option<u64> {
        self.retry_at
    }

    /// Parks `get`, or fails it if the queue is full or the stream has stopped.
    pub(crate) fn park(&mut self, cx: &mut StreamContext, get: ColdGet) {
        if self.gets.len() >= GETS_MAX || self.bytes + get.bytes() > BYTES_MAX || cx.is_disabled {
            return get.fail(cx);
        }
        let now_ns = clock::mono();
        self.bytes += get.bytes();
        self.gets.push((get, now_ns + COLD_TIMEOUT_NS));
        self.retry_at.get_or_insert(now_ns + COLD_RETRY_NS);
    }

    /// Makes a retry due, so that all fetches of a round share one.
    pub(crate) fn wake(&mut self) {
        self.retry_at = self.retry_at.map(|_| 0);
    }

    /// Retries the gets if that is due, and fails those that have timed out.
    pub(super) fn run(&mut self, cx: &mut StreamContext, now_ns: u64) {
        if self.retry_at.is_none_or(|at| at > now_ns) {
            return;
        }
        run_blocking(self.gets.len() >= SLOW_GETS_MIN, || {
            self.gets.retain_mut(|(get, timeout_at)| match get.retry(cx) {
                Attempt::Answered => false,
                Attempt::Advanced => {
                    *timeout_at = now_ns.saturating_add(COLD_TIMEOUT_NS);
                    true
                }
                Attempt::Waits if *timeout_at > now_ns => true,
                Attempt::Waits => {
                    get.fail(cx);
                    false
                }
            });
        });
        self.bytes = self.gets.iter().map(|(get, _)| get.bytes()).sum();
        // Timeouts that are close together share a retry.
        let (earliest, latest) = (COLD_RETRY_NS / 10, COLD_RETRY_NS);
        let first = self.gets.iter().map(|(_, timeout_at)| *timeout_at).min();
        self.retry_at =
            first.map(|at| now_ns.saturating_add(at.saturating_sub(now_ns).clamp(earliest, latest)));
    }

    /// Fails all gets, so that their clients ask another server.
    pub(crate) fn fail_all(&mut self, cx: &mut StreamContext) {
        for (get, _) in std::mem::take(self).gets {
            get.fail(cx);
        }
    }
}
