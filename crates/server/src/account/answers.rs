//! Pending requests from other accounts to an account's services. Each gets a generated `_R_.` reply subject, which
//! maps back to the requester's account and reply subject.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use natterjack_auth::account::Responses;
use natterjack_jsapi::advisory::ClientInfo;
use natterjack_subject::names::random_name;
use parking_lot::Mutex;

use super::Account;
use crate::clock;
use crate::router::across::Across;
use crate::router::latency::{GIVEN_UP, LATE, Status, Timed};
use crate::router::sub::Sub;

/// Prefix of reply subjects for requests from other accounts.
pub(crate) const PREFIX: &[u8] = b"_R_.";
/// Suffix of reply subjects for requests whose latency is tracked.
const TIMED: &[u8] = b".T";
/// Suffix of reply subjects in fast batches.
const FAST_BATCH: &[u8] = b".$FI";
/// Number of trailing tokens, including the suffix, that describe the message in a fast batch reply subject.
const FAST_BATCH_TOKENS: usize = 6;
/// Length of each random token in a reply subject.
const LETTERS: usize = 6;
/// Response threshold unless the export sets one, nanoseconds.
const THRESHOLD_NS: u64 = 120 * 1_000_000_000;
/// Number of pending requests at which expired ones are first swept.
const SWEEP_MIN: usize = 1024;
/// Maximum number of pending requests; at this limit the older half is dropped.
const WAITING_MAX: usize = 1 << 20;

/// A request that waits for a response.
#[derive(Debug, Clone)]
pub(crate) struct Expected {
    /// The requester's account.
    pub(crate) account: Arc<Account>,
    /// The requester's reply subject.
    pub(crate) reply: Box<[u8]>,
    /// Whether one or several responses are expected.
    pub(crate) responses: Responses,
    /// Latency measurement, if the request is sampled.
    pub(crate) timed: Option<Box<Timed>>,
    /// How long to wait for a response, nanoseconds.
    threshold_ns: u64,
    /// Time of the request, or of its last response.
    since_ns: u64,
}

impl Expected {
    /// Records a new request of `account`.
    pub(crate) fn new(account: &Arc<Account>, reply: &[u8], responses: Responses, threshold_ns: u64) -> Self {
        Self {
            account: Arc::clone(account),
            reply: reply.into(),
            responses,
            timed: None,
            threshold_ns: if threshold_ns == 0 {
                THRESHOLD_NS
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

    const fn is_late(&self, now: u64) -> bool {
        now.saturating_sub(self.since_ns) > self.threshold_ns
    }
}

#[derive(Debug, Default)]
struct Table {
    /// Requests by reply subject.
    expected: HashMap<Box<[u8]>, Expected>,
    /// Number of requests that triggers the next sweep.
    sweep_at: usize,
    /// Whether a task monitors the latency-tracked requests for timeouts.
    is_watched: bool,
}

impl Table {
    /// Removes expired requests, and the older half if there are too many.
    fn sweep(&mut self, now: u64) {
        if self.expected.len() < self.sweep_at.max(SWEEP_MIN) {
            return;
        }
        // Latency-tracked requests stay until their timeout is reported.
        self.expected
            .retain(|_, expected| expected.timed.is_some() || !expected.is_late(now));
        if self.expected.len() >= WAITING_MAX {
            let mut ages: Vec<u64> = self.expected.values().map(|e| e.since_ns).collect();
            let middle = ages.len() / 2;
            let (_, median, _) = ages.select_nth_unstable(middle);
            let median = *median;
            self.expected.retain(|_, expected| expected.since_ns > median);
        }
        self.sweep_at = (self.expected.len() * 2).min(WAITING_MAX);
    }
}

/// Pending requests to an account's services.
#[derive(Debug, Default)]
pub(crate) struct Answers {
    /// Prefix of this server's reply subjects, created at the first request.
    prefix: OnceLock<Box<[u8]>>,
    table: Mutex<Table>,
}

impl Answers {
    /// Returns the pending request with the reply subject `subject`.
    pub(crate) fn expected(&self, subject: &[u8]) -> Option<Expected> {
        let prefix = self.prefix.get()?;
        if !subject.starts_with(prefix) {
            return None;
        }
        let table = self.table.lock();
        let expected = table.expected.get(subject)?;
        (!expected.is_late(clock::mono())).then(|| expected.clone())
    }

    /// Records a response on `subject` and returns its request. The last response removes the request.
    pub(crate) fn take(&self, subject: &[u8], is_empty: bool) -> Option<Expected> {
        let now = clock::mono();
        let mut table = self.table.lock();
        let expected = table.expected.get_mut(subject)?;
        let is_late = expected.is_late(now);
        if is_late || is_empty || expected.responses == Responses::Single {
            return table.expected.remove(subject).filter(|_| !is_late);
        }
        expected.since_ns = now;
        Some(expected.clone())
    }

    /// Records the `responder` on another server whose response on `subject` arrives next.
    pub(crate) fn note_responder(&self, subject: &[u8], responder: ClientInfo) {
        let mut table = self.table.lock();
        let expected = table.expected.get_mut(subject);
        if let Some(timed) = expected.and_then(|expected| expected.timed.as_mut()) {
            timed.responder = Some(responder);
        }
    }

    /// Marks the timeout monitor as running. Returns `false` if it already is.
    pub(crate) fn begin_watch(&self) -> bool {
        !std::mem::replace(&mut self.table.lock().is_watched, true)
    }

    /// Whether any latency-tracked request is pending. If not, marks the timeout monitor as stopped.
    pub(crate) fn is_watched(&self) -> bool {
        let mut table = self.table.lock();
        table.is_watched = table.expected.values().any(|expected| expected.timed.is_some());
        table.is_watched
    }

    /// Removes and returns the latency-tracked requests that timed out or whose requester has unsubscribed.
    pub(crate) fn overdue(&self) -> Vec<(Timed, Status)> {
        let now = clock::mono();
        let (mut overdue, mut heard) = (Vec::new(), Vec::new());
        {
            let mut table = self.table.lock();
            let late = table
                .expected
                .extract_if(|_, expected| expected.timed.is_some() && expected.is_late(now));
            let late = late.filter_map(|(_, expected)| expected.timed);
            overdue.extend(late.map(|timed| (*timed, LATE)));
            let left = table.expected.iter();
            let left =
                left.filter(|(_, expected)| expected.timed.as_ref().is_some_and(|timed| timed.is_heard));
            heard.extend(left.map(|(subject, expected)| (subject.clone(), expected.clone())));
        }
        // Checked without the lock: the requester's account has its own table, and only one may be locked at a time.
        for (subject, expected) in heard {
            if !expected.account.has_interest(&expected.reply, None)
                && let Some(timed) = self.forget(&subject)
            {
                overdue.push((timed, GIVEN_UP));
            }
        }
        overdue
    }

    /// Removes the request on `subject`, and returns its latency sample if it had one.
    pub(crate) fn forget(&self, subject: &[u8]) -> Option<Timed> {
        let expected = self.table.lock().expected.remove(subject)?;
        expected.timed.map(|timed| *timed)
    }

    /// Whether `subject` is the reply subject of a request whose latency another server tracks.
    pub(crate) fn are_timed_elsewhere(&self, subject: &[u8]) -> bool {
        subject.ends_with(TIMED) && subject.starts_with(PREFIX) && !self.are_on(subject)
    }

    /// Whether `subject` is a reply subject that this server generated.
    pub(crate) fn are_on(&self, subject: &[u8]) -> bool {
        subject.starts_with(PREFIX)
            && self
                .prefix
                .get()
                .is_some_and(|prefix| subject.starts_with(prefix))
    }
}

fn letters(out: &mut Vec<u8>) {
    let mut token = String::with_capacity(LETTERS);
    random_name(LETTERS, &mut rand::random, &mut token);
    out.extend_from_slice(token.as_bytes());
}

/// The tail of `reply` that holds a message's position in its fast batch, if it is part of one. If the reply has too
/// few tokens, only the suffix is returned, so that the stream still rejects it.
fn batch_position(reply: &[u8]) -> Option<&[u8]> {
    if !reply.ends_with(FAST_BATCH) {
        return None;
    }
    let mut dots = (0..reply.len()).rev().filter(|at| reply[*at] == b'.');
    Some(
        dots.nth(FAST_BATCH_TOKENS - 1)
            .map_or(FAST_BATCH, |at| &reply[at..]),
    )
}

impl Account {
    /// Registers `pending` and returns a new reply subject that routes responses to it.
    pub(crate) fn expect(&self, expected: Expected) -> Vec<u8> {
        let prefix = self.answers.prefix.get_or_init(|| {
            let mut prefix = PREFIX.to_vec();
            letters(&mut prefix);
            prefix.push(b'.');
            let answers = Sub::across(&[&prefix[..], b">"].concat(), None, b"", Across::Answer);
            // Other servers must know the subscription before they get the request.
            self.subscribe(&answers);
            prefix.into()
        });
        let now = clock::mono();
        let mut table = self.answers.table.lock();
        table.sweep(now);
        loop {
            let mut subject = Vec::with_capacity(prefix.len() + LETTERS);
            subject.extend_from_slice(prefix);
            letters(&mut subject);
            if let Some(position) = batch_position(&expected.reply) {
                subject.extend_from_slice(position);
            } else if expected.timed.is_some() {
                subject.extend_from_slice(TIMED);
            }
            if !table.expected.contains_key(&subject[..]) {
                table.expected.insert(subject.clone().into(), expected);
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
    fn the_export_limits_the_number_of_answers() {
        let (service, asker) = accounts();
        for (responses, counts) in [
            (Responses::Single, [true, false, false]),
            (Responses::Stream, [true, true, false]),
            (Responses::Chunked, [true, true, false]),
        ] {
            let subject = service.expect(Expected::new(&asker, b"inbox", responses, 0));
            assert!(service.answers.are_on(&subject) && !service.answers.are_on(b"_R_.other.x"));
            let taken =
                [false, true, false].map(|is_empty| service.answers.take(&subject, is_empty).is_some());
            assert_eq!(taken, counts, "{responses:?}");
        }
    }

    #[test]
    fn late_answers_are_dropped() {
        let (service, asker) = accounts();
        let subject = service.expect(Expected::new(&asker, b"inbox", Responses::Stream, 1));
        let since = service.answers.table.lock().expected[&subject[..]].since_ns;
        while clock::mono() <= since + 1 {
            std::hint::spin_loop();
        }
        assert!(service.answers.expected(&subject).is_none());
        assert!(service.answers.take(&subject, false).is_none());
    }

    #[test]
    fn requests_without_answers_are_forgotten() {
        let (service, asker) = accounts();
        for _ in 0..SWEEP_MIN * 3 {
            service.expect(Expected::new(&asker, b"inbox", Responses::Single, 1));
        }
        assert!(service.answers.table.lock().expected.len() <= SWEEP_MIN);
    }
}
