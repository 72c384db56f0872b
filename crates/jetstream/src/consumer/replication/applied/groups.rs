//! Applies the [`GroupChange`] records in a stream's log, which describe the consumers' own raft groups.

use std::collections::BTreeMap;

use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig};

use super::super::own_group::{ConsumerGroup, GroupChange, GroupState, GroupStep, OWN_GROUP, Summary};
use super::AppliedConsumers;
use crate::codec::{put, take};
use crate::consumer::persistence::checkpoint::{CheckpointEntry, take_created};
use crate::consumer::{Created, Owner, State};

/// The committed raft groups of a stream's consumers.
#[derive(Debug, Default)]
pub(crate) struct AppliedGroups {
    pub(crate) by_consumer: BTreeMap<u32, ConsumerGroup>,
    /// Whether a group was created, began closing, ended or changed its leader since the flag was cleared.
    pub(crate) has_changed: bool,
    /// Whether a consumer may need a group that it does not have.
    pub(crate) may_need_groups: bool,
    /// Consumers with a new summary since the list was cleared.
    pub(crate) summarized: Vec<u32>,
    /// Consumers whose groups ended since the list was cleared, each with a server to exclude from its next group, or
    /// 0.
    pub(crate) ended: Vec<(u32, u64)>,
}

impl AppliedConsumers {
    pub(crate) fn name_and_config(&self, id: u32) -> Option<(&str, &ConsumerConfig)> {
        let consumer = self.consumers.get(&id)?;
        Some((&consumer.name, &consumer.config))
    }

    /// Committed state of a consumer. If it has its own group, this is the state of the last summary.
    pub(crate) fn state(&self, id: u32) -> Option<&State> {
        self.consumers.get(&id).map(|consumer| &consumer.state)
    }

    /// Like [`Self::created`], but with `progress`, the state of the consumer's own group.
    pub(crate) fn created_at(&self, id: u32, progress: &GroupState) -> Option<Created> {
        let consumer = self.consumers.get(&id)?;
        let state = State {
            owner: consumer.state.owner,
            ..progress.state.clone()
        };
        let mut last_list = consumer.last_list.clone();
        progress.trim_delivered(&mut last_list);
        let entry = CheckpointEntry {
            state: &state,
            last_list: &last_list,
            ..consumer.checkpoint_entry(id)
        };
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        take_created(&mut bytes.as_slice())
    }

    /// Applies a record. Returns whether the consumer moved to its own group or back to the stream's leader.
    pub(super) fn apply_group_change(&mut self, id: u32, GroupChange { token, step }: GroupChange) -> bool {
        let group = self.groups.by_consumer.get_mut(&id);
        match (step, group) {
            (GroupStep::Create(servers), None) if self.consumers.contains_key(&id) => {
                let group = ConsumerGroup::new(token, servers);
                self.groups.by_consumer.insert(id, group);
                self.set_owner(id, OWN_GROUP);
                true
            }
            (GroupStep::Summary(summary), Some(group))
                if group.token == token && group.at.index <= summary.at.index =>
            {
                self.apply_summary(id, &summary) && self.end_group(id)
            }
            (GroupStep::Close { without }, Some(group)) if group.token == token => {
                group.closing = Some(without.max(group.closing.unwrap_or(0)));
                self.groups.has_changed = true;
                false
            }
            (GroupStep::End, Some(group)) if group.token == token => self.end_group(id),
            _ => false,
        }
    }

    /// Applies a summary. Returns whether it is the group's final one.
    fn apply_summary(&mut self, id: u32, summary: &Summary) -> bool {
        let known = (self.consumers.get_mut(&id), self.groups.by_consumer.get_mut(&id));
        let ((Some(consumer), Some(group)), Some(progress)) = (known, GroupState::decode(&summary.state))
        else {
            return false;
        };
        progress.trim_delivered(&mut consumer.last_list);
        let (old, new) = (&consumer.state, &progress.state);
        if new.next_cseq > old.next_cseq {
            consumer.activity.delivered = Some(self.now);
        }
        let has_acks = new.floor.consumer > old.floor.consumer || new.pending.len() < old.pending.len();
        if has_acks && consumer.config.ack_policy != AckPolicy::None {
            consumer.activity.acked = Some(self.now);
        }
        consumer.state = State {
            owner: consumer.state.owner,
            ..progress.state
        };
        group.at = summary.at;
        if summary.leader != 0 && summary.leader != group.leader {
            group.leader = summary.leader;
            self.groups.has_changed = true;
        }
        self.groups.summarized.push(id);
        progress.is_sealed
    }

    /// Ends a consumer's group and returns the consumer to the stream's leader. Returns `false` if it has no group.
    pub(super) fn end_group(&mut self, id: u32) -> bool {
        let Some(group) = self.groups.by_consumer.remove(&id) else {
            return false;
        };
        self.groups.ended.push((id, group.closing.unwrap_or(0)));
        self.groups.may_need_groups = true;
        self.set_owner(id, 0);
        true
    }

    fn set_owner(&mut self, id: u32, server: u64) {
        if let Some(consumer) = self.consumers.get_mut(&id) {
            consumer.state.owner = consumer.state.owner.handed_to(server);
        }
        self.delegated.remove(&id);
        self.groups.has_changed = true;
    }

    /// Appends the groups. Without any it appends nothing, so that such checkpoints keep their earlier encoding.
    pub(crate) fn encode_groups(&self, out: &mut Vec<u8>) {
        for (id, group) in &self.groups.by_consumer {
            put(out, u64::from(*id));
            group.encode(out);
        }
    }

    /// Reads what [`Self::encode_groups`] wrote.
    pub(crate) fn decode_groups(&mut self, bytes: &mut &[u8]) -> Option<()> {
        self.groups.has_changed = true;
        while !bytes.is_empty() {
            let id = u32::try_from(take(bytes)?).ok()?;
            self.groups.by_consumer.insert(id, ConsumerGroup::decode(bytes)?);
        }
        Some(())
    }
}

impl Owner {
    /// Returns the next epoch, with `server` as the owner.
    pub(crate) const fn handed_to(self, server: u64) -> Self {
        Self {
            server,
            epoch: self.epoch.saturating_add(1),
            last_report: 0,
        }
    }
}
