//! The committed state of a replicated stream's consumers. It depends only on log entries, so all replicas agree. The
//! live [`Consumers`](crate::consumer::Consumers) on the serving server run ahead of it.

mod groups;

use std::collections::{BTreeMap, BTreeSet};

use natterjack_jsapi::GoTime;
use natterjack_jsapi::consumer::{ConsumerConfig, ConsumerInfo};

use super::admin::{fit_replicas, set_pause};
use super::checkpoint::{Kept, decode_list, decode_tail, put, take, take_created};
use super::delta::Change;
use super::start::LastList;
use super::{Created, GroupChange, Lead, State, delta};
use crate::command::Command;

#[derive(Debug)]
struct AppliedConsumer {
    name: String,
    config: ConsumerConfig,
    created: GoTime,
    state: State,
    last_list: LastList,
    replay_end: u64,
    activity: Activity,
}

/// When this replica last applied a delivery and an acknowledgement of a consumer. The log has no times for them.
#[derive(Debug, Clone, Copy, Default)]
struct Activity {
    delivered: Option<GoTime>,
    acked: Option<GoTime>,
}

impl AppliedConsumer {
    fn kept(&self, id: u32) -> Kept<'_> {
        Kept {
            id,
            name: &self.name,
            config: &self.config,
            created: self.created,
            state: &self.state,
            last_list: &self.last_list,
            replay_end: self.replay_end,
        }
    }
}

/// The committed state of all consumers of a stream.
#[derive(Debug, Default)]
pub(crate) struct Applied {
    next_id: u32,
    consumers: BTreeMap<u32, AppliedConsumer>,
    /// Consumers whose owner is a specific server rather than the stream's leader.
    named: BTreeSet<u32>,
    /// Number of consumers that the API does not list.
    hidden: usize,
    pub(crate) groups: groups::Groups,
    /// Wall clock time at which the current command is applied.
    pub(crate) now: GoTime,
}

impl Applied {
    pub(crate) fn is_empty(&self) -> bool {
        self.consumers.is_empty()
    }

    /// Number of consumers that the API lists.
    pub(crate) fn shown(&self) -> usize {
        self.consumers.len() - self.hidden
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = u32> {
        self.consumers.keys().copied()
    }

    /// The server that serves a consumer.
    pub(crate) fn lead(&self, id: u32) -> Option<Lead> {
        self.consumers.get(&id).map(|consumer| consumer.state.lead)
    }

    /// Consumers that were handed over to `server`.
    pub(crate) fn led_by(&self, server: u64) -> impl Iterator<Item = (u32, Lead)> {
        let named = self.named.iter().filter_map(|id| Some((*id, self.lead(*id)?)));
        named.filter(move |(_, lead)| lead.server == server)
    }

    /// Completes `info` with the times of deliveries and acknowledgements that another server handled.
    pub(crate) fn add_activity(&self, id: u32, info: &mut ConsumerInfo) {
        let Some(consumer) = self.consumers.get(&id) else {
            return;
        };
        // No deliveries means that the consumer was reset, and the reset may not be committed yet.
        if info.delivered.consumer_seq > 0 {
            info.delivered.last_active = info.delivered.last_active.or(consumer.activity.delivered);
            info.ack_floor.last_active = info.ack_floor.last_active.or(consumer.activity.acked);
        }
    }

    /// Returns the configuration and state that a server needs to start serving a consumer.
    pub(crate) fn created(&self, id: u32) -> Option<Created> {
        let mut bytes = Vec::new();
        self.consumers.get(&id)?.kept(id).encode(&mut bytes);
        take_created(&mut bytes.as_slice())
    }

    /// Applies a committed command. Returns the consumers whose owner changed.
    pub(crate) fn apply(&mut self, command: &Command) -> Vec<u32> {
        let mut moved = Vec::new();
        match command {
            Command::Config(stream) => {
                for consumer in self.consumers.values_mut() {
                    fit_replicas(&mut consumer.config, stream);
                }
            }
            Command::ConsumerCreate(created) => self.create(created),
            Command::ConsumerUpdate { id, config } => {
                if let Some(consumer) = self.consumers.get_mut(id) {
                    self.hidden -= usize::from(consumer.config.direct);
                    consumer.config.clone_from(config);
                    self.hidden += usize::from(consumer.config.direct);
                }
            }
            Command::ConsumerDelete { id } => {
                let gone = self.consumers.remove(id);
                // The leader may have proposed a group for this consumer that is not committed yet.
                self.groups.has_news |= gone.as_ref().is_some_and(|gone| gone.config.num_replicas > 1);
                self.hidden -= usize::from(gone.is_some_and(|gone| gone.config.direct));
                self.named.remove(id);
                self.end_group(*id);
            }
            Command::ConsumerPause { id, until } => {
                if let Some(consumer) = self.consumers.get_mut(id) {
                    set_pause(&mut consumer.config, *until);
                }
            }
            Command::Consumers { changes, .. } => {
                for (id, changes) in changes {
                    if self.change(*id, changes) {
                        moved.push(*id);
                    }
                }
            }
            _ => {}
        }
        moved
    }

    fn create(&mut self, created: &Created) {
        let mut bytes = created.state.as_slice();
        let mut state = State::decode(&mut bytes).unwrap_or_else(|| State::starting_at(1));
        let (last_list, replay_end) = decode_list(&mut bytes).unwrap_or_default();
        decode_tail(&mut bytes, &mut state);
        if state.lead.server != 0 {
            self.named.insert(created.id);
        }
        let consumer = AppliedConsumer {
            name: created.name.clone(),
            config: created.config.clone(),
            created: created.created,
            state,
            last_list,
            replay_end,
            activity: Activity::default(),
        };
        self.next_id = self.next_id.max(created.id + 1);
        self.hidden += usize::from(consumer.config.direct);
        let before = self.consumers.insert(created.id, consumer);
        self.hidden -= usize::from(before.is_some_and(|before| before.config.direct));
    }

    /// Applies encoded changes to a consumer. Returns whether its owner changed.
    fn change(&mut self, id: u32, changes: &[u8]) -> bool {
        if let Some(change) = GroupChange::decode(changes) {
            return self.change_group(id, change);
        }
        let Some(consumer) = self.consumers.get_mut(&id) else {
            return false;
        };
        let before = consumer.state.lead.epoch;
        for change in delta::iterate(changes) {
            consumer.state.apply(consumer.config.ack_policy, change);
            consumer.last_list.follow(change);
            match change {
                Change::Deliver { .. } => consumer.activity.delivered = Some(self.now),
                Change::Ack { .. } | Change::AckAll { .. } => consumer.activity.acked = Some(self.now),
                Change::Reset { .. } => consumer.activity = Activity::default(),
                _ => {}
            }
        }
        let lead = consumer.state.lead;
        if lead.epoch == before {
            return false;
        }
        // Only a leader of an earlier version hands over a consumer that has a group.
        self.groups.has_news |= self.groups.by_consumer.remove(&id).is_some();
        if lead.server == 0 {
            self.named.remove(&id);
        } else {
            self.named.insert(id);
        }
        true
    }

    /// Appends all consumers, as [`Consumers::decode`](super::Consumers::decode) reads them.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put(out, u64::from(self.next_id.max(1)));
        put(out, self.consumers.len() as u64);
        for (id, consumer) in &self.consumers {
            consumer.kept(*id).encode(out);
        }
    }

    /// Reads what [`Self::encode`] wrote, or [`Consumers::encode`](super::Consumers::encode).
    pub(crate) fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let mut applied = Self {
            next_id: u32::try_from(take(bytes)?).ok()?,
            ..Self::default()
        };
        for _ in 0..take(bytes)? {
            applied.create(&take_created(bytes)?);
        }
        Some(applied)
    }
}
