//! Data types for a consumer's own raft group. The group logs deliveries and acks; the stream's log creates and ends
//! the group, and receives periodic summaries of its state. The protocol is described in `group/groups/mod.rs`.

use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig};
use natterjack_jsapi::extensions::incoming::is_incoming;
use natterjack_jsapi::stream::{Retention, StreamConfig};
use natterjack_store::{LogId, LogIndex};

use crate::codec::{put, put_bytes, take, take_bytes};
use crate::consumer::persistence::checkpoint::{decode_tail, encode_tail};
use crate::consumer::persistence::delta::{self, Change};
use crate::consumer::start::LastPerSubject;
use crate::consumer::{Owner, State};

/// Used in place of a server id when the consumer's own group serves it.
pub(crate) const OWN_GROUP: u64 = u64::MAX;
/// Log position from which all members of a new group start.
pub const INITIAL_LOG_ID: LogId = LogId {
    term: 1,
    index: LogIndex(1),
};
/// First byte of a [`GroupChange`]; no [`Change`] begins with it.
const CODE: u8 = 12;

/// Size of the consumer's own group; `None` if it uses its stream's group. Only limits retention qualifies: otherwise
/// acks remove messages, which the stream's leader decides. A single replica needs no consensus.
pub(crate) fn own_group_size(config: &ConsumerConfig, stream: &StreamConfig) -> Option<usize> {
    let is_for_sourcing = config.direct || config.sourcing || config.ack_policy == AckPolicy::FlowControl;
    let has_fewer_replicas =
        stream.retention == Retention::Limits && (2..stream.num_replicas).contains(&config.num_replicas);
    usize::try_from(config.num_replicas)
        .ok()
        .filter(|_| has_fewer_replicas && !is_for_sourcing && !is_incoming(stream))
}

/// A consumer's own raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsumerGroup {
    /// Random id, unique among the stream's current groups.
    pub token: u32,
    /// Server ids of the members, which never change. The first is the preferred initial leader.
    pub servers: Vec<u64>,
    /// The server that most recently reported that it serves the consumer.
    pub leader: u64,
    /// Position of the last summary in the group's log.
    pub at: LogId,
    /// Set once the group is closing: a server to exclude from the next group, or 0.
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
    pub(crate) fn new(token: u32, servers: Vec<u64>) -> Self {
        Self {
            token,
            leader: servers.first().copied().unwrap_or_default(),
            servers,
            at: INITIAL_LOG_ID,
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

/// The replicated state of a consumer's own group.
#[derive(Debug, Clone, Default)]
pub(crate) struct GroupState {
    pub(crate) state: State,
    /// Highest stream sequence that the group has delivered or skipped.
    delivered: u64,
    /// Index in the stream's log that a server must have applied before it serves. Otherwise it would treat delivered
    /// messages that it does not have yet as deleted.
    pub(crate) min_stream_index: LogIndex,
    /// Whether the group has ended. Later entries are void.
    pub(crate) is_sealed: bool,
}

impl GroupState {
    /// Starts from the consumer's `state` in the stream's log at `min_stream_index`.
    pub(crate) fn from_stream(state: &State, min_stream_index: LogIndex) -> Self {
        let state = State {
            owner: Owner::default(),
            ..state.clone()
        };
        Self {
            state,
            min_stream_index,
            ..Self::default()
        }
    }

    /// Applies deliveries and acks.
    pub(crate) fn apply(&mut self, policy: AckPolicy, changes: &[u8]) {
        for change in delta::iterate(changes) {
            if let Change::Deliver { sseq, .. } | Change::Skip { sseq } = change
                && !self.state.is_redriven(sseq)
            {
                self.delivered = self.delivered.max(sseq);
            }
            self.state.apply(policy, change);
        }
    }

    /// Removes delivered messages from `list`, which is delivered in order.
    pub(super) fn trim_delivered(&self, list: &mut LastPerSubject) {
        let done = list.seqs.partition_point(|seq| *seq <= self.delivered);
        list.seqs.drain(..done);
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put(&mut out, self.delivered);
        put(&mut out, self.min_stream_index.0);
        put(&mut out, u64::from(self.is_sealed));
        self.state.encode(&mut out);
        encode_tail(&self.state, &mut out);
        out
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let bytes = &mut bytes;
        let mut progress = Self {
            delivered: take(bytes)?,
            min_stream_index: LogIndex(take(bytes)?),
            is_sealed: take(bytes)? != 0,
            state: State::decode(bytes)?,
        };
        decode_tail(bytes, &mut progress.state);
        Some(progress)
    }
}

/// A copy of a group's committed state, sent by one of its members to the stream's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) at: LogId,
    /// The sender if it serves the consumer, else 0.
    pub(crate) leader: u64,
    /// An encoded [`GroupState`]. A sealed state ends the group.
    pub(crate) state: Vec<u8>,
}

/// A step in the lifecycle of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum GroupStep {
    /// Creates the group on these servers; it takes over the consumer.
    Create(Vec<u64>),
    Summary(Summary),
    /// Asks the group to seal its log, see [`ConsumerGroup::closing`].
    Close {
        without: u64,
    },
    /// Ends a group that did not seal its log in time. The consumer continues from the last summary.
    End,
}

/// A lifecycle record, stored among the consumer's changes in the stream's log. Except for `Create`, it is void unless
/// the consumer's current group has this `token`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GroupChange {
    pub(crate) token: u32,
    pub(crate) step: GroupStep,
}

impl GroupChange {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![CODE];
        put(&mut out, u64::from(self.token));
        match &self.step {
            GroupStep::Create(servers) => {
                out.push(1);
                servers.iter().for_each(|server| put(&mut out, *server));
            }
            GroupStep::Summary(summary) => {
                out.push(2);
                put_id(&mut out, summary.at);
                put(&mut out, summary.leader);
                put_bytes(&mut out, &summary.state);
            }
            GroupStep::Close { without } => {
                out.push(3);
                put(&mut out, *without);
            }
            GroupStep::End => out.push(4),
        }
        out
    }

    /// Decodes a record; `None` if `bytes` are ordinary consumer changes.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes = &mut bytes.strip_prefix(&[CODE])?;
        let token = take_token(bytes)?;
        let step = match bytes.split_off_first()? {
            1 => GroupStep::Create(std::iter::from_fn(|| take(bytes)).collect()),
            2 => GroupStep::Summary(Summary {
                at: take_id(bytes)?,
                leader: take(bytes)?,
                state: take_bytes(bytes)?.to_vec(),
            }),
            3 => GroupStep::Close {
                without: take(bytes)?,
            },
            4 => GroupStep::End,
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
    fn group_changes_round_trip_and_do_not_parse_as_consumer_changes() {
        let summary = Summary {
            at: INITIAL_LOG_ID,
            leader: 3,
            state: GroupState::default().encode(),
        };
        for step in [
            GroupStep::Create(vec![1, 2]),
            GroupStep::Summary(summary),
            GroupStep::Close { without: 2 },
            GroupStep::End,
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
            own_group_size(&config, &stream)
        };
        let sizes = [0, 1, 2, 4, 5].map(|replicas| size(replicas, Retention::Limits));
        assert_eq!(sizes, [None, None, Some(2), Some(4), None]);
        assert_eq!(size(3, Retention::Interest), None);
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..120)) {
            let record = [&[CODE, 1, 0, 0, 0, 0, 0, 0, 0], bytes.as_slice()].concat();
            let _decoded = (GroupChange::decode(&record), GroupState::decode(&bytes));
            let _decoded = ConsumerGroup::decode(&mut bytes.as_slice());
        }
    }
}
