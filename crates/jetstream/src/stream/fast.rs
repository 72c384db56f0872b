//! Fast batches: each message's reply subject has its position; messages are stored as they arrive and acknowledged at
//! intervals.

use std::collections::HashMap;

use natterjack_jsapi::{ApiError, errors};
use natterjack_store::Seq;

use super::Incoming;
use super::header_block::number;
use crate::batching::{self, BatchLimits};
use crate::clock::Now;
use crate::codec::{put, put_bytes, take, take_bytes};
use crate::limits::{BATCH_ID_BYTES_MAX, FAST_FLOW, FAST_FLOW_MAX};

/// End of the reply subject of fast batches.
pub(crate) const SUFFIX: &[u8] = b".$FI";

/// Operation of a message in its batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Op {
    Start,
    Append,
    Commit,
    /// Ends the batch and is not stored.
    End,
    /// Asks for the progress of the batch.
    Ping,
}

/// Parts of a reply subject: `<prefix>.<id>.<flow>.<gap>.<seq>.<op>.$FI`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FastReply<'a> {
    pub(crate) subject: &'a [u8],
    pub(crate) id: &'a [u8],
    flow: u64,
    /// Whether the batch ends when a message is missing.
    gap_fails: bool,
    pub(crate) seq: u64,
    pub(crate) op: Op,
}

/// Whether `message` belongs to a fast batch.
pub(crate) fn is_fast_batch(message: &Incoming<'_>) -> bool {
    message.reply.is_some_and(|reply| reply.ends_with(SUFFIX))
}

impl<'a> FastReply<'a> {
    /// Reads a reply subject.
    pub(crate) fn parse(reply: &'a [u8]) -> Option<Self> {
        let mut tokens = reply.rsplit(|b| *b == b'.').skip(1);
        let op = match number(tokens.next()?)? {
            0 => Op::Start,
            1 => Op::Append,
            2 => Op::Commit,
            3 => Op::End,
            4 => Op::Ping,
            _ => return None,
        };
        let seq = number(tokens.next()?).filter(|n| (1..u64::MAX).contains(n))?;
        match op {
            Op::Start if seq > 1 => return None,
            Op::Append | Op::End if seq == 1 => return None,
            _ => {}
        }
        let gap_fails = match tokens.next()? {
            b"fail" => true,
            b"ok" => false,
            _ => return None,
        };
        let flow = number(tokens.next()?);
        let id = tokens.next().filter(|id| !id.is_empty())?;
        tokens.next()?;
        Some(Self {
            subject: reply,
            id,
            flow: flow.filter(|n| *n > 0).unwrap_or(FAST_FLOW).min(FAST_FLOW_MAX),
            gap_fails,
            seq,
            op,
        })
    }
}

/// An open batch.
#[derive(Debug)]
pub(crate) struct FastBatch {
    /// Batch sequence of the last received message.
    pub(crate) last: u64,
    /// Last stream sequence of its messages.
    pub(crate) stored: Seq,
    /// Batch sequence of the last acknowledged message.
    pub(crate) acked: u64,
    /// Message at which the next ack is due.
    ack_at: u64,
    /// Messages between acknowledgements.
    pub(crate) ack_interval: u64,
    max_ack_interval: u64,
    /// Whether a gap ends the batch, as set by its first message.
    pub(crate) gap_fails: bool,
    /// Reply subject of its first message, at which a new leader reaches the publisher.
    reply: Vec<u8>,
    touched_ns: u64,
    _permit: batching::Permit,
}

impl FastBatch {
    /// Whether an ack is due after the last message; the interval then grows.
    pub(crate) fn ack_due(&mut self) -> bool {
        if self.last < self.ack_at {
            return false;
        }
        // Advance by whole intervals, even if messages are missing or were rejected.
        let excess = self
            .last
            .saturating_sub(self.ack_at)
            .checked_rem(self.ack_interval);
        self.acked = self.last.saturating_sub(excess.unwrap_or(0));
        self.ack_interval = self.ack_interval.saturating_mul(2).min(self.max_ack_interval);
        self.ack_at = self.acked.saturating_add(self.ack_interval);
        true
    }
}

/// Next step for a message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Store it as the first of its batch.
    First,
    /// Store it.
    Next,
    /// Earlier messages are missing, starting at `expected`. May end the batch.
    Gap {
        expected: u64,
        got: u64,
        ends: bool,
    },
    /// Only the progress was requested.
    ReportProgress,
    Refused(ApiError),
}

/// Open fast batches of a stream.
#[derive(Debug, Default)]
pub(crate) struct FastBatches {
    open: HashMap<Vec<u8>, FastBatch>,
}

impl FastBatches {
    pub(crate) fn get(&mut self, id: &[u8]) -> Option<&mut FastBatch> {
        self.open.get_mut(id)
    }

    pub(crate) fn end(&mut self, id: &[u8]) -> Option<FastBatch> {
        self.open.remove(id)
    }

    pub(crate) fn clear(&mut self) {
        self.open.clear();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Appends the open batches to `out`, for the next leader.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for flow in self.open.values() {
            put_bytes(out, &flow.reply);
            for number in [flow.last, flow.stored.0, flow.ack_interval] {
                put(out, number);
            }
        }
    }

    /// Continues the next batch of those that [`Self::encode`] wrote, with all its messages acknowledged. Returns its reply subject;
    /// `None` at the end, or if there is no room.
    pub(crate) fn adopt<'a>(
        &mut self,
        bytes: &mut &'a [u8],
        now: Now,
        limits: &BatchLimits,
    ) -> Option<FastReply<'a>> {
        let position = FastReply::parse(take_bytes(bytes)?)?;
        let (last, stored, every) = (
            take(bytes)?,
            Seq(take(bytes)?),
            take(bytes)?.clamp(1, position.flow),
        );
        let ack_at = last.checked_add(every)?;
        let is_open = self.begin(now, &position, self.open.len(), limits) == Step::First;
        let flow = self.open.get_mut(position.id).filter(|_| is_open)?;
        (flow.last, flow.acked, flow.stored) = (last, last, stored);
        (flow.ack_interval, flow.ack_at) = (every, ack_at);
        Some(position)
    }

    /// When the next batch times out, monotonic.
    pub(crate) fn next_deadline_ns(&self, limits: &BatchLimits) -> Option<u64> {
        let oldest = self.open.values().map(|flow| flow.touched_ns).min()?;
        Some(oldest.saturating_add(limits.timeout_ns))
    }

    /// Drops timed out batches; their stored messages stay.
    pub(crate) fn expire(&mut self, now: Now, limits: &BatchLimits) {
        self.open
            .retain(|_, flow| flow.touched_ns.saturating_add(limits.timeout_ns) > now.mono_ns);
    }

    /// Checks a message's batch sequence, and returns how to handle it.
    pub(crate) fn step(&mut self, now: Now, position: &FastReply<'_>, limits: &BatchLimits) -> Step {
        if position.id.len() > BATCH_ID_BYTES_MAX {
            return Step::Refused(errors::BATCH_PUBLISH_INVALID_BATCH_ID);
        }
        let others = self.open.len();
        let Some(flow) = self.open.get_mut(position.id) else {
            return self.begin(now, position, others, limits);
        };
        flow.touched_ns = now.mono_ns;
        let (expected, got) = match position.op {
            // A ping about an earlier message ignores later ones.
            Op::Ping if position.seq <= flow.last => return Step::ReportProgress,
            Op::Ping => (flow.last, position.seq),
            _ => (flow.last.saturating_add(1), position.seq),
        };
        if expected == got {
            return Step::Next;
        }
        // A repeated message always ends the batch; a missing one may be allowed.
        let ends = flow.gap_fails || got < expected;
        let shift = u64::from(position.op == Op::Ping);
        if !ends {
            flow.last = got.saturating_sub(1).saturating_add(shift);
        }
        Step::Gap {
            expected: expected.saturating_add(shift),
            got: got.saturating_add(shift),
            ends,
        }
    }

    fn begin(&mut self, now: Now, position: &FastReply<'_>, others: usize, limits: &BatchLimits) -> Step {
        let first = matches!(position.op, Op::Start | Op::Commit) && position.seq == 1;
        if !first {
            return Step::Refused(errors::BATCH_PUBLISH_UNKNOWN_BATCH_ID);
        }
        let has_room = others < limits.fast.per_stream;
        let Some(permit) = limits.fast.total.try_acquire().filter(|_| has_room) else {
            return Step::Refused(errors::BATCH_PUBLISH_TOO_MANY_INFLIGHT);
        };
        // The only open batch gets its requested ack interval at once; otherwise the interval starts at 1 and doubles.
        let every = if others == 0 { position.flow } else { 1 };
        let flow = FastBatch {
            last: 0,
            stored: Seq::ZERO,
            acked: 0,
            ack_at: every,
            ack_interval: every,
            max_ack_interval: position.flow,
            gap_fails: position.gap_fails,
            reply: position.subject.to_vec(),
            touched_ns: now.mono_ns,
            _permit: permit,
        };
        self.open.insert(position.id.to_vec(), flow);
        Step::First
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn reply_subjects_are_parsed() {
        let position = FastReply::parse(b"_INBOX.a.id.+3.ok.7.1.$FI").unwrap();
        assert_eq!(
            (position.id, position.flow, position.seq),
            (&b"id"[..], FAST_FLOW, 7)
        );
        assert!(!position.gap_fails);
        for reply in [
            "id.1.ok.1.0.$FI",
            "r.id.1.ok.0.0.$FI",
            "r.id.1.ok.x.0.$FI",
            "r.id.1.no.1.0.$FI",
            "r.id.1.ok.1.5.$FI",
            "r..1.ok.1.0.$FI",
            "r.id.1.ok.+1.0.$FI",
            "r.id.1.ok.2.0.$FI",
            "r.id.1.ok.1.1.$FI",
            "r.id.1.ok.1.3.$FI",
            "$FI",
        ] {
            assert_eq!(FastReply::parse(reply.as_bytes()), None, "{reply}");
        }
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_replies_does_not_panic(reply in proptest::collection::vec(any::<u8>(), 0..40)) {
            let _at = FastReply::parse(&reply);
        }
    }
}
