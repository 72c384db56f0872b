//! Which server delivers for a consumer. Usually the stream's leader does; a step-down hands the consumer to another
//! replica, which reports its deliveries and acks to the leader. Each hand-over begins a new epoch, and reports of
//! older epochs are void.

use natterjack_jsapi::GoTime;
use natterjack_store::MsgStore;

use super::checkpoint::{put, take};
use super::delta::{self, Change};
use super::{Consumers, Created, OWN_GROUP, State};
use crate::clock::Now;
use crate::effect::{Effects, Silent};

/// Status for clients of a consumer that goes to another server.
pub(crate) const MOVED: &str = "409 Leadership Change";

/// The server that serves a consumer, as the log has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Lead {
    /// Server number; 0 stands for the stream's leader, and [`OWN_GROUP`] for that of the consumer's group.
    pub(crate) server: u64,
    /// Number of hand-overs so far.
    pub(crate) epoch: u64,
    /// Number of the last report that the leader accepted.
    pub(crate) told: u64,
}

impl Lead {
    /// Whether a server other than `me` serves.
    pub(crate) const fn is_elsewhere(self, me: u64) -> bool {
        self.server != 0 && self.server != me
    }

    /// A hand-over to the same server, which begins a new epoch.
    pub(crate) const fn again(self) -> Change {
        Change::Lead {
            server: self.server,
            epoch: self.epoch + 1,
        }
    }

    /// Appends the server, the epoch and the number of the last report.
    pub(super) fn encode(self, out: &mut Vec<u8>) {
        put(out, self.server);
        put(out, self.epoch);
        put(out, self.told);
    }

    /// Reads what [`Self::encode`] wrote.
    pub(super) fn decode(bytes: &mut &[u8]) -> Self {
        let mut take = || take(bytes);
        let mut lead = || {
            Some(Self {
                server: take()?,
                epoch: take()?,
                told: take()?,
            })
        };
        lead().unwrap_or_default()
    }
}

/// One consumer's part of a report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ConsumerReport {
    pub(crate) consumer: u32,
    /// Epoch in which the sender serves the consumer.
    pub(crate) epoch: u64,
    /// Number of the report.
    pub(crate) n: u64,
    /// Whether this is the sender's first report in its epoch; its number is random then.
    pub(crate) begins: bool,
    /// Changes of the consumer's state.
    pub(crate) changes: Vec<u8>,
}

impl Consumers {
    /// Sets this server's number. To be called before consumers are added.
    pub(crate) const fn set_server(&mut self, me: u64) {
        self.me = me;
    }

    /// The other server that serves a consumer, if this one does not; `u64::MAX` for the leader of its own group.
    #[must_use]
    pub fn served_by(&self, id: u32) -> Option<u64> {
        let consumer = self.get(id).filter(|c| c.away)?;
        Some(consumer.state.lead.server)
    }

    /// Since when this server serves a consumer.
    #[must_use]
    pub fn served_since(&self, id: u32) -> GoTime {
        self.get(id).map_or(GoTime::ZERO, |c| c.since)
    }

    /// Consumers served elsewhere, each with its server; 0 is for one that this server is about to serve.
    pub fn away(&self) -> impl Iterator<Item = (u32, u64)> {
        let away = self.slots.iter().flatten().filter(|c| c.away);
        let away = away.map(|c| (c.id, c.state.lead.server));
        away.filter(|(_, server)| *server != OWN_GROUP)
    }

    /// Hands a consumer to `server`, 0 for the stream's leader, once that is committed. Nobody delivers until then.
    pub(crate) fn hand_over(&mut self, id: u32, server: u64, now: Now, fx: &mut dyn Effects) {
        let Some(consumer) = self.get_mut(id).filter(|c| c.state.lead.server != OWN_GROUP) else {
            return;
        };
        consumer.end_all(MOVED, true, fx);
        let epoch = consumer.state.lead.epoch + 1;
        consumer.change(Change::Lead { server, epoch });
        consumer.urgent = true;
        consumer.away = true;
        self.moved.push(id);
        self.touch(id, now);
    }

    /// Adds a new epoch to the reset of a consumer that another server serves, so that this server starts again.
    pub(crate) fn put_again(&self, id: u32, change: &mut Vec<u8>) {
        if let Some(consumer) = self.get(id).filter(|c| c.away) {
            consumer.state.lead.again().encode(change);
        }
    }

    /// Applies the report of a server that serves a consumer. Returns `false` if the report is old or void.
    pub(crate) fn take_told(&mut self, from: u64, told: &ConsumerReport, now: Now) -> bool {
        let Some(consumer) = self.get_mut(told.consumer).filter(|c| c.away) else {
            return false;
        };
        let lead = consumer.state.lead;
        let is_next = if told.begins {
            told.n != lead.told
        } else {
            told.n == lead.told.wrapping_add(1)
        };
        if !is_next || (lead.server, lead.epoch) != (from, told.epoch) {
            return false;
        }
        for change in delta::iterate(&told.changes) {
            if !matches!(change, Change::Lead { .. } | Change::Told { .. }) {
                consumer.change(change);
                consumer.last_list.follow(change);
            }
        }
        consumer.change(Change::Told { n: told.n });
        consumer.urgent = true;
        self.touch(told.consumer, now);
        true
    }

    /// Follows a committed hand-over: a consumer that comes to this server starts from its committed state.
    pub(crate) fn follow_lead(&mut self, lead: Lead, created: &Created, store: &mut dyn MsgStore, now: Now) {
        let me = self.me;
        let Some(consumer) = self.get_mut(created.id) else {
            return;
        };
        // A later change may be on its way.
        if consumer.state.lead.epoch > lead.epoch {
            return;
        }
        if !lead.is_elsewhere(me) {
            return self.begin(created, store, now);
        }
        if consumer.state.lead.epoch < lead.epoch {
            consumer.state.lead = lead;
        }
    }

    /// Begins to serve a consumer from its committed state.
    pub(crate) fn begin(&mut self, created: &Created, store: &mut dyn MsgStore, now: Now) {
        let known = self.changed.len();
        self.apply_delete(created.id, "", &mut Silent);
        self.apply_create(created, store, now);
        // Nothing is announced: the consumer itself did not change.
        self.changed.truncate(known);
        if let Some(consumer) = self.get_mut(created.id) {
            consumer.away = false;
        }
        self.restore(created.id, store, now);
        self.moved.push(created.id);
    }

    /// Notes that a consumer's changes go to its own group from now on, so that reports of followers are void.
    pub(crate) fn give_to_group(&mut self, id: u32) {
        if let Some(consumer) = self.get_mut(id) {
            consumer.state.lead = consumer.state.lead.passed_to(OWN_GROUP);
        }
    }

    /// Stops serving a consumer, and keeps it as one that its group serves.
    pub(crate) fn leave_to_group(&mut self, id: u32, line: &str, fx: &mut dyn Effects) {
        if let Some(consumer) = self.get_mut(id) {
            consumer.end_all(line, true, fx);
            consumer.away = true;
            if let Some(deadline) = consumer.registered.take() {
                self.deadlines.remove(&(deadline, id));
            }
            self.moved.push(id);
        }
    }

    /// Takes the `state` of a summary for a consumer that its group serves elsewhere.
    pub(crate) fn follow_group(&mut self, id: u32, state: &State) {
        if let Some(consumer) = self.get_mut(id).filter(|c| c.away) {
            consumer.state = State {
                lead: consumer.state.lead,
                ..state.clone()
            };
        }
    }

    /// Stops serving a consumer.
    pub(crate) fn cease(&mut self, id: u32, line: &str, fx: &mut dyn Effects) {
        if let Some(consumer) = self.get_mut(id) {
            consumer.end_all(line, true, fx);
        }
        self.apply_delete(id, line, fx);
    }

    /// Takes the consumers that came to this server or left it since the last call.
    pub fn take_moved(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.moved)
    }
}
