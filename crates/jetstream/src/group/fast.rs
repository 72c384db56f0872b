//! Fast batches: each message is stored individually. Gaps and errors are reported at once; durable messages are
//! acknowledged periodically and at the end.

use natterjack_jsapi::{ApiError, errors};
use natterjack_store::Seq;

use super::{AckDetail, StreamGroup};
use crate::clock::Now;
use crate::codec::{put, take};
use crate::effect::Effects;
use crate::stream::fast::{FastBatch, FastReply, Op, Step};
use crate::stream::{Incoming, Verdict, has_api_level, without_api_level};

/// The `err_code` for a mismatch of `Nats-Expected-Last-Msg-Id`.
const WRONG_LAST_MSG_ID: u16 = 10070;

impl StreamGroup {
    /// Encodes the open fast batches of a [drained](Self::is_drained) leader for its successor; `None` if there are
    /// none.
    #[must_use]
    pub fn fast_batches(&self) -> Option<Vec<u8>> {
        if self.stream.fast_batches.is_empty() || !self.is_drained() {
            return None;
        }
        let mut bytes = Vec::new();
        put(&mut bytes, self.stream.store.state().last_seq.0);
        self.stream.fast_batches.encode(&mut bytes);
        Some(bytes)
    }

    /// Continues the [fast batches](Self::fast_batches) of the previous leader, and acknowledges what is stored to
    /// their publishers. Does nothing if that leader stored more messages afterwards, since their batch positions are
    /// unknown.
    pub fn adopt_fast_batches(&mut self, mut bytes: &[u8], now: Now, fx: &mut dyn Effects) {
        if take(&mut bytes) != Some(self.stream.store.state().last_seq.0) {
            return;
        }
        while let Some(position) = self
            .stream
            .fast_batches
            .adopt(&mut bytes, now, &self.stream.batch_limits)
        {
            self.ack_flow(&position, position.subject, fx);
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
        let position = FastReply::parse(reply).ok_or(errors::BATCH_PUBLISH_INVALID_PATTERN)?;
        let known = position.seq == 1 || self.stream.fast_batches.get(position.id).is_some();
        if known && !has_api_level(message.headers) {
            self.stream.fast_batches.end(position.id);
            return Err(errors::REQUIRED_API_LEVEL);
        }
        match self
            .stream
            .fast_batches
            .step(now, &position, &self.stream.batch_limits)
        {
            Step::Refused(error) => return Err(error),
            Step::ReportProgress => self.ack_flow(&position, reply, fx),
            Step::First => {
                if position.op == Op::Start {
                    let every = self
                        .stream
                        .fast_batches
                        .get(position.id)
                        .map_or(1, |batch| batch.ack_interval);
                    fx.send(reply, None, &[], &flow_ack(0, every));
                }
                self.store_fast(now, message, &position, reply, fx)?;
            }
            Step::Next => self.store_fast(now, message, &position, reply, fx)?,
            Step::Gap { expected, got, ends } => {
                let json = format!(r#"{{"type":"gap","last_seq":{expected},"seq":{got}}}"#);
                fx.send(reply, None, &[], json.as_bytes());
                if ends {
                    self.end_fast(&position, reply, fx);
                } else if position.op == Op::Ping {
                    // Missing messages count towards the next acknowledgement.
                    if let Some(batch) = self.stream.fast_batches.get(position.id) {
                        batch.ack_due();
                    }
                    self.ack_flow(&position, reply, fx);
                } else {
                    self.store_fast(now, message, &position, reply, fx)?;
                }
            }
        }
        Ok(())
    }

    fn store_fast(
        &mut self,
        now: Now,
        message: &Incoming<'_>,
        position: &FastReply<'_>,
        reply: &[u8],
        fx: &mut dyn Effects,
    ) -> Result<(), ApiError> {
        if position.op == Op::End {
            self.end_fast(position, reply, fx);
            return Ok(());
        }
        // The header with the required API level was checked and is not stored.
        let block = without_api_level(message.headers);
        let message = &Incoming {
            headers: block.as_deref().unwrap_or(message.headers),
            ..*message
        };
        let verdict = self.decide(now, message);
        let Some(batch) = self.stream.fast_batches.get(position.id) else {
            return Ok(());
        };
        match verdict {
            Verdict::Stored(seq) | Verdict::Skipped(seq) | Verdict::Counted(seq, _) => {
                batch.stored = seq;
                batch.last = position.seq;
            }
            Verdict::Duplicate(seq) => {
                batch.last = position.seq;
                self.on_fast_duplicate(seq, position, reply, fx);
                return Ok(());
            }
            Verdict::Refused(error) => {
                self.report_refusal(&error, fx);
                return self.fail_fast(position, reply, error, fx);
            }
        }
        if position.op == Op::Commit {
            self.end_fast(position, reply, fx);
        } else if batch.ack_due() {
            self.ack_flow(position, reply, fx);
        }
        Ok(())
    }

    /// Counts a duplicate as received. A batch of duplicates only answers with the original sequence.
    fn on_fast_duplicate(
        &mut self,
        original: Seq,
        position: &FastReply<'_>,
        reply: &[u8],
        fx: &mut dyn Effects,
    ) {
        self.ack_if_due(position, reply, fx);
        if position.op != Op::Commit {
            return;
        }
        if position.seq > 1 {
            self.end_fast(position, reply, fx);
        } else if self.stream.fast_batches.end(position.id).is_some() {
            let id = String::from_utf8_lossy(position.id).into_owned();
            self.ack_after_all(reply, original, AckDetail::DuplicateBatch(id.into()), fx);
        }
    }

    /// Handles a refused message: the batch continues without it, or ends with the messages before.
    fn fail_fast(
        &mut self,
        position: &FastReply<'_>,
        reply: &[u8],
        error: ApiError,
        fx: &mut dyn Effects,
    ) -> Result<(), ApiError> {
        if error.err_code == WRONG_LAST_MSG_ID {
            return self.reject_and_continue(position, error);
        }
        let ends = self
            .stream
            .fast_batches
            .get(position.id)
            .is_none_or(|batch| batch.gap_fails);
        if ends && position.seq == 1 {
            self.stream.fast_batches.end(position.id);
            return Err(error);
        }
        let mut json = format!(r#"{{"type":"err","seq":{},"error":"#, position.seq).into_bytes();
        error.encode(&mut json);
        json.push(b'}');
        fx.send(reply, None, &[], &json);
        if ends || position.op == Op::Commit {
            self.end_fast(position, reply, fx);
        } else if let Some(batch) = self.stream.fast_batches.get(position.id) {
            batch.last = position.seq;
        }
        Ok(())
    }

    /// Rejects a message with a wrong expected last id, but counts it as received. As on nats-server, the batch
    /// continues regardless of its gap mode.
    fn reject_and_continue(&mut self, position: &FastReply<'_>, error: ApiError) -> Result<(), ApiError> {
        if position.op == Op::Commit {
            self.stream.fast_batches.end(position.id);
        } else if let Some(batch) = self.stream.fast_batches.get(position.id) {
            batch.last = position.seq;
        }
        Err(error)
    }

    /// Acknowledges received messages if that is due.
    fn ack_if_due(&mut self, position: &FastReply<'_>, reply: &[u8], fx: &mut dyn Effects) {
        if self
            .stream
            .fast_batches
            .get(position.id)
            .is_some_and(FastBatch::ack_due)
        {
            self.ack_flow(position, reply, fx);
        }
    }

    fn ack_flow(&mut self, position: &FastReply<'_>, reply: &[u8], fx: &mut dyn Effects) {
        if let Some(batch) = self.stream.fast_batches.get(position.id) {
            let (acked, every) = (batch.acked, batch.ack_interval);
            self.ack_after_all(reply, Seq(acked), AckDetail::Flow(every), fx);
        }
    }

    fn end_fast(&mut self, position: &FastReply<'_>, reply: &[u8], fx: &mut dyn Effects) {
        if let Some(batch) = self.stream.fast_batches.end(position.id) {
            let id = String::from_utf8_lossy(position.id).into_owned();
            self.ack_after_all(reply, batch.stored, AckDetail::Batch(id.into(), batch.last), fx);
        }
    }
}

/// Flow acknowledgement: messages of the batch up to `seq` are durable.
pub(super) fn flow_ack(seq: u64, every: u64) -> Vec<u8> {
    format!(r#"{{"type":"ack","seq":{seq},"msgs":{every}}}"#).into_bytes()
}
