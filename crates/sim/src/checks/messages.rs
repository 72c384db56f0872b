//! A message that a publisher was told is stored is there on every replica, once, under the sequence it was told, behind those that the
//! publisher had stored before. Nothing but a purge, a delete, a limit or its consumers may take it away. Source: the PubAck's promise and
//! `Nats-Msg-Id` (docs.nats.io, "JetStream Model Deep Dive"); Jepsen's NATS 2.12.1 report shows what breaks it.

use std::collections::{BTreeMap, BTreeSet};

use super::Held;

#[derive(Debug, Default)]
struct Stream {
    by_seq: BTreeMap<u64, String>,
    by_id: BTreeMap<String, u64>,
    acknowledged: BTreeSet<u64>,
    /// Acknowledgements, also of sequences that a forfeited stream has used before.
    answers: usize,
    /// The last message of each publisher.
    last: BTreeMap<String, u64>,
    /// Messages before this one may have been purged.
    purged: u64,
    deleted: BTreeSet<u64>,
    /// The stream keeps so many.
    max_msgs: Option<u64>,
}

/// Messages of all streams, by id, as clients see them.
#[derive(Debug, Default)]
pub(crate) struct Messages(BTreeMap<u64, Stream>);

/// The messages of one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Content {
    pub(crate) last_seq: u64,
    /// Sequences and ids.
    pub(crate) messages: Vec<(u64, String)>,
}

impl Messages {
    fn stream(&mut self, stream_id: u64) -> &mut Stream {
        self.0.entry(stream_id).or_default()
    }

    pub(crate) fn limit(&mut self, stream_id: u64, max_msgs: Option<u64>) {
        self.stream(stream_id).max_msgs = max_msgs;
    }

    /// Notes that a client asks for a purge of everything before `up_to`.
    pub(crate) fn purges(&mut self, stream_id: u64, up_to: u64) {
        let stream = self.stream(stream_id);
        stream.purged = stream.purged.max(up_to);
    }

    /// Notes that a client asks for `seq` to be deleted.
    pub(crate) fn deletes(&mut self, stream_id: u64, seq: u64) {
        self.stream(stream_id).deleted.insert(seq);
    }

    /// Notes that a client saw the message `id` as `seq`.
    pub(crate) fn seen(&mut self, stream_id: u64, seq: u64, id: &str) -> Held {
        let stream = self.stream(stream_id);
        let other = stream.by_seq.entry(seq).or_insert_with(|| id.to_owned());
        if other != id {
            return Err(format!("stream {stream_id}: {seq} is message {other}, and {id}"));
        }
        let other = *stream.by_id.entry(id.to_owned()).or_insert(seq);
        if other != seq {
            return Err(format!(
                "stream {stream_id}: message {id} is stored as {other} and {seq}"
            ));
        }
        Ok(())
    }

    /// Notes that a publisher gets the acknowledgement of message `id` as `seq`.
    pub(crate) fn acknowledged(&mut self, stream_id: u64, seq: u64, id: &str) -> Held {
        self.stream(stream_id).answers += 1;
        self.seen(stream_id, seq, id)?;
        let stream = self.stream(stream_id);
        if stream.acknowledged.insert(seq) {
            let publisher = id.split('.').next().unwrap_or_default().to_owned();
            let before = stream.last.insert(publisher, seq).unwrap_or(0);
            if before > seq {
                return Err(format!(
                    "stream {stream_id}: message {id} is {seq}, and the one before it {before}"
                ));
            }
        }
        Ok(())
    }

    /// Messages acknowledged so far, of all streams.
    pub(crate) fn count(&self) -> usize {
        self.0.values().map(|stream| stream.acknowledged.len()).sum()
    }

    pub(crate) fn answers(&self, stream_id: u64) -> usize {
        self.0.get(&stream_id).map_or(0, |stream| stream.answers)
    }

    /// A random message of those acknowledged, chosen by `random`.
    pub(crate) fn any(&self, stream_id: u64, random: u64) -> Option<u64> {
        let all = &self.0.get(&stream_id)?.acknowledged;
        let last = *all.last()?;
        all.range(random % (last + 1)..).next().copied()
    }

    /// Whether anything but consumers may have removed the message.
    pub(crate) fn may_be_removed(&self, stream_id: u64, seq: u64, last_seq: u64) -> bool {
        let Some(stream) = self.0.get(&stream_id) else {
            return false;
        };
        let is_old = stream.max_msgs.is_some_and(|max| seq + max <= last_seq);
        seq < stream.purged || stream.deleted.contains(&seq) || is_old
    }

    /// Acknowledged messages.
    pub(crate) fn all(&self, stream_id: u64) -> impl Iterator<Item = u64> {
        self.0
            .get(&stream_id)
            .into_iter()
            .flat_map(|stream| stream.acknowledged.iter().copied())
    }

    /// Compares a replica with what clients were told, when all faults are over. `is_used` says of a message whether consumers may have
    /// taken it.
    pub(crate) fn compare(
        &mut self,
        stream_id: u64,
        content: &Content,
        is_used: impl Fn(u64) -> bool,
    ) -> Held {
        for (seq, id) in &content.messages {
            self.seen(stream_id, *seq, id)?;
        }
        let there: BTreeSet<u64> = content.messages.iter().map(|(seq, _)| *seq).collect();
        let gone = self.all(stream_id).filter(|seq| !there.contains(seq));
        let lost: Vec<u64> = gone
            .filter(|seq| !self.may_be_removed(stream_id, *seq, content.last_seq) && !is_used(*seq))
            .collect();
        if lost.is_empty() {
            return Ok(());
        }
        let some: Vec<_> = lost.iter().take(10).collect();
        Err(format!(
            "stream {stream_id}: {} acknowledged messages are lost, among them {some:?}",
            lost.len()
        ))
    }
}
