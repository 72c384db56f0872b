//! MQTT 3.1.1, sans-IO.
//!
//! ```text
//!   socket bytes ──▶ Parser ──▶ Packet (borrowed)          topic  ──▶ topic::to_subject   ──▶ NATS
//!   answers      ──▶ encode ──▶ bytes appended             subject ─▶ topic::from_subject ──▶ MQTT
//! ```
//!
//! Nothing here opens a socket, reads a clock or keeps input. [`flight`] tracks the messages in flight to a client;
//! [`record`] has the stored form of sessions and their messages.
#![forbid(unsafe_code)]

pub mod encode;
pub mod error;
pub mod flight;
#[cfg(any(fuzzing, test, feature = "fuzz"))]
pub mod fuzz;
pub mod packet;
pub mod record;
pub mod topic;

pub use error::PacketError;
pub use packet::{Connect, Filter, Packet, Parser, Publish, Refused, Step, Will};

/// Quality of service: how surely a message arrives.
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
    /// The level of a number, if there is one.
    #[must_use]
    pub const fn from_number(n: u8) -> Option<Self> {
        match n {
            0 => Some(Self::AtMostOnce),
            1 => Some(Self::AtLeastOnce),
            2 => Some(Self::ExactlyOnce),
            _ => None,
        }
    }

    /// Its number.
    #[must_use]
    pub const fn number(self) -> u8 {
        match self {
            Self::AtMostOnce => 0,
            Self::AtLeastOnce => 1,
            Self::ExactlyOnce => 2,
        }
    }
}
