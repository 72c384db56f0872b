//! Consumer ownership: which server serves (delivers for) a consumer of a replicated stream.
//!
//! The owner is the stream's leader by default. It can also be a follower, which reports deliveries and acks to the
//! leader, or the leader of the consumer's own raft group. The [`Owner`] is part of the committed consumer state, so it
//! survives restarts and changes of the stream's leader.
//!
//! A handover works as follows:
//!
//! 1. The stream's leader stops serving the consumer and proposes [`Change::Handover`] with the next epoch.
//! 2. A follower that owned the consumer stops when it applies that entry.
//! 3. The new owner starts from the committed state, with fresh ack waits.
//!
//! The leader accepts reports only from the current owner in the current epoch. A former owner may deliver a little
//! longer, but none of that is logged and it confirms no ack. Such messages are delivered again.

use natterjack_jsapi::GoTime;
use natterjack_store::MsgStore;

use crate::clock::Now;
use crate::codec::{put, take};
use crate::consumer::persistence::delta::{self, Change};
use crate::consumer::{Consumers, Created, OWN_GROUP, State};
use crate::effect::{Effects, Silent};

/// Status for the pull requests of a consumer that moves to another server.
pub(crate) const LEADERSHIP_CHANGE: &str = "409 Leadership Change";

/// The server that serves a consumer, according to the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Owner {
    /// Server id; 0 stands for the stream's leader, and [`OWN_GROUP`] for the leader of the consumer's own group.
    pub(crate) server: u64,
    /// Number of handovers so far.
    pub(crate) epoch: u64,
    /// Number of the last report that the leader accepted.
    pub(crate) last_report: u64,
}

impl Owner {
    /// Whether the consumer was handed over to a server other than `me`, or to its own group.
    pub(crate) const fn is_remote(self, me: u64) -> bool {
        self.server != 0 && self.server != me
    }

    /// Returns a handover to the same server, which only starts a new epoch.
    pub(crate) const fn next_epoch(self) -> Change<'static> {
        Change::Handover {
            server: self.server,
            epoch: self.epoch.saturating_add(1),
        }
    }

    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        put(out, self.server);
        put(out, self.epoch);
        put(out, self.last_report);
    }

    /// Reads what [`Self::encode`] wrote.
    pub(crate) fn decode(bytes: &mut &[u8]) -> Self {
        let mut take = || take(bytes);
        let mut owner = || {
            Some(Self {
                server: take()?,
                epoch: take()?,
                last_report: take()?,
            })
        };
        owner().unwrap_or_default()
    }
}

/// One consumer's part of a report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ConsumerReport {
    pub(crate) consumer: u32,
    /// Epoch in which the sender serves the consumer.
    pub(crate) epoch: u64,
    /// Sequence number of the report.
    pub(crate) number: u64,
    /// Whether this is the sender's first report in this epoch, which has a random number.
    pub(crate) is_first: bool,
    /// Changes of the consumer's state.
    pub(crate) changes: Vec<u8>,
}

impl Consumers {
    /// Sets this server's id. Call before adding consumers.
    pub(crate) const fn set_server(&mut self, me: u64) {
        self.me = me;
    }

    /// The remote server that serves a consumer, or `u64::MAX` for the leader of its own group; `None` if it is served
    /// here.
    #[must_use]
    pub fn served_by(&self, id: u32) -> Option<u64> {
        let consumer = self.get(id).filter(|c| c.is_remote)?;
        Some(consumer.state.owner.server)
    }

    /// When this server started to serve a consumer.
    #[must_use]
    pub fn served_since(&self, id: u32) -> GoTime {
        self.get(id).map_or(GoTime::ZERO, |c| c.served_since)
    }

    /// Consumers that followers serve, each with its server; 0 if a handover to this server is not committed yet. Omits
    /// consumers with their own group.
    pub fn served_remotely(&self) -> impl Iterator<Item = (u32, u64)> {
        let remote = self.slots.values().filter(|c| c.is_remote);
        let remote = remote.map(|c| (c.id, c.state.owner.server));
        remote.filter(|(_, server)| *server != OWN_GROUP)
    }

    /// Hands a consumer over to `server`, 0 for the stream's leader. Stops serving it here at once; the new owner
    /// starts after the commit.
    pub(crate) fn hand_over(&mut self, id: u32, server: u64, now: Now, fx: &mut dyn Effects) {
        let Some(consumer) = self
            .slots
            .get_mut(&id)
            .filter(|c| c.state.owner.server != OWN_GROUP)
        else {
            return;
        };
        consumer.end_all(LEADERSHIP_CHANGE, true, &mut self.outgoing.gate(id, false, fx));
        let epoch = consumer.state.owner.epoch.saturating_add(1);
        consumer.change(Change::Handover { server, epoch });
        consumer.urgent = true;
        consumer.is_remote = true;
        self.moved.push(id);
        self.reschedule(id, now);
    }

    /// Appends a new epoch to the reset of a remotely served consumer, so that its owner reloads the state.
    pub(crate) fn append_next_epoch(&self, id: u32, change: &mut Vec<u8>) {
        if let Some(consumer) = self.get(id).filter(|c| c.is_remote) {
            consumer.state.owner.next_epoch().encode(change);
        }
    }

    /// Applies the report of follower `from`. Returns `false` if it is a duplicate, out of order, or not from the
    /// current owner and epoch.
    pub(crate) fn apply_report(&mut self, from: u64, report: &ConsumerReport, now: Now) -> bool {
        let Some(consumer) = self.get_mut(report.consumer).filter(|c| c.is_remote) else {
            return false;
        };
        let owner = consumer.state.owner;
        let is_next = if report.is_first {
            report.number != owner.last_report
        } else {
            report.number == owner.last_report.wrapping_add(1)
        };
        if !is_next || (owner.server, owner.epoch) != (from, report.epoch) {
            return false;
        }
        for change in delta::iterate(&report.changes) {
            if !matches!(change, Change::Handover { .. } | Change::ReportAccepted { .. }) {
                consumer.change(change);
                consumer.last_list.apply(change);
            }
        }
        consumer.change(Change::ReportAccepted { n: report.number });
        consumer.urgent = true;
        self.reschedule(report.consumer, now);
        true
    }

    /// Applies a committed handover. A consumer that moves to this server starts from its committed state.
    pub(crate) fn apply_handover(
        &mut self,
        owner: Owner,
        created: &Created,
        store: &mut dyn MsgStore,
        now: Now,
    ) {
        let me = self.me;
        let Some(consumer) = self.get_mut(created.id) else {
            return;
        };
        // A later handover is already in flight.
        if consumer.state.owner.epoch > owner.epoch {
            return;
        }
        if !owner.is_remote(me) {
            return self.start_serving(created, store, now);
        }
        if consumer.state.owner.epoch < owner.epoch {
            consumer.state.owner = owner;
        }
    }

    /// Starts serving a consumer from its committed state.
    pub(crate) fn start_serving(&mut self, created: &Created, store: &mut dyn MsgStore, now: Now) {
        let known = self.changed.len();
        self.apply_delete(created.id, "", &mut Silent);
        self.load(created, store, now);
        // The consumer was only reloaded, so do not report it as deleted and created.
        self.changed.truncate(known);
        if let Some(consumer) = self.get_mut(created.id) {
            consumer.is_remote = false;
        }
        self.restore(created.id, store, now);
        self.moved.push(created.id);
    }

    /// Makes the consumer's own group its owner, so that reports from followers are ignored from now on.
    pub(crate) fn assign_to_group(&mut self, id: u32) {
        if let Some(consumer) = self.get_mut(id) {
            consumer.state.owner = consumer.state.owner.handed_to(OWN_GROUP);
        }
    }

    /// Stops serving a consumer for its own group, but keeps it as a remote consumer. Used on the stream's leader.
    pub(crate) fn stop_serving_for_group(&mut self, id: u32, line: &str, fx: &mut dyn Effects) {
        if let Some(consumer) = self.slots.get_mut(&id) {
            consumer.end_all(line, true, &mut self.outgoing.gate(id, false, fx));
            consumer.is_remote = true;
            if let Some(deadline) = consumer.registered_deadline.take() {
                self.deadlines.remove(&(deadline, id));
            }
            self.moved.push(id);
        }
    }

    /// Copies the `state` of a summary to a consumer that its group serves on another server.
    pub(crate) fn apply_group_summary(&mut self, id: u32, state: &State) {
        if let Some(consumer) = self.get_mut(id).filter(|c| c.is_remote) {
            consumer.state = State {
                owner: consumer.state.owner,
                ..state.clone()
            };
        }
    }

    /// Stops serving a consumer and drops its live state. Its pull requests end with the status `line`.
    pub(crate) fn stop_serving(&mut self, id: u32, line: &str, fx: &mut dyn Effects) {
        if line == LEADERSHIP_CHANGE {
            // If the consumer returns, its next barrier would release them.
            self.abandon_deliveries_of(id, fx);
        }
        if let Some(consumer) = self.slots.get_mut(&id) {
            consumer.end_all(line, true, &mut self.outgoing.gate(id, false, fx));
        }
        self.apply_delete(id, line, fx);
    }

    /// Takes the consumers that moved to or from this server since the last call.
    pub fn take_moved(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.moved)
    }
}
