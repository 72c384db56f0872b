//! A cache of incoming QoS 2 messages between PUBLISH and PUBREL. They are stored in a stream; the cache saves reading
//! them back.

use std::collections::HashMap;

use natterjack_mqtt::Publish;

/// Size limit of one client's cache, in bytes.
const BYTES_MAX: usize = 1024 * 1024;
/// Bytes counted for each message in addition to its topic, subject and payload.
const OVERHEAD: usize = 128;

/// A QoS 2 message that waits for its PUBREL.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Qos2Message {
    pub(super) topic: Box<[u8]>,
    pub(super) subject: Box<[u8]>,
    pub(super) payload: Box<[u8]>,
    /// The PUBLISH flags.
    pub(super) flags: u8,
    /// The stream sequence, once the message is stored.
    pub(super) sequence: u64,
}

impl Qos2Message {
    const fn size(&self) -> usize {
        self.topic.len() + self.subject.len() + self.payload.len() + OVERHEAD
    }
}

/// The cached messages, by packet identifier.
#[derive(Debug, Default)]
pub(super) struct Qos2Cache {
    messages: HashMap<u16, Box<Qos2Message>>,
    /// Bytes of the cached messages, and of the copies whose store is still pending.
    bytes: usize,
}

impl Qos2Cache {
    /// Copies a message that is being stored, if the cache has room for it.
    pub(super) fn copy(&mut self, publish: &Publish<'_>) -> Option<Box<Qos2Message>> {
        let size = 2 * publish.subject.len() + publish.payload.len() + OVERHEAD;
        if self.bytes + size > BYTES_MAX {
            return None;
        }
        let received = Qos2Message {
            topic: publish.topic.as_bytes().into(),
            subject: (&*publish.subject).into(),
            payload: publish.payload.into(),
            flags: publish.flags(),
            sequence: 0,
        };
        self.bytes += received.size();
        Some(Box::new(received))
    }

    /// Caches a message that was stored at `sequence`. `None` means that the stream already had a message with this
    /// `id`, so the copy is dropped.
    pub(super) fn insert(&mut self, id: u16, mut received: Box<Qos2Message>, sequence: Option<u64>) {
        match sequence {
            Some(sequence) => {
                received.sequence = sequence;
                self.messages.insert(id, received);
            }
            None => self.bytes -= received.size(),
        }
    }

    /// Removes and returns the message for a PUBREL.
    pub(super) fn remove(&mut self, id: u16) -> Option<Box<Qos2Message>> {
        let received = self.messages.remove(&id)?;
        self.bytes -= received.size();
        Some(received)
    }
}

#[cfg(test)]
mod tests {
    use natterjack_mqtt::QoS;

    use super::*;

    #[test]
    fn cache_space_is_freed() {
        let mut cache = Qos2Cache::default();
        let payload = vec![0; BYTES_MAX / 3];
        let publish = |id| Publish {
            topic: "a/b",
            subject: b"a.b".to_vec(),
            payload: &payload,
            qos: QoS::ExactlyOnce,
            id,
            retain: false,
            dup: false,
        };
        for round in 1..=10 {
            let [first, second] = [1, 2].map(|id| cache.copy(&publish(id)).unwrap());
            assert_eq!(cache.copy(&publish(3)), None);
            cache.insert(1, first, Some(round));
            cache.insert(1, second, None);
            assert_eq!(cache.remove(2), None);
            assert_eq!(cache.remove(1).unwrap().sequence, round);
        }
        assert_eq!((cache.bytes, cache.messages.len()), (0, 0));
    }
}
