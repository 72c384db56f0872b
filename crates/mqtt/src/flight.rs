//! Tracks the QoS 1 and 2 messages in flight to one client. They come from JetStream consumers, and each is
//! acknowledged to its consumer once the client has received it.
//!
//! ```text
//!   QoS 1   publish ──▶ acknowledged                              (PUBLISH, PUBACK)
//!   QoS 2   publish ──▶ received ──▶ released ──▶ completed       (PUBLISH, PUBREC, PUBREL, PUBCOMP)
//! ```
//! Between `received` and `completed` the PUBREL is itself stored in a stream, so that it survives a reconnect.

use std::collections::HashMap;

use crate::QoS;

#[allow(deprecated, reason = "keeps the released names")]
pub use crate::compat::Flights;

/// Number of packet identifiers, which limits the messages in flight to one client.
pub const IDS: u16 = u16::MAX;

/// Identifies a message by its consumer and stream sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Origin {
    /// The consumer, as numbered by the caller.
    pub consumer: u32,
    /// The stream sequence.
    pub sequence: u64,
}

/// State of an in-flight message.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Stage {
    /// PUBLISH was sent; `ack` is the JetStream ack subject of the message.
    Sent {
        origin: Origin,
        qos: QoS,
        ack: Box<[u8]>,
    },
    /// PUBREC was received, and the PUBREL is being stored.
    Received,
    /// PUBREL was sent; `ack` is the JetStream ack subject of the stored PUBREL.
    Released { ack: Box<[u8]> },
}

/// The messages in flight to one client, by packet identifier.
#[derive(Debug, Default)]
pub struct InFlight {
    stages: HashMap<u16, Stage>,
    ids: HashMap<Origin, u16>,
}

impl InFlight {
    /// Registers a message that is about to be sent, with its JetStream ack subject `ack`. Returns its packet
    /// identifier, which stays the same on redelivery. Returns `None` if all identifiers are in use; the message is
    /// redelivered later.
    ///
    /// Identifiers are derived from the sequence, so a message keeps its identifier across a reconnect or a restart,
    /// unless another message has taken it by then.
    pub fn publish(&mut self, origin: Origin, qos: QoS, ack: &[u8]) -> Option<u16> {
        let stage = Stage::Sent {
            origin,
            qos,
            ack: ack.into(),
        };
        if let Some(id) = self.ids.get(&origin) {
            self.stages.insert(*id, stage);
            return Some(*id);
        }
        if self.stages.len() >= usize::from(IDS) {
            return None;
        }
        let first = u16::try_from(origin.sequence.wrapping_sub(1) % u64::from(IDS)).unwrap_or(0);
        let mut id = first + 1;
        while self.stages.contains_key(&id) {
            id = id.checked_add(1).unwrap_or(1);
        }
        self.stages.insert(id, stage);
        self.ids.insert(origin, id);
        Some(id)
    }

    /// Whether the message at `origin` was sent and is not acknowledged yet.
    #[must_use]
    pub fn contains(&self, origin: Origin) -> bool {
        self.ids.contains_key(&origin)
    }

    /// Number of messages that wait for a PUBACK or PUBREC.
    #[must_use]
    pub fn unacknowledged(&self) -> usize {
        self.ids.len()
    }

    /// Handles a PUBACK. Returns the ack subject of the QoS 1 message.
    pub fn acknowledged(&mut self, id: u16) -> Option<Box<[u8]>> {
        self.take_sent(id, QoS::AtLeastOnce)
    }

    /// Handles a PUBREC. Returns the ack subject of the QoS 2 message, which the caller acknowledges after storing the
    /// PUBREL. Returns `None` if the message is unknown or the PUBREC is a duplicate.
    pub fn received(&mut self, id: u16) -> Option<Box<[u8]>> {
        let ack = self.take_sent(id, QoS::ExactlyOnce)?;
        self.stages.insert(id, Stage::Received);
        Some(ack)
    }

    /// Whether message `id` has had its PUBREC, but not yet its PUBCOMP.
    #[must_use]
    pub fn is_received(&self, id: u16) -> bool {
        matches!(
            self.stages.get(&id),
            Some(Stage::Received | Stage::Released { .. })
        )
    }

    /// Records that the stored PUBREL of message `id` is being sent to the client; `ack` is the PUBREL's ack subject.
    pub fn released(&mut self, id: u16, ack: &[u8]) {
        let before = self.stages.insert(id, Stage::Released { ack: ack.into() });
        if let Some(Stage::Sent { origin, .. }) = before {
            self.ids.remove(&origin);
        }
    }

    /// Handles a PUBCOMP. Returns the ack subject of the stored PUBREL.
    pub fn completed(&mut self, id: u16) -> Option<Box<[u8]>> {
        match self.stages.remove(&id)? {
            Stage::Released { ack } => Some(ack),
            // The stored PUBREL has not been delivered yet.
            Stage::Received => None,
            sent @ Stage::Sent { .. } => {
                self.stages.insert(id, sent);
                None
            }
        }
    }

    /// Drops the messages of a consumer that was removed.
    pub fn forget(&mut self, consumer: u32) {
        let stages = &mut self.stages;
        self.ids.retain(|origin, id| {
            let keep = origin.consumer != consumer;
            if !keep {
                stages.remove(id);
            }
            keep
        });
    }

    /// Ack subjects of the messages and PUBRELs that the client has not acknowledged: PUBRELs first, then messages in
    /// stream order.
    #[must_use]
    pub fn unanswered(&self) -> Vec<&[u8]> {
        let mut waiting: Vec<_> = self
            .stages
            .values()
            .filter_map(|stage| match stage {
                Stage::Sent { origin, ack, .. } => Some((origin.sequence, &**ack)),
                Stage::Released { ack } => Some((0, &**ack)),
                Stage::Received => None,
            })
            .collect();
        waiting.sort_unstable();
        waiting.into_iter().map(|(_, ack)| ack).collect()
    }

    /// Number of messages in flight.
    #[must_use]
    pub fn len(&self) -> usize {
        self.stages.len()
    }

    /// Whether no message is in flight.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.stages.is_empty()
    }

    fn take_sent(&mut self, id: u16, expected_qos: QoS) -> Option<Box<[u8]>> {
        match self.stages.remove(&id)? {
            Stage::Sent { origin, qos, ack } if qos == expected_qos => {
                self.ids.remove(&origin);
                Some(ack)
            }
            other => {
                self.stages.insert(id, other);
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const fn at(consumer: u32, sequence: u64) -> Origin {
        Origin { consumer, sequence }
    }

    #[test]
    fn qos1_completes_with_puback() {
        let mut in_flight = InFlight::default();
        let id = in_flight.publish(at(0, 1), QoS::AtLeastOnce, b"ack.1").unwrap();
        assert_eq!(in_flight.received(id), None, "wrong acknowledgement for this QoS");
        assert_eq!(in_flight.acknowledged(id).as_deref(), Some(&b"ack.1"[..]));
        assert_eq!(in_flight.acknowledged(id), None);
        assert!(in_flight.is_empty());
    }

    #[test]
    fn qos2_is_released_and_completed() {
        let mut in_flight = InFlight::default();
        let id = in_flight.publish(at(0, 9), QoS::ExactlyOnce, b"ack.9").unwrap();
        assert_eq!(
            in_flight.acknowledged(id),
            None,
            "wrong acknowledgement for this QoS"
        );
        assert_eq!(in_flight.received(id).as_deref(), Some(&b"ack.9"[..]));
        assert!(in_flight.received(id).is_none() && in_flight.is_received(id));
        in_flight.released(id, b"release.1");
        assert_eq!(in_flight.completed(id).as_deref(), Some(&b"release.1"[..]));
        assert!(in_flight.completed(id).is_none() && in_flight.is_empty());
    }

    #[test]
    fn a_message_keeps_its_identifier() {
        let mut in_flight = InFlight::default();
        let id = in_flight.publish(at(0, 70_000), QoS::AtLeastOnce, b"a").unwrap();
        assert_eq!(in_flight.publish(at(0, 70_000), QoS::AtLeastOnce, b"b"), Some(id));
        assert_eq!(in_flight.unanswered(), [b"b"]);
        let mut after = InFlight::default();
        assert_eq!(after.publish(at(3, 70_000), QoS::AtLeastOnce, b"a"), Some(id));
        assert_ne!(after.publish(at(4, 70_000), QoS::AtLeastOnce, b"a"), Some(id));
    }

    #[test]
    fn identifiers_run_out_and_are_reused() {
        let mut in_flight = InFlight::default();
        for sequence in 1..=u64::from(IDS) {
            assert!(
                in_flight
                    .publish(at(0, sequence), QoS::AtLeastOnce, b"a")
                    .is_some_and(|id| id > 0)
            );
        }
        assert_eq!(in_flight.publish(at(1, 1), QoS::AtLeastOnce, b"a"), None);
        assert!(in_flight.acknowledged(500).is_some());
        assert_eq!(in_flight.publish(at(1, 1), QoS::AtLeastOnce, b"a"), Some(500));
        in_flight.forget(0);
        assert_eq!(in_flight.len(), 1);
    }

    proptest! {
        #[test]
        fn no_identifier_is_used_twice(steps in proptest::collection::vec((0u8..6, 1u16..6, 1u64..200_000), 0..200)) {
            let mut in_flight = InFlight::default();
            for (step, id, sequence) in steps {
                match step {
                    0 | 1 => {
                        let qos = if step == 0 { QoS::AtLeastOnce } else { QoS::ExactlyOnce };
                        prop_assert!(in_flight.publish(at(u32::from(id), sequence), qos, b"a").is_some());
                    }
                    2 => drop(in_flight.acknowledged(id)),
                    3 => drop(in_flight.received(id)),
                    4 => in_flight.released(id, b"r"),
                    _ => drop(in_flight.completed(id)),
                }
                let is_sent = |stage: &&Stage| matches!(stage, Stage::Sent { .. });
                let sent = in_flight.stages.values().filter(is_sent).count();
                prop_assert_eq!(sent, in_flight.ids.len(), "each message sent has one identifier");
                let known = |(origin, id): (&Origin, &u16)| matches!(
                    in_flight.stages.get(id), Some(Stage::Sent { origin: at, .. }) if at == origin);
                prop_assert!(in_flight.ids.iter().all(known));
            }
        }
    }
}
