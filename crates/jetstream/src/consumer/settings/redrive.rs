//! Delivers the original of a dead letter again. The consumer keeps a copy, and tracks it like a skipped message under a
//! number that no message of the stream has. The dead letter stays in its stream until the copy is finished.

use natterjack_jsapi::ack::AckSubject;
use natterjack_jsapi::consumer::AckPolicy;
use natterjack_jsapi::extensions::redrive::{self, Location, Redrive};
use natterjack_jsapi::json;
use natterjack_jsapi::subjects::NAME_BYTES_MAX;
use natterjack_ordering::REDRIVEN_MIN;
use natterjack_store::record::{self, NewRecord};
use natterjack_store::{Meta, MsgStore, Seq};
use natterjack_subject::routable::Routable;

use crate::clock::Now;
use crate::consumer::persistence::delta::Change;
use crate::consumer::persistence::extras::REDRIVEN_MAX;
use crate::consumer::{Consumer, Consumers};

/// Limit on the total size of a consumer's redriven messages, bytes. Its checkpoints contain them.
const REDRIVEN_BYTES_MAX: usize = 8 << 20;
/// Largest redriven message, bytes.
const MESSAGE_BYTES_MAX: usize = 32 << 20;

/// Tells a dead letter from all others that a consumer may get.
const fn id_of(letter: &Location) -> u64 {
    letter.time.0.cast_unsigned() ^ letter.seq.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

fn is_header_block(block: &[u8]) -> bool {
    block.is_empty() || (block.starts_with(b"NATS/1.0") && block.ends_with(b"\r\n\r\n"))
}

impl Consumer {
    /// The number of the message that `ack` is about.
    pub(crate) fn number_in(&self, ack: &AckSubject<'_>) -> u64 {
        let number = ack.stream_seq | REDRIVEN_MIN;
        let is_copy = self
            .state
            .redriven(number)
            .is_some_and(|redriven| redriven.message.ts_ns() == ack.timestamp_ns)
            && self
                .state
                .pending
                .get(number)
                .is_some_and(|pending| pending.cseq <= ack.consumer_seq)
            && self
                .state
                .pending
                .get(ack.stream_seq)
                .is_none_or(|original| original.last_cseq != ack.consumer_seq);
        if is_copy { number } else { ack.stream_seq }
    }

    fn check_redrive(&self, request: &Redrive, store: &dyn MsgStore) -> Result<(), &'static str> {
        let subject = request.subject.as_bytes();
        let is_in_range = |seq: u64| seq < REDRIVEN_MIN / 2;
        if self.config.ack_policy != AckPolicy::Explicit || self.config.direct || self.config.sourcing {
            Err("the consumer needs ack_policy explicit")
        } else if Routable::filter(subject).is_err() {
            Err("the subject is invalid")
        } else if !self.filters.matches(subject) {
            Err("the consumer no longer reads that subject")
        } else if request.seq == 0
            || ![request.seq, self.cursor(), store.state().last_seq.0]
                .into_iter()
                .all(is_in_range)
        {
            Err("sequences must be between 1 and 2^62")
        } else if request.letter.stream.len().max(request.letter.domain.len()) > NAME_BYTES_MAX {
            Err("the name of the dead letter's stream or domain is too long")
        } else {
            Ok(())
        }
    }

    /// Whether this consumer has yet to finish `original`.
    fn expects(&self, original: &Meta) -> bool {
        let seq = original.seq().0;
        let is_given_up = self.state.redelivered.contains_key(&seq) && !self.state.pending.contains(seq);
        self.needs(seq, original.subject()) && !is_given_up
    }

    /// Adds the part in `request` to the earlier ones. Returns the whole body after the last.
    fn collect_body(&mut self, id: u64, request: &Redrive) -> Result<Option<Vec<u8>>, &'static str> {
        let parts = &mut self.tracker.get_or_insert_default().parts;
        let (earlier_id, mut body) = std::mem::take(parts);
        if request.offset == 0 {
            body.clear();
        } else if (earlier_id, body.len() as u64) != (id, request.offset) {
            return Err("the earlier parts of the message are missing");
        }
        body.extend_from_slice(&request.body.0);
        if body.len() > MESSAGE_BYTES_MAX {
            return Err("the message exceeds 32 MiB");
        }
        if request.more {
            *parts = (id, body);
            return Ok(None);
        }
        Ok(Some(body))
    }

    fn redrive(&mut self, request: &Redrive, store: &dyn MsgStore) -> Result<&'static str, &'static str> {
        let (id, number, extras) = (
            id_of(&request.letter),
            request.seq | REDRIVEN_MIN,
            self.state.extras(),
        );
        let other = extras.redriven.get(&number);
        if extras.finished.contains(&id) {
            return Ok(redrive::DONE);
        } else if other.is_some_and(|other| other.id == id) {
            return Ok(redrive::WAITING);
        } else if request.subject.is_empty() {
            return Ok(redrive::UNKNOWN);
        }
        self.check_redrive(request, store)?;
        // The complement of an id records that the consumer has expected the original.
        let was_expected = extras.finished.contains(&!id);
        let original = store
            .meta(Seq(request.seq))
            .ok()
            .filter(|original| original.ts_ns() == request.time.0);
        if original.as_ref().is_some_and(|original| self.expects(original)) {
            if !was_expected {
                self.change(Change::Finished { id: !id });
            }
            return Ok(redrive::ORIGINAL);
        } else if was_expected && original.is_some() {
            return Ok(redrive::DONE);
        } else if other.is_some()
            || extras.redriven.len() >= REDRIVEN_MAX
            || extras.redriven_bytes >= REDRIVEN_BYTES_MAX
        {
            return Ok(redrive::FULL);
        }
        let Some(body) = self.collect_body(id, request)? else {
            return Ok(redrive::PARTIAL);
        };
        let split = usize::try_from(request.headers_len)
            .ok()
            .and_then(|len| body.split_at_checked(len));
        let (headers, payload) = split
            .filter(|(headers, _)| is_header_block(headers))
            .ok_or("the headers are invalid")?;
        let mut bytes = json::to_vec(&request.letter);
        let location_len = bytes.len() as u64;
        let copy = NewRecord {
            seq: Seq(number),
            // An ack subject has no place for a negative time.
            ts_ns: request.time.0.max(0),
            subject: request.subject.as_bytes(),
            headers,
            payload,
            ..NewRecord::default()
        };
        let mut encoded = Vec::new();
        record::encode(&copy, &mut encoded).ok_or("the subject or the headers are too long")?;
        bytes.append(&mut encoded);
        self.change(Change::Redrive {
            id,
            location_len,
            bytes: &bytes,
        });
        let redriven = self.state.redriven(number).ok_or("the message is invalid")?;
        let message = redriven.message.clone();
        self.lanes()
            .into_iter()
            .for_each(|lanes| lanes.enqueue(number, message.subject(), message.headers()));
        self.add_waiting(1);
        (self.num_pending, self.runnable) = (self.num_pending.saturating_add(1), true);
        self.ack_counts.dead_letters_left = self.ack_counts.dead_letters_left.saturating_sub(1);
        Ok(redrive::QUEUED)
    }
}

impl Consumers {
    /// Handles a redrive request, and returns the state of its dead letter.
    pub(crate) fn redrive(
        &mut self,
        id: u32,
        request: &Redrive,
        store: &dyn MsgStore,
        now: Now,
    ) -> Result<&'static str, &'static str> {
        let consumer = self
            .local_mut(id)
            .ok_or("the consumer is moving to another server")?;
        let state = consumer.redrive(request, store);
        self.reschedule(id, now);
        state
    }
}
