//! MQTT 3.1.1 and 5, sans-IO.
//!
//! ```text
//!   socket bytes ──▶ Parser ──▶ Packet (borrowed)          topic  ──▶ topic::to_subject   ──▶ NATS
//!   responses    ──▶ encode ──▶ bytes appended             subject ─▶ topic::from_subject ──▶ MQTT
//! ```
//!
//! [`Parser`] and [`encode`] speak MQTT 3.1.1; [`v5::Decoder`] and [`v5::encode::Encoder`] speak both versions.
//!
//! Nothing here opens a socket, reads a clock or buffers input. [`record`] defines how sessions and their messages are
//! stored.
#![forbid(unsafe_code)]

pub mod encode;
pub mod error;
pub mod fuzz;
pub mod message;
pub mod packet;
pub mod record;
pub mod sparkplug;
pub mod topic;
pub mod v5;

pub use error::PacketError;
pub use packet::{Ack, Connect, Filter, Packet, Parser, Publish, Refused, Step, Will};

/// Quality of service: the delivery guarantee of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum QoS {
    /// At most once.
    #[default]
    AtMostOnce,
    /// At least once.
    AtLeastOnce,
    /// Exactly once.
    ExactlyOnce,
}

impl QoS {
    /// Converts 0, 1 or 2 to a QoS.
    #[must_use]
    pub const fn from_number(n: u8) -> Option<Self> {
        match n {
            0 => Some(Self::AtMostOnce),
            1 => Some(Self::AtLeastOnce),
            2 => Some(Self::ExactlyOnce),
            _ => None,
        }
    }

    /// The QoS as 0, 1 or 2.
    #[must_use]
    pub const fn number(self) -> u8 {
        match self {
            Self::AtMostOnce => 0,
            Self::AtLeastOnce => 1,
            Self::ExactlyOnce => 2,
        }
    }
}

/// Runs the example of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct ReadmeExamples;
