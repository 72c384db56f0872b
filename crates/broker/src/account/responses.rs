//! Pending requests from other accounts to an account's services. Each gets a generated `_R_.` reply subject, which
//! maps back to the requester's account and reply subject.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use natterjack_auth::account::Responses;
use natterjack_jsapi::advisory::ClientInfo;
use natterjack_net::clock;
use natterjack_subject::names::random_name;
use parking_lot::Mutex;

use super::Account;
use crate::router::imports::ImportTarget;
use crate::router::latency::{LatencySample, REQUEST_TIMEOUT, SERVICE_TIMEOUT, Status};
use crate::router::sub::Sub;

/// Prefix of reply subjects for requests from other accounts.
pub(crate) const PREFIX: &[u8] = b"_R_.";
/// Suffix of reply subjects for requests whose latency is tracked.
const TRACKED_SUFFIX: &[u8] = b".T";
/// Suffix of reply subjects in fast batches.
const FAST_BATCH_SUFFIX: &[u8] = b".$FI";
/// Number of trailing tokens, including the suffix, that describe the message in a fast batch reply subject.
const FAST_BATCH_TOKENS: usize = 6;
/// Length of each random token in a reply subject.
const RANDOM_TOKEN_LEN: usize = 6;
/// Response threshold unless the export sets one, nanoseconds.
const DEFAULT_THRESHOLD_NS: u64 = 120 * 1_000_000_000;
/// Number of pending requests at which expired ones are first swept.
const SWEEP_MIN: usize = 1024;
/// Maximum number of pending requests; at this limit the older half is dropped.
const PENDING_MAX: usize = 1 << 20;

/// A request that waits for a response.
#[derive(Debug, Clone)]
pub struct PendingRequest {
    /// The requester's account.
    pub account: Arc<Account>,
    /// The requester's reply subject.
    pub(crate) reply: Box<[u8]>,
    /// Whether one or several responses are expected.
    pub(crate) response_type: Responses,
    /// Latency measurement, if the request is sampled.
    pub(crate) latency: Option<Box<LatencySample>>,
    /// How long to wait for a response, nanoseconds.
    threshold_ns: u64,
    /// Time of the request, or of its last response.
    since_ns: u64,
}

impl PendingRequest {
    /// Records a new request of `account`.
    pub fn new(account: &Arc<Account>, reply: &[u8], response_type: Responses, threshold_ns: u64) -> Self {
        Self {
            account: Arc::clone(account),
            reply: reply.into(),
            response_type,
            latency: None,
            threshold_ns: if threshold_ns == 0 {
                DEFAULT_THRESHOLD_NS
            } else {
                threshold_ns
            },
            since_ns: clock::mono(),
        }
    }

    /// The response threshold, which a follow-up request inherits.
    pub(crate) const fn threshold_ns(&self) -> u64 {
        self.threshold_ns
    }

    const fn is_expired(&self, now: u64) -> bool {
        now.saturating_sub(self.since_ns) > self.threshold_ns
    }
}

#[derive(Debug, Default)]
struct Table {
    /// Requests by reply subject.
    pending: HashMap<Box<[u8]>, PendingRequest>,
    /// Number of requests that triggers the next sweep.
    sweep_at: usize,
    /// Whether a task monitors the latency-tracked requests for timeouts.
    is_monitored: bool,
}

impl Table {
    /// Removes expired requests, and the older half if there are too many.
    fn sweep(&mut self, now: u64) {
        if self.pending.len() < self.sweep_at.max(SWEEP_MIN) {
            return;
        }
        // Latency-tracked requests stay until their timeout is reported.
        self.pending
            .retain(|_, pending| pending.latency.is_some() || !pending.is_expired(now));
        if self.pending.len() >= PENDING_MAX {
            let mut ages: Vec<u64> = self.pending.values().map(|e| e.since_ns).collect();
            let middle = ages.len() / 2;
            let (_, median, _) = ages.select_nth_unstable(middle);
            let median = *median;
            self.pending.retain(|_, pending| pending.since_ns > median);
        }
        self.sweep_at = (self.pending.len() * 2).min(PENDING_MAX);
    }
}

/// Pending requests to an account's services.
#[derive(Debug, Default)]
pub struct ResponseTable {
    /// Prefix of this server's reply subjects, created at the first request.
    prefix: OnceLock<Box<[u8]>>,
    table: Mutex<Table>,
}

impl ResponseTable {
    /// Returns the pending request with the reply subject `subject`.
    pub fn get(&self, subject: &[u8]) -> Option<PendingRequest> {
        let prefix = self.prefix.get()?;
        if !subject.starts_with(prefix) {
            return None;
        }
        let table = self.table.lock();
        let pending = table.pending.get(subject)?;
        (!pending.is_expired(clock::mono())).then(|| pending.clone())
    }

    /// Records a response on `subject` and returns its request. The last response removes the request.
    pub(crate) fn on_response(&self, subject: &[u8], is_empty: bool) -> Option<PendingRequest> {
        let now = clock::mono();
        let mut table = self.table.lock();
        let pending = table.pending.get_mut(subject)?;
        let is_expired = pending.is_expired(now);
        if is_expired || is_empty || pending.response_type == Responses::Single {
            return table.pending.remove(subject).filter(|_| !is_expired);
        }
        pending.since_ns = now;
        Some(pending.clone())
    }

    /// Records the `responder` on another server whose response on `subject` arrives next.
    pub(crate) fn set_responder(&self, subject: &[u8], responder: ClientInfo) {
        let mut table = self.table.lock();
        let pending = table.pending.get_mut(subject);
        if let Some(sample) = pending.and_then(|pending| pending.latency.as_mut()) {
            sample.responder = Some(responder);
        }
    }

    /// Marks the timeout monitor as running. Returns `false` if it already is.
    pub(crate) fn start_monitor(&self) -> bool {
        !std::mem::replace(&mut self.table.lock().is_monitored, true)
    }

    /// Whether any latency-tracked request is pending. If not, marks the timeout monitor as stopped.
    pub(crate) fn keep_monitoring(&self) -> bool {
        let mut table = self.table.lock();
        table.is_monitored = table.pending.values().any(|pending| pending.latency.is_some());
        table.is_monitored
    }

    /// Removes and returns the latency-tracked requests that timed out or whose requester has unsubscribed.
    pub(crate) fn take_overdue(&self) -> Vec<(LatencySample, Status)> {
        let now = clock::mono();
        let (mut overdue, mut had_interest) = (Vec::new(), Vec::new());
        {
            let mut table = self.table.lock();
            let expired = table
                .pending
                .extract_if(|_, pending| pending.latency.is_some() && pending.is_expired(now));
            let expired = expired.filter_map(|(_, pending)| pending.latency);
            overdue.extend(expired.map(|sample| (*sample, SERVICE_TIMEOUT)));
            let remaining = table.pending.iter();
            let remaining = remaining
                .filter(|(_, pending)| pending.latency.as_ref().is_some_and(|sample| sample.had_interest));
            had_interest.extend(remaining.map(|(subject, pending)| (subject.clone(), pending.clone())));
        }
        // Checked without the lock: the requester's account has its own table, and only one may be locked at a time.
        for (subject, pending) in had_interest {
            if !pending.account.has_interest(&pending.reply, None)
                && let Some(sample) = self.remove(&subject)
            {
                overdue.push((sample, REQUEST_TIMEOUT));
            }
        }
        overdue
    }

    /// Removes the request on `subject`, and returns its latency sample if it had one.
    pub(crate) fn remove(&self, subject: &[u8]) -> Option<LatencySample> {
        let pending = self.table.lock().pending.remove(subject)?;
        pending.latency.map(|sample| *sample)
    }

    /// Whether `subject` is the reply subject of a request whose latency another server tracks.
    pub fn is_tracked_remotely(&self, subject: &[u8]) -> bool {
        subject.ends_with(TRACKED_SUFFIX) && subject.starts_with(PREFIX) && !self.is_local_reply(subject)
    }

    /// Whether `subject` is a reply subject that this server generated.
    pub(crate) fn is_local_reply(&self, subject: &[u8]) -> bool {
        subject.starts_with(PREFIX)
            && self
                .prefix
                .get()
                .is_some_and(|prefix| subject.starts_with(prefix))
    }
}

fn push_random_token(out: &mut Vec<u8>) {
    let mut token = String::with_capacity(RANDOM_TOKEN_LEN);
    random_name(RANDOM_TOKEN_LEN, &mut rand::random, &mut token);
    out.extend_from_slice(token.as_bytes());
}

/// The tail of `reply` that holds a message's position in its fast batch, if it is part of one. If the reply has too
/// few tokens, only the suffix is returned, so that the stream still rejects it.
fn batch_position(reply: &[u8]) -> Option<&[u8]> {
    if !reply.ends_with(FAST_BATCH_SUFFIX) {
        return None;
    }
    let mut dots = (0..reply.len()).rev().filter(|at| reply[*at] == b'.');
    Some(
        dots.nth(FAST_BATCH_TOKENS - 1)
            .map_or(FAST_BATCH_SUFFIX, |at| &reply[at..]),
    )
}

impl Account {
    /// Registers `pending` and returns a new reply subject that routes responses to it.
    pub(crate) fn add_pending_request(&self, pending: PendingRequest) -> Vec<u8> {
        let prefix = self.responses.prefix.get_or_init(|| {
            let mut prefix = PREFIX.to_vec();
            push_random_token(&mut prefix);
            prefix.push(b'.');
            let sub = Sub::import(&[&prefix[..], b">"].concat(), None, b"", ImportTarget::Response);
            // Other servers must know the subscription before they get the request.
            self.subscribe(&sub);
            prefix.into()
        });
        let now = clock::mono();
        let mut table = self.responses.table.lock();
        table.sweep(now);
        loop {
            let mut subject = Vec::with_capacity(prefix.len() + RANDOM_TOKEN_LEN);
            subject.extend_from_slice(prefix);
            push_random_token(&mut subject);
            if let Some(position) = batch_position(&pending.reply) {
                subject.extend_from_slice(position);
            } else if pending.latency.is_some() {
                subject.extend_from_slice(TRACKED_SUFFIX);
            }
            if !table.pending.contains_key(&subject[..]) {
                table.pending.insert(subject.clone().into(), pending);
                return subject;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accounts() -> (Arc<Account>, Arc<Account>) {
        let account = |name| Arc::new(Account::new(name, true));
        (account("SERVICE"), account("ASKER"))
    }

    #[test]
    fn response_type_limits_the_number_of_responses() {
        let (service, requester) = accounts();
        for (response_type, counts) in [
            (Responses::Single, [true, false, false]),
            (Responses::Stream, [true, true, false]),
            (Responses::Chunked, [true, true, false]),
        ] {
            let subject =
                service.add_pending_request(PendingRequest::new(&requester, b"inbox", response_type, 0));
            assert!(
                service.responses.is_local_reply(&subject)
                    && !service.responses.is_local_reply(b"_R_.other.x")
            );
            let taken = [false, true, false]
                .map(|is_empty| service.responses.on_response(&subject, is_empty).is_some());
            assert_eq!(taken, counts, "{response_type:?}");
        }
    }

    #[test]
    fn late_responses_are_dropped() {
        let (service, requester) = accounts();
        let subject =
            service.add_pending_request(PendingRequest::new(&requester, b"inbox", Responses::Stream, 1));
        let since = service.responses.table.lock().pending[&subject[..]].since_ns;
        while clock::mono() <= since + 1 {
            std::hint::spin_loop();
        }
        assert!(service.responses.get(&subject).is_none());
        assert!(service.responses.on_response(&subject, false).is_none());
    }

    #[test]
    fn expired_requests_are_swept() {
        let (service, requester) = accounts();
        for _ in 0..SWEEP_MIN * 3 {
            service.add_pending_request(PendingRequest::new(&requester, b"inbox", Responses::Single, 1));
        }
        assert!(service.responses.table.lock().pending.len() <= SWEEP_MIN);
    }
}
