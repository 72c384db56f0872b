//! Compact encoding of consumer state changes. The serving server logs them; followers and recovery replay them.
//! Decoding stops at an unknown opcode.

use prost::encoding::{decode_varint, encode_varint};

/// One change of a consumer's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change<'a> {
    /// A message was delivered: stream sequence, consumer sequence, delivery count.
    Deliver { sseq: u64, cseq: u64, count: u64 },
    /// The consumer has skipped all messages before `sseq`.
    Next { sseq: u64 },
    /// A message was acknowledged or terminated.
    Ack { sseq: u64 },
    /// Everything up to a message was acknowledged.
    AckAll { sseq: u64, cseq: u64 },
    /// A message reached `max_deliver` and is no longer pending.
    MaxDeliverReached { sseq: u64, count: u64 },
    /// A pending message was removed from the stream.
    Removed { sseq: u64 },
    /// The consumer was reset to start at `next`.
    Reset { next: u64 },
    /// The stream has no messages before `first` any more.
    Purged { first: u64 },
    /// The consumer was handed over to `server`, or to the stream's leader if that is 0. `epoch` counts handovers.
    Handover { server: u64, epoch: u64 },
    /// The stream's leader has accepted report `n` of the serving server.
    ReportAccepted { n: u64 },
    /// A NAK delays the redelivery of a pending message to `until`: wall clock, nanoseconds since the Unix epoch. 0 ends
    /// the delay, as does the message's next delivery.
    Delay { sseq: u64, until: u64 },
    /// A message was skipped, because its key is locked.
    Skip { sseq: u64 },
    /// A message was skipped, and so will be all later ones that match `pattern`.
    OpenTail { sseq: u64, pattern: &'a [u8] },
    /// The tail that started at `from` starts at `to`; 0 closes it.
    MoveTail { from: u64, to: u64 },
    /// A pending message became a dead letter, by a term with this text or else at `max_deliver`.
    DeadLetter { sseq: u64, term: Option<&'a [u8]> },
    /// `worker` got the latest delivery of a pending message, which has the consumer sequence `cseq`.
    Sent { sseq: u64, cseq: u64, worker: u64 },
    /// So many deliveries of a pending message do not count against `max_deliver`. The latest is among them.
    Excused { sseq: u64, count: u64 },
    /// `worker` still holds the superseded delivery `cseq`, which locks the key with this name.
    Hold { cseq: u64, worker: u64, key: &'a [u8] },
    /// That delivery is answered, or its ack wait has ended.
    Release { cseq: u64 },
    /// The consumer has skipped messages under these filters, which are separated by spaces.
    Filters { text: &'a [u8] },
    /// The latest dead letter was stored in this domain.
    Domain { name: &'a [u8] },
    /// Tells the dead letters after a reset from the earlier ones.
    Round { n: u64 },
    /// The dead letter of `sseq` blocks the key with this name.
    Block { sseq: u64, key: &'a [u8] },
    /// It no longer does.
    Unblock { sseq: u64 },
    /// The dead letter `id` is redriven. `bytes` has its location, which takes `location_len` bytes, and the message's record.
    Redrive {
        id: u64,
        location_len: u64,
        bytes: &'a [u8],
    },
    /// The redriven message of the dead letter `id` is finished.
    Finished { id: u64 },
    /// An expired message has a dead letter, although it was not pending.
    Copied { sseq: u64 },
    /// The whole state as in a checkpoint, in place of changes that never reached the log.
    Replace { state: &'a [u8] },
}

fn take(bytes: &mut &[u8]) -> Option<u64> {
    decode_varint(bytes).ok()
}

impl Change<'_> {
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        let (op, fields): (u8, [u64; 3]) = match self {
            Self::Deliver { sseq, cseq, count } => (1, [sseq, cseq, count]),
            Self::Next { sseq } => (2, [sseq, 0, 0]),
            Self::Ack { sseq } => (3, [sseq, 0, 0]),
            Self::AckAll { sseq, cseq } => (4, [sseq, cseq, 0]),
            Self::MaxDeliverReached { sseq, count } => (5, [sseq, count, 0]),
            Self::Removed { sseq } => (6, [sseq, 0, 0]),
            Self::Reset { next } => (7, [next, 0, 0]),
            Self::Purged { first } => (8, [first, 0, 0]),
            Self::Handover { server, epoch } => (9, [server, epoch, 0]),
            Self::ReportAccepted { n } => (10, [n, 0, 0]),
            Self::Delay { sseq, until } => (11, [sseq, until, 0]),
            // 12 starts a `GroupChange`.
            Self::Skip { sseq } => (13, [sseq, 0, 0]),
            Self::OpenTail { sseq, pattern } => (14, [sseq, pattern.len() as u64, 0]),
            Self::MoveTail { from, to } => (15, [from, to, 0]),
            Self::DeadLetter { sseq, term: None } => (16, [sseq, 0, 0]),
            Self::DeadLetter {
                sseq,
                term: Some(text),
            } => (17, [sseq, text.len() as u64, 0]),
            Self::Sent { sseq, cseq, worker } => (18, [sseq, cseq, worker]),
            Self::Excused { sseq, count } => (19, [sseq, count, 0]),
            Self::Hold { cseq, worker, key } => (20, [cseq, worker, key.len() as u64]),
            Self::Release { cseq } => (21, [cseq, 0, 0]),
            Self::Filters { text } => (22, [text.len() as u64, 0, 0]),
            Self::Domain { name } => (23, [name.len() as u64, 0, 0]),
            Self::Round { n } => (24, [n, 0, 0]),
            Self::Block { sseq, key } => (25, [sseq, key.len() as u64, 0]),
            Self::Unblock { sseq } => (26, [sseq, 0, 0]),
            Self::Redrive {
                id,
                location_len,
                bytes,
            } => (27, [id, location_len, bytes.len() as u64]),
            Self::Finished { id } => (28, [id, 0, 0]),
            Self::Copied { sseq } => (29, [sseq, 0, 0]),
            Self::Replace { state } => (30, [state.len() as u64, 0, 0]),
        };
        out.push(op);
        for field in &fields[..fields_of(op)] {
            encode_varint(*field, out);
        }
        if let Self::OpenTail { pattern: text, .. }
        | Self::DeadLetter { term: Some(text), .. }
        | Self::Hold { key: text, .. }
        | Self::Filters { text }
        | Self::Domain { name: text }
        | Self::Block { key: text, .. }
        | Self::Replace { state: text }
        | Self::Redrive { bytes: text, .. } = self
        {
            out.extend_from_slice(text);
        }
    }
}

const fn fields_of(op: u8) -> usize {
    match op {
        1 | 18 | 20 | 27 => 3,
        4 | 5 | 9 | 11 | 14 | 15 | 17 | 19 | 25 => 2,
        _ => 1,
    }
}

/// Decodes the changes in `bytes`.
pub(crate) fn iterate(mut bytes: &[u8]) -> impl Iterator<Item = Change<'_>> {
    std::iter::from_fn(move || {
        let (op, rest) = bytes.split_first()?;
        bytes = rest;
        let mut fields = [0; 3];
        for field in &mut fields[..fields_of(*op)] {
            *field = take(&mut bytes)?;
        }
        let [a, b, c] = fields;
        let mut text = |len: u64| bytes.split_off(..usize::try_from(len).ok()?);
        Some(match op {
            1 => Change::Deliver {
                sseq: a,
                cseq: b,
                count: c,
            },
            2 => Change::Next { sseq: a },
            3 => Change::Ack { sseq: a },
            4 => Change::AckAll { sseq: a, cseq: b },
            5 => Change::MaxDeliverReached { sseq: a, count: b },
            6 => Change::Removed { sseq: a },
            7 => Change::Reset { next: a },
            8 => Change::Purged { first: a },
            9 => Change::Handover { server: a, epoch: b },
            10 => Change::ReportAccepted { n: a },
            11 => Change::Delay { sseq: a, until: b },
            13 => Change::Skip { sseq: a },
            14 => Change::OpenTail {
                sseq: a,
                pattern: text(b)?,
            },
            15 => Change::MoveTail { from: a, to: b },
            16 => Change::DeadLetter { sseq: a, term: None },
            17 => Change::DeadLetter {
                sseq: a,
                term: Some(text(b)?),
            },
            18 => Change::Sent {
                sseq: a,
                cseq: b,
                worker: c,
            },
            19 => Change::Excused { sseq: a, count: b },
            20 => Change::Hold {
                cseq: a,
                worker: b,
                key: text(c)?,
            },
            21 => Change::Release { cseq: a },
            22 => Change::Filters { text: text(a)? },
            23 => Change::Domain { name: text(a)? },
            24 => Change::Round { n: a },
            25 => Change::Block {
                sseq: a,
                key: text(b)?,
            },
            26 => Change::Unblock { sseq: a },
            27 => Change::Redrive {
                id: a,
                location_len: b,
                bytes: text(c)?,
            },
            28 => Change::Finished { id: a },
            29 => Change::Copied { sseq: a },
            30 => Change::Replace { state: text(a)? },
            _ => return None,
        })
    })
}

/// Encodes a reset to `next`.
pub(crate) fn reset(next: u64) -> Vec<u8> {
    let mut out = Vec::new();
    Change::Reset { next }.encode(&mut out);
    out
}

/// Reads the sequence of a reset that [`reset`] encoded.
pub(crate) fn decode_reset(bytes: &[u8]) -> Option<u64> {
    match iterate(bytes).next()? {
        Change::Reset { next } => Some(next),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn change() -> impl Strategy<Value = Change<'static>> {
        let n = || any::<u64>();
        prop_oneof![
            (n(), n(), n()).prop_map(|(sseq, cseq, count)| Change::Deliver { sseq, cseq, count }),
            n().prop_map(|sseq| Change::Next { sseq }),
            n().prop_map(|sseq| Change::Ack { sseq }),
            (n(), n()).prop_map(|(sseq, cseq)| Change::AckAll { sseq, cseq }),
            (n(), n()).prop_map(|(sseq, count)| Change::MaxDeliverReached { sseq, count }),
            n().prop_map(|sseq| Change::Removed { sseq }),
            n().prop_map(|next| Change::Reset { next }),
            n().prop_map(|first| Change::Purged { first }),
            (n(), n()).prop_map(|(server, epoch)| Change::Handover { server, epoch }),
            n().prop_map(|n| Change::ReportAccepted { n }),
            (n(), n()).prop_map(|(sseq, until)| Change::Delay { sseq, until }),
            n().prop_map(|sseq| Change::Skip { sseq }),
            n().prop_map(|sseq| Change::OpenTail {
                sseq,
                pattern: b"*.a.>"
            }),
            (n(), n()).prop_map(|(from, to)| Change::MoveTail { from, to }),
            (n(), 0..3usize).prop_map(|(sseq, at)| Change::DeadLetter {
                sseq,
                term: [None, Some(&b""[..]), Some(b"why")][at]
            }),
        ]
    }

    proptest! {
        #[test]
        fn changes_read_back(changes in proptest::collection::vec(change(), 0..20)) {
            let mut bytes = Vec::new();
            for change in &changes {
                change.encode(&mut bytes);
            }
            prop_assert_eq!(iterate(&bytes).collect::<Vec<_>>(), changes);
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..60)) {
            prop_assert!(iterate(&bytes).count() <= bytes.len());
        }
    }
}
