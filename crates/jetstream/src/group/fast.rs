//! Fast batches: each message is stored individually. Gaps and errors are reported at once; durable messages are
//! acknowledged periodically and at the end.

use natterjack_jsapi::{ApiError, errors};
use natterjack_store::Seq;

use super::{Extra, StreamGroup};
use crate::clock::Now;
use crate::consumer::{put, take};
use crate::effect::Effects;
use crate::stream::fast::{FastReply, Flowing, Op, Step};
use crate::stream::{Incoming, Verdict, has_api_level, without_api_level};

/// The `err_code` for a mismatch of `Nats-Expected-Last-Msg-Id`.
const WRONG_LAST_MSG_ID: u16 = 10070;

impl StreamGroup {
    /// Encodes the open fast batches of a [drained](Self::is_drained) leader for its successor; `None` if there are
    /// none.
    #[must_use]
    pub fn fast_batches(&self) -> Option<Vec<u8>> {
        if self.stream.flows.is_empty() || !self.is_drained() {
            return None;
        }
        let mut bytes = Vec::new();
        put(&mut bytes, self.stream.store.state().last_seq.0);
        self.stream.flows.encode(&mut bytes);
        Some(bytes)
    }

    /// Continues the [fast batches](Self::fast_batches) of the previous leader, and acknowledges what is stored to
    /// their publishers. Does nothing if that leader stored more messages afterwards, since their batch positions are
    /// unknown.
    pub fn adopt_fast_batches(&mut self, mut bytes: &[u8], now: Now, fx: &mut dyn Effects) {
        if take(&mut bytes) != Some(self.stream.store.state().last_seq.0) {
            return;
        }
        while let Some(at) = self
            .stream
            .flows
            .adopt(&mut bytes, now, &self.stream.batch_limits)
        {
            self.ack_flow(&at, at.subject, fx);
        }
    }

    /// Handles a message of a fast batch.
    pub(super) fn publish_fast(
        &mut self,
        now: Now,
        message: &Incoming<'_>,
        reply: &[u8],
        fx: &mut dyn Effects,
    ) {
        if let Err(error) = self.try_fast(now, message, reply, fx) {
            self.refuse_publish(reply, &error, fx);
        }
    }

    fn try_fast(
        &mut self,
        now: Now,
        message: &Incoming<'_>,
        reply: &[u8],
        fx: &mut dyn Effects,
    ) -> Result<(), ApiError> {
        self.stream.check_size(message)?;
        if !self.stream.config.allow_batched {
            return Err(errors::BATCH_PUBLISH_DISABLED);
        }
        let at = FastReply::parse(reply).ok_or(errors::BATCH_PUBLISH_INVALID_PATTERN)?;
        let known = at.seq == 1 || self.stream.flows.get(at.id).is_some();
        if known && !has_api_level(message.headers) {
            self.stream.flows.end(at.id);
            return Err(errors::REQUIRED_API_LEVEL);
        }
        match self.stream.flows.step(now, &at, &self.stream.batch_limits) {
            Step::Refused(error) => return Err(error),
            Step::Here => self.ack_flow(&at, reply, fx),
            Step::First => {
                if at.op == Op::Start {
                    let every = self.stream.flows.get(at.id).map_or(1, |flow| flow.every);
                    fx.send(reply, None, &[], &flow_ack(0, every));
                }
                self.take_fast(now, message, &at, reply, fx)?;
            }
            Step::Next => self.take_fast(now, message, &at, reply, fx)?,
            Step::Gap { expected, got, ends } => {
                let json = format!(r#"{{"type":"gap","last_seq":{expected},"seq":{got}}}"#);
                fx.send(reply, None, &[], json.as_bytes());
                if ends {
                    self.end_fast(&at, reply, fx);
                } else if at.op == Op::Ping {
                    // Missing messages count towards the next acknowledgement.
                    if let Some(flow) = self.stream.flows.get(at.id) {
                        flow.ack_due();
                    }
                    self.ack_flow(&at, reply, fx);
                } else {
                    self.take_fast(now, message, &at, reply, fx)?;
                }
            }
        }
        Ok(())
    }

    fn take_fast(
        &mut self,
        now: Now,
        message: &Incoming<'_>,
        at: &FastReply<'_>,
        reply: &[u8],
        fx: &mut dyn Effects,
    ) -> Result<(), ApiError> {
        if at.op == Op::End {
            self.end_fast(at, reply, fx);
            return Ok(());
        }
        // The header with the required API level was checked and is not stored.
        let block = without_api_level(message.headers);
        let message = &Incoming {
            headers: block.as_deref().unwrap_or(message.headers),
            ..*message
        };
        let verdict = self.decide(now, message);
        let Some(flow) = self.stream.flows.get(at.id) else {
            return Ok(());
        };
        match verdict {
            Verdict::Stored(seq) | Verdict::Skipped(seq) | Verdict::Counted(seq, _) => {
                flow.stored = seq;
                flow.last = at.seq;
            }
            Verdict::Duplicate(seq) => {
                flow.last = at.seq;
                self.take_duplicate(seq, at, reply, fx);
                return Ok(());
            }
            Verdict::Refused(error) => return self.fail_fast(at, reply, error, fx),
        }
        if at.op == Op::Commit {
            self.end_fast(at, reply, fx);
        } else if flow.ack_due() {
            self.ack_flow(at, reply, fx);
        }
        Ok(())
    }

    /// Counts a duplicate as received. A batch of duplicates only answers with the original sequence.
    fn take_duplicate(&mut self, seen: Seq, at: &FastReply<'_>, reply: &[u8], fx: &mut dyn Effects) {
        self.ack_if_due(at, reply, fx);
        if at.op != Op::Commit {
            return;
        }
        if at.seq > 1 {
            self.end_fast(at, reply, fx);
        } else if self.stream.flows.end(at.id).is_some() {
            let id = String::from_utf8_lossy(at.id).into_owned();
            self.ack_after_all(reply, seen, Extra::SeenBatch(id.into()), fx);
        }
    }

    /// Handles a refused message: the batch continues without it, or ends with the messages before.
    fn fail_fast(
        &mut self,
        at: &FastReply<'_>,
        reply: &[u8],
        error: ApiError,
        fx: &mut dyn Effects,
    ) -> Result<(), ApiError> {
        if error.err_code == WRONG_LAST_MSG_ID {
            return self.pass_over(at, error);
        }
        let ends = self.stream.flows.get(at.id).is_none_or(|flow| flow.gap_fails);
        if ends && at.seq == 1 {
            self.stream.flows.end(at.id);
            return Err(error);
        }
        let mut json = format!(r#"{{"type":"err","seq":{},"error":"#, at.seq).into_bytes();
        error.encode(&mut json);
        json.push(b'}');
        fx.send(reply, None, &[], &json);
        if ends || at.op == Op::Commit {
            self.end_fast(at, reply, fx);
        } else if let Some(flow) = self.stream.flows.get(at.id) {
            flow.last = at.seq;
        }
        Ok(())
    }

    /// Rejects a message with a wrong expected last id, but counts it as received. As on nats-server, the batch
    /// continues regardless of its gap mode.
    fn pass_over(&mut self, at: &FastReply<'_>, error: ApiError) -> Result<(), ApiError> {
        if at.op == Op::Commit {
            self.stream.flows.end(at.id);
        } else if let Some(flow) = self.stream.flows.get(at.id) {
            flow.last = at.seq;
        }
        Err(error)
    }

    /// Acknowledges received messages if that is due.
    fn ack_if_due(&mut self, at: &FastReply<'_>, reply: &[u8], fx: &mut dyn Effects) {
        if self.stream.flows.get(at.id).is_some_and(Flowing::ack_due) {
            self.ack_flow(at, reply, fx);
        }
    }

    fn ack_flow(&mut self, at: &FastReply<'_>, reply: &[u8], fx: &mut dyn Effects) {
        if let Some(flow) = self.stream.flows.get(at.id) {
            let (acked, every) = (flow.acked, flow.every);
            self.ack_after_all(reply, Seq(acked), Extra::Flow(every), fx);
        }
    }

    fn end_fast(&mut self, at: &FastReply<'_>, reply: &[u8], fx: &mut dyn Effects) {
        if let Some(flow) = self.stream.flows.end(at.id) {
            let id = String::from_utf8_lossy(at.id).into_owned();
            self.ack_after_all(reply, flow.stored, Extra::Batch(id.into(), flow.last), fx);
        }
    }
}

/// Flow acknowledgement: messages of the batch up to `seq` are durable.
pub(super) fn flow_ack(seq: u64, every: u64) -> Vec<u8> {
    format!(r#"{{"type":"ack","seq":{seq},"msgs":{every}}}"#).into_bytes()
}
