//! Pulls from consumers with priority groups, and tracks the pin ID that identifies the pinned client.

use std::sync::Arc;

use natterjack_jsapi::request::Pull;
use parking_lot::Mutex;

use super::PullConsumer;
use crate::message::Message;

/// Header that carries the pinned client's ID.
const PIN_ID: &str = "Nats-Pin-Id";

/// Options for pulling as a member of a priority group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PriorityGroup {
    /// Name of the group, one of the consumer's `priority_groups`.
    pub group: String,
    /// With policy `overflow`: receive messages only when at least this many are pending.
    pub min_pending: i64,
    /// With policy `overflow`: receive messages only when at least this many are unacknowledged.
    pub min_ack_pending: i64,
    /// With policy `prioritized`: 0 is served first, 9 last.
    pub priority: i64,
}

/// A client's group options and current pin ID.
#[derive(Debug)]
pub(super) struct Member {
    group: PriorityGroup,
    pin: Mutex<String>,
}

impl Member {
    pub(super) fn apply_to(&self, pull: &mut Pull) {
        pull.group.clone_from(&self.group.group);
        pull.min_pending = self.group.min_pending;
        pull.min_ack_pending = self.group.min_ack_pending;
        pull.priority = self.group.priority;
        pull.id.clone_from(&self.pin.lock());
    }

    /// Stores the pin ID from a delivered message.
    pub(super) fn update_pin(&self, message: &Message) {
        if let Some(pin) = message.header(PIN_ID) {
            let mut known = self.pin.lock();
            if *known != pin {
                pin.clone_into(&mut known);
            }
        }
    }
}

impl PullConsumer {
    /// Returns a handle to the same consumer that pulls as a member of a priority group.
    #[must_use]
    pub fn with_group(&self, group: PriorityGroup) -> Self {
        let pin = Mutex::default();
        Self {
            group: Some(Arc::new(Member { group, pin })),
            ..self.clone()
        }
    }

    /// Clears the pin ID after another client has been pinned.
    pub(super) fn unpin(&self) {
        if let Some(member) = &self.group {
            member.pin.lock().clear();
        }
    }
}
