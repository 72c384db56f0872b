//! Explains why a consumer delivers nothing now, and how to change that.

use natterjack_jsapi::Nanos;
use natterjack_jsapi::consumer::PriorityPolicy;
use natterjack_jsapi::extensions::{DeadLetterStatus, OrderingStatus};
use natterjack_store::{MsgStore, Seq};
use natterjack_text::plural;

use crate::clock::Now;
use crate::consumer::Consumers;
use crate::consumer::machine::{Consumer, wall_ns};

/// How long a rejected pull request is reported as a reason, nanoseconds.
const REFUSAL_SHOWN_NS: u64 = 60_000_000_000;

/// A reason why a consumer delivers nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reason {
    /// Stable name for programs.
    pub name: &'static str,
    /// The reason, with the figures of this consumer.
    pub text: String,
    /// How to resolve it.
    pub advice: &'static str,
}

/// A duration rounded up to seconds, or to milliseconds below a second.
fn rounded(ns: u64) -> Nanos {
    let unit = if ns < 1_000_000_000 {
        1_000_000
    } else {
        1_000_000_000
    };
    Nanos(i64::try_from(ns.div_ceil(unit).saturating_mul(unit)).unwrap_or(i64::MAX))
}

/// Dead letters wait, because their target does not store them.
fn failing_dead_letters(letters: &DeadLetterStatus) -> Option<Reason> {
    (!letters.last_error.is_empty()).then(|| Reason {
        name: "dead_letters",
        text: format!(
            "it cannot publish {} to {:?}: {}",
            plural(
                usize::try_from(letters.waiting).unwrap_or(usize::MAX),
                "dead letter"
            ),
            letters.subject,
            letters.last_error
        ),
        advice: "check that another stream captures the subject and has room; the server keeps trying",
    })
}

/// Dead letters block their keys.
fn blocked_keys(ordering: &OrderingStatus) -> Option<Reason> {
    let first = ordering.blocked_keys.first()?;
    let count = plural(
        usize::try_from(ordering.blocked).unwrap_or(usize::MAX),
        "dead letter",
    );
    Some(Reason {
        name: "keys_blocked",
        text: format!(
            "keys are blocked by {count}; the oldest is sequence {} with the key {:?}",
            first.seq, first.key
        ),
        advice: "deliver them again with `consumer redrive`, or go on without them with `consumer skip`",
    })
}

impl Consumers {
    /// Reasons why a consumer does not deliver, the most urgent first; none when it delivers or has nothing left.
    #[must_use]
    pub fn explain(&self, id: u32, now: Now) -> Vec<Reason> {
        self.get(id)
            .map_or_else(Vec::new, |consumer| consumer.explain(now))
    }
}

impl Consumer {
    /// Timestamp of the next message to deliver. Saves the scan position, so that repeated calls and the next delivery
    /// do not rescan messages that do not match.
    pub(crate) fn next_ts_ns(&mut self, store: &dyn MsgStore) -> Option<i64> {
        let skipped = self.state.held.as_ref().and_then(|held| held.first_waiting());
        if let Some(message) = skipped.and_then(|seq| store.meta(Seq(seq)).ok()) {
            return Some(message.ts_ns());
        }
        if self.num_pending == 0 {
            let mut due = self
                .redeliver
                .iter()
                .filter(|sseq| self.state.pending.contains(**sseq));
            return due.find_map(|sseq| store.meta(Seq(*sseq)).ok().map(|message| message.ts_ns()));
        }
        let listed = self.last_list.seqs.front();
        let listed = listed.and_then(|seq| store.meta(Seq(*seq)).ok());
        if let Some(message) = listed {
            return Some(message.ts_ns());
        }
        let message = store.next_meta(&self.filters, Seq(self.scan_start()))?;
        self.no_match_before = message.seq().0;
        Some(message.ts_ns())
    }

    fn explain(&self, now: Now) -> Vec<Reason> {
        let paused = self
            .paused_until
            .filter(|_| self.is_paused(now))
            .map(|until| Reason {
                name: "paused",
                text: format!("it is paused until {until}"),
                advice: "resume it, or wait",
            });
        let status = self.status(now).unwrap_or_default();
        let reasons = [
            paused,
            status.dead_letters.as_ref().and_then(failing_dead_letters),
            status.ordering.as_ref().and_then(blocked_keys),
            self.without_client(now),
            self.below_overflow(now),
            self.at_limit(),
            status
                .ordering
                .as_ref()
                .and_then(|ordering| self.locked_keys(ordering)),
            self.busy_workers(),
            self.held_back(now),
            self.fetching(),
            self.delayed(now),
            self.max_deliver_reached(),
            self.without_message(),
        ];
        reasons.into_iter().flatten().collect()
    }

    /// No client waits for messages.
    fn without_client(&self, now: Now) -> Option<Reason> {
        if self.is_push() {
            return if !self.active {
                let group = match self.config.deliver_group.as_str() {
                    "" => String::new(),
                    group => format!(" in the queue group {group:?}"),
                };
                Some(Reason {
                    name: "no_subscriber",
                    text: format!("no client subscribes to {:?}{group}", self.config.deliver_subject),
                    advice: "start the application, and check its permission to subscribe",
                })
            } else if self.flow.is_full() {
                Some(Reason {
                    name: "flow_control",
                    text: "its client has not answered a flow control request".to_owned(),
                    advice: "check that the client still reads and answers flow control",
                })
            } else {
                None
            };
        }
        let waiting = self
            .waiting
            .iter()
            .filter(|request| !request.is_expired(now))
            .count();
        if waiting == 0
            && let Some((line, at)) = &self.last_refusal
            && now.mono_ns.saturating_sub(*at) < REFUSAL_SHOWN_NS
        {
            return Some(Reason {
                name: "request_refused",
                text: format!("the last request for messages was refused: {line}"),
                advice: "change the client's requests, or the consumer's limits",
            });
        }
        if waiting == 0 {
            return Some(Reason {
                name: "no_request",
                text: "no client asks for messages".to_owned(),
                advice: "start the application; a pull consumer delivers on request only",
            });
        }
        let is_pinned = self.config.priority_policy == PriorityPolicy::PinnedClient && self.pin.is_set();
        let is_other = is_pinned && self.waiting.iter().all(|request| request.id != self.pin.id());
        is_other.then(|| Reason {
            name: "pinned",
            text: format!(
                "the pinned client {} is not pulling, while other clients have {} waiting",
                self.pin.id(),
                plural(waiting, "request")
            ),
            advice: "wait until the pin expires, or remove it with `consumer unpin`",
        })
    }

    /// All waiting requests have an overflow threshold that is not reached.
    fn below_overflow(&self, now: Now) -> Option<Reason> {
        let open = || (0..self.waiting.len()).filter(|at| !self.waiting[*at].is_expired(now));
        let is_below = self.config.priority_policy == PriorityPolicy::Overflow
            && !self.is_done()
            && open().next().is_some()
            && !open().any(|at| self.is_eligible(at));
        is_below.then(|| Reason {
            name: "overflow",
            text: format!(
                "all requests wait for a larger backlog than {} pending and {} unacknowledged",
                self.num_pending,
                self.state.pending.len()
            ),
            advice: "start a client without min_pending and min_ack_pending, or lower them",
        })
    }

    /// Whether no message is new or due for redelivery.
    fn is_done(&self) -> bool {
        self.num_pending == 0 && self.due_count() == 0
    }

    /// The only deliverable messages are delayed by NAKs.
    fn delayed(&self, now: Now) -> Option<Reason> {
        let skipped = self.tracker.as_ref().map_or(0, |tracker| tracker.waiting);
        if (self.num_pending > skipped || self.due_count() > 0) && !self.is_at_limit() {
            return None;
        }
        let left = || {
            let ends = self.state.pending.iter().map(|pending| pending.delayed_until);
            ends.filter_map(|until| until.checked_sub(wall_ns(now)).filter(|left| *left > 0))
        };
        let first = rounded(left().min()?);
        Some(Reason {
            name: "delayed",
            text: format!(
                "the redelivery of {} is delayed, the first by {first}",
                plural(left().count(), "message")
            ),
            advice: "wait, or use a shorter NAK delay in the client",
        })
    }

    /// Messages have reached `max_deliver`, and no others are left.
    fn max_deliver_reached(&self) -> Option<Reason> {
        if !self.is_done() {
            return None;
        }
        let counted = self.state.redelivered.keys();
        let count = counted
            .filter(|sseq| !self.state.pending.contains(**sseq))
            .count();
        (count > 0).then(|| Reason {
            name: "max_deliver",
            text: format!(
                "{} reached max_deliver without an acknowledgement",
                plural(count, "message")
            ),
            advice: "check why the client does not acknowledge; reset the consumer to deliver them again",
        })
    }

    /// The undelivered messages that the consumer can reach all have locked keys.
    fn locked_keys(&self, ordering: &OrderingStatus) -> Option<Reason> {
        let lanes = self.tracker.as_ref()?.lanes.as_ref()?;
        let (waiting, key) = (ordering.waiting, &ordering.first_waiting_key);
        let text = format!(
            "locked keys hold back {waiting} of the pending messages; the oldest has the key {key:?}"
        );
        if ordering.look_ahead_reached {
            return Some(Reason {
                name: "look_ahead",
                text: format!("it has reached its look-ahead limit: {text}"),
                advice: "acknowledge or terminate the message of that key, or order by subject tokens",
            });
        }
        let is_only_blocked = ordering.keys_locked == 0 && ordering.blocked > 0;
        (waiting > 0 && waiting >= self.num_pending && lanes.first_ready().is_none() && !is_only_blocked)
            .then_some(Reason {
                name: "keys_locked",
                text,
                advice: "acknowledge or terminate the unacknowledged messages",
            })
    }

    /// The waiting workers hold as much as they may.
    fn busy_workers(&self) -> Option<Reason> {
        let is_limiting =
            self.workers()?.is_limiting && !self.is_done() && (self.is_push() || !self.waiting.is_empty());
        is_limiting.then(|| Reason {
        name: "workers_busy",
        text: "its workers hold as much as they finish within the ack wait, or a last attempt waits for an idle one".to_owned(),
        advice: "start more workers",
    })
    }

    /// `max_ack_pending` is reached.
    fn at_limit(&self) -> Option<Reason> {
        self.is_at_limit().then(|| Reason {
            name: "max_ack_pending",
            text: format!(
                "it waits for the acknowledgement of {}, as many as max_ack_pending allows",
                plural(
                    self.state.pending.len().saturating_sub(self.uncounted()),
                    "message"
                )
            ),
            advice: "acknowledge them, or raise the limit",
        })
    }

    /// Replay at original speed, the rate limit or backpressure from the receiver delays the next message.
    fn held_back(&self, now: Now) -> Option<Reason> {
        let left = self
            .hold_until
            .checked_sub(now.mono_ns)
            .filter(|left| *left > 0)?;
        let left = rounded(left);
        let why = if self.replaying {
            "replay at the original speed delays"
        } else if self.config.rate_limit_bps == 0 {
            "backpressure from a stream that it delivers to delays"
        } else {
            "its rate limit delays"
        };
        Some(Reason {
            name: "held",
            text: format!("{why} the next message for {left}"),
            advice: "wait, or change the consumer",
        })
    }

    /// The next message or dead letter is offloaded, and has not been fetched yet.
    fn fetching(&self) -> Option<Reason> {
        let is_letter = || {
            self.tracker
                .as_ref()
                .is_some_and(|tracker| tracker.letters.is_paused())
        };
        let text = match self.cold {
            Some(wait) => format!("it waits for message {} from the stream's tier", wait.seq),
            None if is_letter() => "a dead letter waits for its message from the stream's tier".to_owned(),
            None => return None,
        };
        Some(Reason {
            name: "tier",
            text,
            advice: "if this lasts, check that the server can reach the tier's bucket; it keeps trying",
        })
    }

    /// Nothing is left to deliver.
    fn without_message(&self) -> Option<Reason> {
        if !self.is_done() {
            return None;
        }
        let text = match self.state.pending.len() {
            0 if self.state.delivered().consumer == 0 => {
                format!(
                    "no message from sequence {} on matches its filter",
                    self.state.next_sseq
                )
            }
            0 => "every message was delivered".to_owned(),
            count => format!("every message was delivered, {count} of them without an acknowledgement yet"),
        };
        Some(Reason {
            name: "nothing_pending",
            text,
            advice: "publish to a matching subject, or check its filter and deliver policy",
        })
    }
}
