//! A consumer's own raft group, as its stream's log describes it. The group logs deliveries and acks; the stream's log
//! founds and ends the group, and gets a summary of its state at intervals.

use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig};
use natterjack_jsapi::stream::{Retention, StreamConfig};
use natterjack_store::{LogId, LogIndex};

use super::checkpoint::{decode_tail, encode_tail, put, put_bytes, take, take_bytes};
use super::delta::{self, Change};
use super::start::LastList;
use super::{Lead, State};

/// Stands for the consumer's own group where a server is named.
pub(crate) const OWN_GROUP: u64 = u64::MAX;
/// Position that all members of a new group start from.
pub const FOUNDED: LogId = LogId {
    term: 1,
    index: LogIndex(1),
};
/// First byte of a [`GroupChange`]; no [`Change`] begins with it.
const CODE: u8 = 12;

/// Size of the group that a consumer gets, if its stream's group does not fit. Acks of other retentions remove messages,
/// which the stream's leader decides, and a single replica has nobody to agree with.
pub(crate) fn own_replicas(config: &ConsumerConfig, stream: &StreamConfig) -> Option<usize> {
    let is_for_copies = config.direct || config.sourcing || config.ack_policy == AckPolicy::FlowControl;
    let is_apart =
        stream.retention == Retention::Limits && (2..stream.num_replicas).contains(&config.num_replicas);
    usize::try_from(config.num_replicas)
        .ok()
        .filter(|_| is_apart && !is_for_copies)
}

/// A consumer's own raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerGroup {
    /// Tells the group from all others of the stream.
    pub token: u32,
    /// Its members, which never change. The first is to lead first.
    pub servers: Vec<u64>,
    /// The server that last said that it serves the consumer.
    pub leader: u64,
    /// Position of the last summary in the group's log.
    pub at: LogId,
    /// Set once the group is to end: a server that the next group must not have, or 0.
    pub closing: Option<u64>,
}

fn put_id(out: &mut Vec<u8>, at: LogId) {
    put(out, at.term);
    put(out, at.index.0);
}

fn take_id(bytes: &mut &[u8]) -> Option<LogId> {
    Some(LogId {
        term: take(bytes)?,
        index: LogIndex(take(bytes)?),
    })
}

fn take_token(bytes: &mut &[u8]) -> Option<u32> {
    u32::try_from(take(bytes)?).ok()
}

impl ConsumerGroup {
    /// A group that has no entries yet.
    pub(crate) fn new(token: u32, servers: Vec<u64>) -> Self {
        Self {
            token,
            leader: servers.first().copied().unwrap_or_default(),
            servers,
            at: FOUNDED,
            closing: None,
        }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put(out, u64::from(self.token));
        put(out, self.servers.len() as u64);
        self.servers.iter().for_each(|server| put(out, *server));
        put(out, self.leader);
        put_id(out, self.at);
        put(out, u64::from(self.closing.is_some()));
        put(out, self.closing.unwrap_or(0));
    }

    pub(super) fn decode(bytes: &mut &[u8]) -> Option<Self> {
        Some(Self {
            token: take_token(bytes)?,
            servers: (0..take(bytes)?).map(|_| take(bytes)).collect::<Option<_>>()?,
            leader: take(bytes)?,
            at: take_id(bytes)?,
            closing: (take(bytes)? != 0).then_some(take(bytes)?),
        })
    }
}

/// State of a consumer as the entries of its own group leave it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Progress {
    pub(crate) state: State,
    /// Highest stream sequence that the group has delivered.
    delivered: u64,
    /// Entry of the stream's log that a server must have applied to serve: it would take later messages for deleted.
    pub(crate) needs: LogIndex,
    /// Whether the group has ended. Later entries are void.
    pub(crate) is_sealed: bool,
}

impl Progress {
    /// Continues from the `state` in the stream's log, as of entry `needs`.
    pub(crate) fn from_stream(state: &State, needs: LogIndex) -> Self {
        let state = State {
            lead: Lead::default(),
            ..state.clone()
        };
        Self {
            state,
            needs,
            ..Self::default()
        }
    }

    /// Applies deliveries and acks.
    pub(crate) fn apply(&mut self, policy: AckPolicy, changes: &[u8]) {
        for change in delta::iterate(changes) {
            if let Change::Deliver { sseq, .. } = change {
                self.delivered = self.delivered.max(sseq);
            }
            self.state.apply(policy, change);
        }
    }

    /// Removes delivered messages from `list`, which is delivered in order.
    pub(super) fn shorten(&self, list: &mut LastList) {
        let done = list.seqs.partition_point(|seq| *seq <= self.delivered);
        list.seqs.drain(..done);
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put(&mut out, self.delivered);
        put(&mut out, self.needs.0);
        put(&mut out, u64::from(self.is_sealed));
        self.state.encode(&mut out);
        encode_tail(&self.state, &mut out);
        out
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let bytes = &mut bytes;
        let mut progress = Self {
            delivered: take(bytes)?,
            needs: LogIndex(take(bytes)?),
            is_sealed: take(bytes)? != 0,
            state: State::decode(bytes)?,
        };
        decode_tail(bytes, &mut progress.state);
        Some(progress)
    }
}

/// Committed state of a group, from one of its members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) at: LogId,
    /// The member if it serves the consumer, else 0.
    pub(crate) leader: u64,
    /// An encoded [`Progress`]. A sealed one ends the group.
    pub(crate) progress: Vec<u8>,
}

/// A step in the life of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// The group takes the consumer over on these servers.
    Found(Vec<u64>),
    Sum(Summary),
    /// The group is to seal its log, see [`ConsumerGroup::closing`].
    Close {
        without: u64,
    },
    /// The stream takes the consumer back as of the last summary, since the group does not answer.
    End,
}

/// A record among the changes of a consumer in its stream's log. It is void unless the consumer has the group `token`, or
/// gets it by this record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GroupChange {
    pub(crate) token: u32,
    pub(crate) step: Step,
}

impl GroupChange {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![CODE];
        put(&mut out, u64::from(self.token));
        match &self.step {
            Step::Found(servers) => {
                out.push(1);
                servers.iter().for_each(|server| put(&mut out, *server));
            }
            Step::Sum(summary) => {
                out.push(2);
                put_id(&mut out, summary.at);
                put(&mut out, summary.leader);
                put_bytes(&mut out, &summary.progress);
            }
            Step::Close { without } => {
                out.push(3);
                put(&mut out, *without);
            }
            Step::End => out.push(4),
        }
        out
    }

    /// Reads a record; `None` for deliveries and acks.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes = &mut bytes.strip_prefix(&[CODE])?;
        let token = take_token(bytes)?;
        let step = match bytes.split_off_first()? {
            1 => Step::Found(std::iter::from_fn(|| take(bytes)).collect()),
            2 => Step::Sum(Summary {
                at: take_id(bytes)?,
                leader: take(bytes)?,
                progress: take_bytes(bytes)?.to_vec(),
            }),
            3 => Step::Close {
                without: take(bytes)?,
            },
            4 => Step::End,
            _ => return None,
        };
        Some(Self { token, step })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn records_read_back_and_are_no_deliveries() {
        let summary = Summary {
            at: FOUNDED,
            leader: 3,
            progress: Progress::default().encode(),
        };
        for step in [
            Step::Found(vec![1, 2]),
            Step::Sum(summary),
            Step::Close { without: 2 },
            Step::End,
        ] {
            let change = GroupChange { token: 7, step };
            assert_eq!(delta::iterate(&change.encode()).count(), 0);
            assert_eq!(GroupChange::decode(&change.encode()), Some(change));
        }
    }

    #[test]
    fn only_several_replicas_below_those_of_a_limits_stream_get_a_group() {
        let size = |num_replicas, retention| {
            let config = ConsumerConfig {
                num_replicas,
                ..ConsumerConfig::default()
            };
            let stream = StreamConfig {
                num_replicas: 5,
                retention,
                ..StreamConfig::default()
            };
            own_replicas(&config, &stream)
        };
        let sizes = [0, 1, 2, 4, 5].map(|replicas| size(replicas, Retention::Limits));
        assert_eq!(sizes, [None, None, Some(2), Some(4), None]);
        assert_eq!(size(3, Retention::Interest), None);
    }

    proptest! {
        #[test]
        fn any_bytes_are_read(bytes in proptest::collection::vec(any::<u8>(), 0..120)) {
            let record = [&[CODE, 1, 0, 0, 0, 0, 0, 0, 0], bytes.as_slice()].concat();
            let _kept = (GroupChange::decode(&record), Progress::decode(&bytes));
            let _kept = ConsumerGroup::decode(&mut bytes.as_slice());
        }
    }
}
