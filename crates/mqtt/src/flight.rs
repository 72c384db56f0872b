//! Messages with QoS 1 and 2 on their way to one client. They come from consumers of a stream; each is acknowledged there once
//! the client has it.
//!
//! ```text
//!   QoS 1   publish ──▶ acknowledged                              (PUBLISH, PUBACK)
//!   QoS 2   publish ──▶ received ──▶ released ──▶ completed       (PUBLISH, PUBREC, PUBREL, PUBCOMP)
//! ```
//! Between `received` and `completed` the release is a stored message itself, so that it outlives the connection.

use std::collections::HashMap;

use crate::QoS;

/// Packet identifiers there are, which is how many messages can be on their way to a client.
pub const IDS: u16 = u16::MAX;

/// The place of a message: a consumer, by a number of the caller's, and the sequence in the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Origin {
    /// The consumer.
    pub consumer: u32,
    /// The sequence.
    pub sequence: u64,
}

/// Progress of a message.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Stage {
    /// Sent to the client; `ack` is the subject by which its stream learns that the client has it.
    Sent {
        origin: Origin,
        qos: QoS,
        ack: Box<[u8]>,
    },
    /// The client has it, and the release is being stored.
    Received,
    /// Released; `ack` acknowledges the stored release.
    Released { ack: Box<[u8]> },
}

/// Messages on their way to one client, by packet identifier.
#[derive(Debug, Default)]
pub struct Flights {
    stages: HashMap<u16, Stage>,
    ids: HashMap<Origin, u16>,
}

impl Flights {
    /// A message is about to be sent; `ack` is where it is acknowledged. Gives its packet identifier: the one it had before if
    /// it is sent again. `None` when all are in use; the message comes again later.
    ///
    /// Identifiers follow from the sequence, so that a message has the same one after a new connection or a restart, unless
    /// somebody else has it by then.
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

    /// The client has a message with QoS 1. Gives where to acknowledge it.
    pub fn acknowledged(&mut self, id: u16) -> Option<Box<[u8]>> {
        self.take_sent(id, QoS::AtLeastOnce)
    }

    /// The client has a message with QoS 2: its release is to be stored, and then the message to be acknowledged at what this
    /// gives. `None` when the message is not known, or the client said so before.
    pub fn received(&mut self, id: u16) -> Option<Box<[u8]>> {
        let ack = self.take_sent(id, QoS::ExactlyOnce)?;
        self.stages.insert(id, Stage::Received);
        Some(ack)
    }

    /// Whether the client waits for the release of a message.
    #[must_use]
    pub fn is_received(&self, id: u16) -> bool {
        matches!(
            self.stages.get(&id),
            Some(Stage::Received | Stage::Released { .. })
        )
    }

    /// The stored release of a message has come and goes to the client; `ack` is where it is acknowledged.
    pub fn released(&mut self, id: u16, ack: &[u8]) {
        let before = self.stages.insert(id, Stage::Released { ack: ack.into() });
        if let Some(Stage::Sent { origin, .. }) = before {
            self.ids.remove(&origin);
        }
    }

    /// The client has had the release of a message. Gives where to acknowledge that.
    pub fn completed(&mut self, id: u16) -> Option<Box<[u8]>> {
        match self.stages.remove(&id)? {
            Stage::Released { ack } => Some(ack),
            // Its release is still on its way.
            Stage::Received => None,
            sent @ Stage::Sent { .. } => {
                self.stages.insert(id, sent);
                None
            }
        }
    }

    /// Forgets the messages of a consumer that has ended.
    pub fn forget(&mut self, consumer: u32) {
        let stages = &mut self.stages;
        self.ids.retain(|origin, id| {
            let stays = origin.consumer != consumer;
            if !stays {
                stages.remove(id);
            }
            stays
        });
    }

    /// Subjects that acknowledge messages and releases which the client has not answered, in the order in which the messages
    /// were stored.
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

    /// Messages on their way.
    #[must_use]
    pub fn len(&self) -> usize {
        self.stages.len()
    }

    /// Whether nothing is on its way.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.stages.is_empty()
    }

    fn take_sent(&mut self, id: u16, with: QoS) -> Option<Box<[u8]>> {
        match self.stages.remove(&id)? {
            Stage::Sent { origin, qos, ack } if qos == with => {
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
    fn at_least_once_is_done_with_one_answer() {
        let mut flights = Flights::default();
        let id = flights.publish(at(0, 1), QoS::AtLeastOnce, b"ack.1").unwrap();
        assert_eq!(flights.received(id), None, "not the answer to this QoS");
        assert_eq!(flights.acknowledged(id).as_deref(), Some(&b"ack.1"[..]));
        assert_eq!(flights.acknowledged(id), None);
        assert!(flights.is_empty());
    }

    #[test]
    fn exactly_once_is_released_and_completed() {
        let mut flights = Flights::default();
        let id = flights.publish(at(0, 9), QoS::ExactlyOnce, b"ack.9").unwrap();
        assert_eq!(flights.acknowledged(id), None, "not the answer to this QoS");
        assert_eq!(flights.received(id).as_deref(), Some(&b"ack.9"[..]));
        assert!(flights.received(id).is_none() && flights.is_received(id));
        flights.released(id, b"release.1");
        assert_eq!(flights.completed(id).as_deref(), Some(&b"release.1"[..]));
        assert!(flights.completed(id).is_none() && flights.is_empty());
    }

    #[test]
    fn a_message_keeps_its_identifier() {
        let mut flights = Flights::default();
        let id = flights.publish(at(0, 70_000), QoS::AtLeastOnce, b"a").unwrap();
        assert_eq!(flights.publish(at(0, 70_000), QoS::AtLeastOnce, b"b"), Some(id));
        assert_eq!(flights.unanswered(), [b"b"]);
        let mut after = Flights::default();
        assert_eq!(after.publish(at(3, 70_000), QoS::AtLeastOnce, b"a"), Some(id));
        assert_ne!(after.publish(at(4, 70_000), QoS::AtLeastOnce, b"a"), Some(id));
    }

    #[test]
    fn identifiers_run_out_and_are_reused() {
        let mut flights = Flights::default();
        for sequence in 1..=u64::from(IDS) {
            assert!(
                flights
                    .publish(at(0, sequence), QoS::AtLeastOnce, b"a")
                    .is_some_and(|id| id > 0)
            );
        }
        assert_eq!(flights.publish(at(1, 1), QoS::AtLeastOnce, b"a"), None);
        assert!(flights.acknowledged(500).is_some());
        assert_eq!(flights.publish(at(1, 1), QoS::AtLeastOnce, b"a"), Some(500));
        flights.forget(0);
        assert_eq!(flights.len(), 1);
    }

    proptest! {
        #[test]
        fn no_identifier_is_used_twice(steps in proptest::collection::vec((0u8..6, 1u16..6, 1u64..200_000), 0..200)) {
            let mut flights = Flights::default();
            for (step, id, sequence) in steps {
                match step {
                    0 | 1 => {
                        let qos = if step == 0 { QoS::AtLeastOnce } else { QoS::ExactlyOnce };
                        prop_assert!(flights.publish(at(u32::from(id), sequence), qos, b"a").is_some());
                    }
                    2 => drop(flights.acknowledged(id)),
                    3 => drop(flights.received(id)),
                    4 => flights.released(id, b"r"),
                    _ => drop(flights.completed(id)),
                }
                let is_sent = |stage: &&Stage| matches!(stage, Stage::Sent { .. });
                let sent = flights.stages.values().filter(is_sent).count();
                prop_assert_eq!(sent, flights.ids.len(), "each message sent has one identifier");
                let known = |(origin, id): (&Origin, &u16)| matches!(
                    flights.stages.get(id), Some(Stage::Sent { origin: at, .. }) if at == origin);
                prop_assert!(flights.ids.iter().all(known));
            }
        }
    }
}
