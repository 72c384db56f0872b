//! Pull requests: checks and queues them, serves them in turn, and ends them with nats-server's status lines.

use natterjack_jsapi::Nanos;
use natterjack_jsapi::ack::parse_pull;
use natterjack_jsapi::consumer::PriorityPolicy;
use natterjack_jsapi::extensions::worker;
use natterjack_jsapi::request::Pull;

use super::machine::Consumer;
use super::{LEADERSHIP_CHANGE, WaitingPulls};
use crate::clock::Now;
use crate::effect::Effects;

/// A full queue is checked for requests without interest at most this often, nanoseconds.
const INTEREST_CHECK_INTERVAL_NS: u64 = 1_000_000_000;

/// A waiting pull request.
#[derive(Debug, Clone)]
pub(crate) struct WaitingPull {
    pub(crate) reply: Vec<u8>,
    /// The id of the worker that receives on `reply`.
    pub(crate) worker: u64,
    /// Messages still wanted.
    pub(crate) remaining: u64,
    /// The part of `remaining` that the client did not ask for, such as the default batch of 1. Statuses omit it.
    pub(super) implicit_batch: u64,
    /// Bytes still wanted; 0 if not limited.
    pub(crate) bytes: u64,
    pub(super) bytes_limited: bool,
    /// When the request expires, monotonic.
    pub(crate) expires: Option<u64>,
    pub(crate) no_wait: bool,
    /// When a `no_wait` request without an expiry ends, once it has met an offloaded message, monotonic.
    pub(super) cold_until: Option<u64>,
    pub(crate) delivered: u64,
    pub(super) heartbeat: u64,
    pub(super) next_heartbeat: u64,
    pub(crate) min_pending: u64,
    pub(crate) min_ack_pending: u64,
    pub(crate) id: String,
    pub(crate) priority: i64,
    /// Whether the request may name a priority group; a bare number cannot.
    pub(crate) grouped: bool,
}

impl WaitingPull {
    pub(crate) fn is_expired(&self, now: Now) -> bool {
        self.ends_at().is_some_and(|at| at <= now.mono_ns)
    }

    fn ends_at(&self) -> Option<u64> {
        self.expires.or(self.cold_until)
    }

    /// Formats the `Nats-Pending-*` headers of a status. As on nats-server, the count is negative for a request without
    /// a batch size that got a message.
    pub(crate) fn pending_headers(&self) -> String {
        format!(
            "Nats-Pending-Messages: {}\r\nNats-Pending-Bytes: {}\r\n",
            i128::from(self.remaining).saturating_sub(i128::from(self.implicit_batch)),
            self.bytes
        )
    }
}

pub(crate) fn send_status(fx: &mut dyn Effects, to: &[u8], line: &str, fields: &str) {
    let block = format!("NATS/1.0 {line}\r\n{fields}\r\n");
    fx.send(to, None, block.as_bytes(), &[]);
}

fn count(n: i64) -> u64 {
    u64::try_from(n).unwrap_or(0)
}

impl Consumer {
    /// Validates and queues a pull request.
    pub(crate) fn on_pull(&mut self, now: Now, reply: &[u8], body: &[u8], fx: &mut dyn Effects) {
        if self.is_push() {
            send_status(fx, reply, "409 Consumer is push based", "");
            return;
        }
        self.idle_since = Some(now.mono_ns);
        let pull = match parse_pull(body) {
            Ok(pull) => pull,
            Err(error) => {
                send_status(fx, reply, &format!("400 Bad Request - {error}"), "");
                self.last_refusal = Some(("400 Bad Request".to_owned(), now.mono_ns));
                return;
            }
        };
        // nats-server does not check the priority group of a bare number.
        let grouped = body.trim_ascii().starts_with(b"{");
        if let Some(line) = self.refuse_pull(&pull, grouped) {
            send_status(fx, reply, &line, "");
            self.last_refusal = Some((line, now.mono_ns));
            return;
        }
        self.last_refusal = None;
        self.end_requests(now, false, fx);
        if pull.no_wait && self.refuse_no_wait(&pull, reply, fx) {
            return;
        }
        let max = usize::try_from(self.config.max_waiting).unwrap_or(0);
        let since_check = now.mono_ns.saturating_sub(self.last_interest_check);
        if self.waiting.len() >= max && since_check > INTEREST_CHECK_INTERVAL_NS {
            self.drop_pulls_without_interest(now, fx);
        }
        if self.waiting.len() >= max {
            // Clients with heartbeats notice the missing request themselves.
            if pull.idle_heartbeat.0 == 0 {
                send_status(fx, reply, "409 Exceeded MaxWaiting", "");
            }
            return;
        }
        self.extend_pin(now, &pull);
        self.waiting.push_back(WaitingPull {
            reply: reply.to_vec(),
            worker: worker::id(reply),
            remaining: count(pull.batch).max(1),
            implicit_batch: u64::from(pull.batch <= 0),
            bytes: count(pull.max_bytes),
            bytes_limited: pull.max_bytes > 0,
            // A negative expiry has already passed.
            expires: (pull.expires.0 != 0).then(|| now.mono_ns.saturating_add(pull.expires.as_u64())),
            no_wait: pull.no_wait,
            cold_until: None,
            delivered: 0,
            heartbeat: pull.idle_heartbeat.as_u64(),
            next_heartbeat: now.mono_ns.saturating_add(pull.idle_heartbeat.as_u64()),
            min_pending: count(pull.min_pending),
            min_ack_pending: count(pull.min_ack_pending),
            id: pull.id,
            // A bare number has no priority and comes last.
            priority: if grouped { pull.priority } else { i64::MAX },
            grouped,
        });
        self.sort_pulls();
        // nats-server checks interest on every request, but that is observable only when the queue becomes full.
        self.last_interest_check = now.mono_ns;
        if self.waiting.len() >= max {
            self.drop_pulls_without_interest(now, fx);
        }
        self.runnable = true;
    }

    /// Sorts the requests by priority, with `priority_policy: prioritized`.
    pub(super) fn sort_pulls(&mut self) {
        if self.config.priority_policy == PriorityPolicy::Prioritized {
            self.waiting.make_contiguous().sort_by_key(|w| w.priority);
        }
    }

    fn refuse_pull(&self, pull: &Pull, grouped: bool) -> Option<String> {
        let config = &self.config;
        // nats-server requires an expiry of at least two heartbeats, so that 0 is refused too.
        if pull.idle_heartbeat.0 > 0 && pull.idle_heartbeat.0.saturating_mul(2) > pull.expires.0 {
            return Some("400 Bad Request - heartbeat value too large".into());
        }
        if config.max_batch > 0 && pull.batch > config.max_batch {
            return Some(format!("409 Exceeded MaxRequestBatch of {}", config.max_batch));
        }
        if config.max_expires.0 > 0 && pull.expires > config.max_expires {
            return Some(format!(
                "409 Exceeded MaxRequestExpires of {}",
                config.max_expires
            ));
        }
        if config.max_bytes > 0 && pull.max_bytes > config.max_bytes {
            return Some(format!("409 Exceeded MaxRequestMaxBytes of {}", config.max_bytes));
        }
        if grouped {
            self.check_priority_group(pull)
        } else {
            None
        }
    }

    /// Answers a `no_wait` request for which there is no message; returns whether it did.
    fn refuse_no_wait(&self, pull: &Pull, reply: &[u8], fx: &mut dyn Effects) -> bool {
        let available = self.num_pending.saturating_add(self.due_count() as u64);
        if available == 0 && self.cold.is_none() {
            if pull.expires == Nanos(0) {
                send_status(fx, reply, "404 No Messages", "");
                return true;
            }
            return false;
        }
        let requested: u64 = self.waiting.iter().map(|w| w.remaining).sum();
        if available < requested {
            send_status(fx, reply, "408 Requests Pending", "");
            return true;
        }
        false
    }

    /// Drops requests whose reply subject has no interest.
    pub(crate) fn drop_pulls_without_interest(&mut self, now: Now, fx: &dyn Effects) {
        self.last_interest_check = now.mono_ns;
        self.waiting.retain(|w| fx.has_interest(&w.reply, None));
    }

    /// Ends expired requests. With `end_of_stream`, also ends `no_wait` requests that got messages.
    pub(crate) fn end_requests(&mut self, now: Now, end_of_stream: bool, fx: &mut dyn Effects) {
        // A client that acknowledges and pulls again expects the next message of the key.
        let awaits_commit = self
            .tracker
            .as_ref()
            .is_some_and(|tracker| tracker.awaits_commit());
        self.waiting.retain(|w| {
            if w.is_expired(now) {
                send_status(fx, &w.reply, "408 Request Timeout", &w.pending_headers());
                return false;
            }
            if end_of_stream && w.no_wait && (w.delivered > 0 || (w.expires.is_none() && !awaits_commit)) {
                send_status(fx, &w.reply, "404 No Messages", "");
                return false;
            }
            true
        });
    }

    /// Ends all requests with the status `line`. If the consumer moves, they are first offered to the driver for a
    /// handover.
    pub(crate) fn end_all(&mut self, line: &str, with_pending_headers: bool, fx: &mut dyn Effects) {
        if line == LEADERSHIP_CHANGE && !self.waiting.is_empty() {
            let pulls = WaitingPulls(self.waiting.drain(..).collect());
            if let Some(pulls) = fx.hand_over_pulls(self.id, pulls) {
                pulls.end(fx);
            }
        }
        for w in self.waiting.drain(..) {
            send_status(
                fx,
                &w.reply,
                line,
                &if with_pending_headers {
                    w.pending_headers()
                } else {
                    String::new()
                },
            );
        }
    }

    /// Picks the first eligible request for a message of `size` bytes, and ends requests that cannot take it.
    pub(crate) fn pick_request(
        &mut self,
        now: Now,
        size: u64,
        is_alone: bool,
        fx: &mut dyn Effects,
    ) -> Option<usize> {
        let (mut at, reserved) = (0, self.reserved_worker());
        while at < self.waiting.len() {
            if self.waiting[at].is_expired(now) {
                let w = self.waiting.remove(at)?;
                send_status(fx, &w.reply, "408 Request Timeout", &w.pending_headers());
                continue;
            }
            if !fx.has_interest(&self.waiting[at].reply, None) {
                self.waiting.remove(at);
                continue;
            }
            if self.has_stale_pin(at) {
                let w = self.waiting.remove(at)?;
                send_status(fx, &w.reply, "423 Nats-Wrong-Pin-Id", &w.pending_headers());
                continue;
            }
            if !self.is_eligible(at) || !self.request_has_room(now, at, is_alone, reserved) {
                at = at.saturating_add(1);
                continue;
            }
            let w = &self.waiting[at];
            if w.bytes_limited && size > w.bytes {
                let w = self.waiting.remove(at)?;
                let line = "409 Message Size Exceeds MaxBytes";
                send_status(fx, &w.reply, line, &w.pending_headers());
                self.last_refusal = (w.delivered == 0).then(|| (line.to_owned(), now.mono_ns));
                continue;
            }
            return Some(at);
        }
        None
    }

    /// Charges a delivered message of `size` bytes to request `at`, and completes or requeues the request.
    pub(crate) fn charge_request(&mut self, now: Now, at: usize, size: u64, fx: &mut dyn Effects) {
        let Some(mut w) = self.waiting.remove(at) else {
            return;
        };
        w.remaining = w.remaining.saturating_sub(1);
        w.delivered = w.delivered.saturating_add(1);
        w.next_heartbeat = now.mono_ns.saturating_add(w.heartbeat);
        if w.bytes_limited {
            w.bytes = w.bytes.saturating_sub(size);
        }
        if w.remaining == 0 || (w.bytes_limited && w.bytes == 0) {
            if w.bytes_limited && w.bytes > 0 {
                send_status(fx, &w.reply, "409 Batch Completed", &w.pending_headers());
            }
            return;
        }
        // Requests take turns, one message each.
        if self.config.priority_policy == PriorityPolicy::Prioritized {
            let behind = self.waiting.partition_point(|o| o.priority <= w.priority);
            self.waiting.insert(behind, w);
        } else {
            self.waiting.push_back(w);
        }
    }

    /// Sends heartbeats that are due; returns when the next is.
    pub(crate) fn pull_heartbeats(&mut self, now: Now, fx: &mut dyn Effects) -> Option<u64> {
        let delivered = self.state.delivered();
        let mut next = None;
        for w in self.waiting.iter_mut().filter(|w| w.heartbeat > 0) {
            if w.next_heartbeat <= now.mono_ns {
                let fields = format!(
                    "Nats-Last-Consumer: {}\r\nNats-Last-Stream: {}\r\n",
                    delivered.consumer, delivered.stream
                );
                send_status(fx, &w.reply, "100 Idle Heartbeat", &fields);
                w.next_heartbeat = now.mono_ns.saturating_add(w.heartbeat);
            }
            next = Some(next.map_or(w.next_heartbeat, |n: u64| n.min(w.next_heartbeat)));
        }
        next
    }

    /// When the next request expires or needs a heartbeat.
    pub(crate) fn pull_deadline(&self) -> Option<u64> {
        let ends = self.waiting.iter().filter_map(WaitingPull::ends_at);
        let heartbeats = self
            .waiting
            .iter()
            .filter(|w| w.heartbeat > 0)
            .map(|w| w.next_heartbeat);
        ends.chain(heartbeats).min()
    }
}
