//! No message is redelivered after the consumer has confirmed its ack, and none is skipped. No delivery has the count of
//! an earlier one, whoever leads. Source: "double ack" and
//! explicit acknowledgement (docs.nats.io, "Consumers").

use std::collections::{BTreeMap, BTreeSet};

use super::CheckResult;

/// A stream and one of its consumers.
type Key = (u64, String);

#[derive(Debug, Default)]
struct Consumer {
    delivered: BTreeSet<u64>,
    /// The sequence and the count of each delivery.
    counted: BTreeSet<(u64, u64)>,
    /// Acknowledgements that clients sent.
    sent: BTreeSet<u64>,
    /// For each confirmed ack, the progress of the server that confirmed it.
    confirmed: BTreeMap<u64, Progress>,
    /// Whether the consumer's own group may have lost acks, as it does when it loses a server.
    may_repeat: bool,
}

/// A server's applied index in a stream's log, and the token and applied index of the consumer's own group.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Progress {
    pub(crate) stream: u64,
    pub(crate) own: Option<(u32, u64)>,
}

impl Progress {
    pub(super) fn includes(self, other: Self) -> bool {
        match self.own.zip(other.own) {
            Some((own, other)) if own.0 == other.0 => own.1 >= other.1,
            _ => self.stream >= other.stream,
        }
    }
}

/// Deliveries of all consumers.
#[derive(Debug, Default)]
pub(crate) struct Deliveries(BTreeMap<Key, Consumer>);

impl Deliveries {
    fn consumer(&mut self, stream: u64, name: &str) -> &mut Consumer {
        self.0.entry((stream, name.to_owned())).or_default()
    }

    pub(crate) fn allow_repeats(&mut self, stream: u64, name: &str) {
        self.consumer(stream, name).may_repeat = true;
    }

    pub(crate) fn may_repeat(&mut self, stream: u64, name: &str) -> bool {
        self.consumer(stream, name).may_repeat
    }

    /// Whether a client has acknowledged `seq`, or its dead letter is stored.
    pub(crate) fn is_settled(&mut self, stream: u64, name: &str, seq: u64) -> bool {
        self.consumer(stream, name).sent.contains(&seq)
    }

    /// Records that a server delivers `seq`. A server that does not know of its successor yet may redeliver.
    pub(crate) fn delivered(&mut self, stream: u64, name: &str, seq: u64, progress: Progress) -> CheckResult {
        let consumer = self.consumer(stream, name);
        consumer.delivered.insert(seq);
        match consumer.confirmed.get(&seq) {
            Some(confirmed) if progress.includes(*confirmed) && !consumer.may_repeat => Err(format!(
                "stream {stream}: consumer {name} delivers {seq} at {progress:?}, and confirmed its acknowledgement at {confirmed:?}"
            )),
            _ => Ok(()),
        }
    }

    /// Records that a server delivers `seq` for the `count`th time.
    pub(crate) fn counted(&mut self, stream: u64, name: &str, seq: u64, count: u64) -> CheckResult {
        let consumer = self.consumer(stream, name);
        if consumer.counted.insert((seq, count)) || consumer.may_repeat {
            return Ok(());
        }
        Err(format!(
            "stream {stream}: consumer {name} makes delivery {count} of {seq} twice"
        ))
    }

    /// Records that a client acknowledges `seq`.
    pub(crate) fn sent(&mut self, stream: u64, name: &str, seq: u64) {
        self.consumer(stream, name).sent.insert(seq);
    }

    /// Records that a server confirms the ack of `seq`.
    pub(crate) fn confirmed(&mut self, stream: u64, name: &str, seq: u64, progress: Progress) {
        self.consumer(stream, name)
            .confirmed
            .entry(seq)
            .or_insert(progress);
    }

    /// The number of confirmed acks.
    pub(crate) fn count(&self) -> usize {
        self.0.values().map(|consumer| consumer.confirmed.len()).sum()
    }

    /// Whether all of `consumers` may have acknowledged the message.
    pub(crate) fn is_consumed(&self, stream: u64, consumers: &[String], seq: u64) -> bool {
        let is_done = |name: &String| {
            let consumer = self.0.get(&(stream, name.clone()));
            consumer.is_some_and(|consumer| consumer.sent.contains(&seq))
        };
        consumers.iter().all(is_done)
    }

    /// Checks a consumer that has nothing left to deliver. `all` are the messages that it had to deliver.
    pub(crate) fn check_drained(
        &mut self,
        stream: u64,
        name: &str,
        all: impl Iterator<Item = u64>,
    ) -> CheckResult {
        let consumer = self.consumer(stream, name);
        let skipped: Vec<u64> = all.filter(|seq| !consumer.delivered.contains(seq)).collect();
        if skipped.is_empty() {
            return Ok(());
        }
        let some: Vec<_> = skipped.iter().take(10).collect();
        Err(format!(
            "stream {stream}: consumer {name} skipped {} messages, among them {some:?}",
            skipped.len()
        ))
    }
}
