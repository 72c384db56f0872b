//! Commands in a stream's log: all changes except messages, in a versioned binary format. Decoding never panics on
//! malformed input.

use bytes::Bytes;
use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_jsapi::stream::StreamConfig;
use natterjack_jsapi::{GoTime, json};
use natterjack_store::Seq;
use prost::Message as _;

use crate::codec::{put, put_bytes, put_ranges, take, take_bytes, take_ranges, take_text};
use crate::consumer::Created;

/// Version of the format.
pub(crate) const VERSION: u8 = 1;

/// A log entry that is not a batch of messages.
#[derive(Debug, Clone, PartialEq)]
pub enum Command {
    /// Update the stream's configuration.
    Config(Box<StreamConfig>),
    /// Remove messages.
    Purge {
        /// Subject filter; empty matches everything.
        filter: String,
        /// Only before this sequence; 0 is no limit.
        up_to: u64,
        /// Number of newest messages to keep.
        keep: u64,
    },
    /// Remove one message.
    Delete {
        /// Stream sequence.
        seq: u64,
        /// Overwrite its bytes.
        erase: bool,
    },
    /// Remove expired messages.
    Expire {
        /// Ranges of sequences, both ends included.
        ranges: Vec<(u64, u64)>,
    },
    /// Create a consumer.
    ConsumerCreate(Box<Created>),
    /// Update a consumer's configuration.
    ConsumerUpdate {
        /// Consumer id.
        id: u32,
        /// The new configuration.
        config: Box<ConsumerConfig>,
    },
    /// Delete a consumer.
    ConsumerDelete {
        /// Consumer id.
        id: u32,
    },
    /// Pause or resume a consumer.
    ConsumerPause {
        /// Consumer id.
        id: u32,
        /// End of the pause; `None` resumes.
        until: Option<GoTime>,
    },
    /// Skip sequences: the next message gets the one after `last`.
    Skip {
        /// The last skipped sequence.
        last: u64,
        /// Time stamp of what follows, nanoseconds.
        ts_ns: i64,
    },
    /// Consumer state changes (deliveries, acks), and removal of the messages that these release.
    Consumers {
        /// Encoded changes, by consumer id.
        changes: Vec<(u32, Vec<u8>)>,
        /// Ranges of sequences to remove, both ends included.
        remove: Vec<(u64, u64)>,
    },
    /// Change the manifest, which records what the stream has in its tier.
    Tier(Box<natterjack_tier::Entry>),
    /// Take over what a backup has besides its messages and consumers.
    Restored(Box<natterjack_tier::StreamState>),
}

/// Adds `seq` to ascending ranges.
pub(crate) fn push_range(ranges: &mut Vec<(u64, u64)>, seq: u64) {
    match ranges.last_mut() {
        Some((_, last)) if last.saturating_add(1) == seq => *last = seq,
        Some((first, last)) if (*first..=*last).contains(&seq) => {}
        _ => ranges.push((seq, seq)),
    }
}

fn take_id(bytes: &mut &[u8]) -> Option<u32> {
    u32::try_from(take(bytes)?).ok()
}

/// Opcode of a wrapper that makes the following command conditional on the stream's last sequence.
const CONDITIONAL: u8 = 11;
/// Size of that wrapper, bytes.
const CONDITION_BYTES: usize = 2 + 8;
const SKIP: u8 = 10;
/// Opcode of a [note](crate::history::Note), which is no [`Command`].
pub(crate) const NOTE: u8 = 13;

impl Command {
    /// Wraps the encoded command `bytes`: it is void unless the stream's last sequence is `last` when it is applied.
    #[must_use]
    pub(crate) fn with_expected_last_seq(last: Seq, bytes: &Bytes) -> Bytes {
        let mut out = vec![VERSION, CONDITIONAL];
        put(&mut out, last.0);
        out.extend_from_slice(bytes);
        Bytes::from(out)
    }

    /// Returns the last sequence that an encoded command expects, if it is conditional.
    pub(crate) fn expected_last_seq(bytes: &[u8]) -> Option<Seq> {
        let mut rest = bytes.strip_prefix(&[VERSION, CONDITIONAL])?;
        take(&mut rest).map(Seq)
    }

    /// Strips the condition from an encoded command, if it has one.
    pub(crate) fn without_condition(bytes: &[u8]) -> Option<&[u8]> {
        bytes.get(Self::expected_last_seq(bytes).map_or(0, |_| CONDITION_BYTES)..)
    }

    /// Reads the fields of a [`Self::Skip`], if `bytes` begin with one.
    pub(crate) fn take_skip(bytes: &mut &[u8]) -> Option<(u64, i64)> {
        *bytes = bytes.strip_prefix(&[VERSION, SKIP])?;
        Some((take(bytes)?, take(bytes)?.cast_signed()))
    }

    /// Encodes the command.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = vec![VERSION];
        match self {
            Self::Config(config) => {
                out.push(1);
                put_bytes(&mut out, &json::to_vec(&**config));
            }
            Self::Purge { filter, up_to, keep } => {
                out.push(2);
                put_bytes(&mut out, filter.as_bytes());
                put(&mut out, *up_to);
                put(&mut out, *keep);
            }
            Self::Delete { seq, erase } => {
                out.push(3);
                put(&mut out, *seq);
                put(&mut out, u64::from(*erase));
            }
            Self::Expire { ranges } => {
                out.push(4);
                put_ranges(&mut out, ranges);
            }
            Self::ConsumerCreate(created) => {
                out.push(5);
                put(&mut out, u64::from(created.id));
                put_bytes(&mut out, created.name.as_bytes());
                put_bytes(&mut out, &json::to_vec(&created.config));
                put(&mut out, created.created.0.cast_unsigned());
                put_bytes(&mut out, &created.state);
            }
            Self::ConsumerUpdate { id, config } => {
                out.push(6);
                put(&mut out, u64::from(*id));
                put_bytes(&mut out, &json::to_vec(&**config));
            }
            Self::ConsumerDelete { id } => {
                out.push(7);
                put(&mut out, u64::from(*id));
            }
            Self::ConsumerPause { id, until } => {
                out.push(8);
                put(&mut out, u64::from(*id));
                put(&mut out, until.unwrap_or(GoTime::ZERO).0.cast_unsigned());
            }
            Self::Consumers { changes, remove } => {
                out.push(9);
                put_ranges(&mut out, remove);
                put(&mut out, changes.len() as u64);
                for (id, bytes) in changes {
                    put(&mut out, u64::from(*id));
                    put_bytes(&mut out, bytes);
                }
            }
            Self::Skip { last, ts_ns } => {
                out.push(SKIP);
                put(&mut out, *last);
                put(&mut out, ts_ns.cast_unsigned());
            }
            Self::Tier(entry) => {
                out.push(12);
                out.extend(entry.encode_to_vec());
            }
            Self::Restored(state) => {
                out.push(14);
                out.extend(state.encode_to_vec());
            }
        }
        Bytes::from(out)
    }

    /// Decodes a command; `None` if it is malformed or unknown.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        // The caller has already checked the condition.
        let bytes = Self::without_condition(bytes)?;
        if let Some((last, ts_ns)) = Self::take_skip(&mut { bytes }) {
            return Some(Self::Skip { last, ts_ns });
        }
        let (head, mut rest) = bytes.split_first_chunk::<2>()?;
        if head[0] != VERSION {
            return None;
        }
        let bytes = &mut rest;
        Some(match head[1] {
            1 => Self::Config(Box::new(json::from_slice(take_bytes(bytes)?).ok()?)),
            2 => Self::Purge {
                filter: take_text(bytes)?,
                up_to: take(bytes)?,
                keep: take(bytes)?,
            },
            3 => Self::Delete {
                seq: take(bytes)?,
                erase: take(bytes)? != 0,
            },
            4 => Self::Expire {
                ranges: take_ranges(bytes)?,
            },
            5 => Self::ConsumerCreate(Box::new(Created {
                id: take_id(bytes)?,
                name: take_text(bytes)?,
                config: json::from_slice(take_bytes(bytes)?).ok()?,
                created: GoTime(take(bytes)?.cast_signed()),
                state: take_bytes(bytes)?.to_vec(),
            })),
            6 => Self::ConsumerUpdate {
                id: take_id(bytes)?,
                config: Box::new(json::from_slice(take_bytes(bytes)?).ok()?),
            },
            7 => Self::ConsumerDelete { id: take_id(bytes)? },
            8 => Self::ConsumerPause {
                id: take_id(bytes)?,
                until: Some(GoTime(take(bytes)?.cast_signed())).filter(|t| !t.is_zero()),
            },
            9 => {
                let remove = take_ranges(bytes)?;
                let count = take(bytes)?;
                let mut changes = Vec::new();
                for _ in 0..count {
                    changes.push((take_id(bytes)?, take_bytes(bytes)?.to_vec()));
                }
                Self::Consumers { changes, remove }
            }
            // A malformed entry has no change, and is void.
            12 => Self::Tier(Box::new(
                natterjack_tier::Entry::decode(*bytes).unwrap_or_default(),
            )),
            14 => Self::Restored(Box::new(natterjack_tier::StreamState::decode(*bytes).ok()?)),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn commands_read_back() {
        let mut config = ConsumerConfig {
            name: "c".into(),
            ..ConsumerConfig::default()
        };
        config.metadata.insert("a".into(), "<b>".into());
        let created = Created {
            id: 7,
            name: "c".into(),
            config: config.clone(),
            created: GoTime(5),
            state: vec![1, 2],
        };
        for command in [
            Command::Config(Box::new(StreamConfig {
                name: "S".into(),
                ..StreamConfig::default()
            })),
            Command::Purge {
                filter: "a.*".into(),
                up_to: 5,
                keep: 1,
            },
            Command::Delete { seq: 9, erase: true },
            Command::Expire {
                ranges: vec![(1, 5), (7, 7)],
            },
            Command::ConsumerCreate(Box::new(created)),
            Command::ConsumerUpdate {
                id: 1,
                config: Box::new(config),
            },
            Command::ConsumerDelete { id: 3 },
            Command::ConsumerPause {
                id: 3,
                until: Some(GoTime(9)),
            },
            Command::ConsumerPause { id: 3, until: None },
            Command::Skip { last: 7, ts_ns: -1 },
            Command::Consumers {
                changes: vec![(1, vec![1, 2, 3])],
                remove: vec![(4, 4)],
            },
        ] {
            assert_eq!(Command::decode(&command.encode()), Some(command));
        }
    }

    #[test]
    fn a_tier_entry_is_its_protobuf_after_opcode_12() {
        let command = Command::Tier(Box::new(natterjack_tier::Entry {
            token: 7,
            change: None,
        }));
        let bytes = [1, 12, 9, 7, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(command.encode(), bytes[..]);
        assert_eq!(Command::decode(&bytes), Some(command));
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(op in 0u8..15, bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            let mut text = vec![VERSION, op];
            text.extend(bytes);
            let _decoded = Command::decode(&text);
        }
    }
}
