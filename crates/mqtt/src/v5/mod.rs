//! What MQTT 5 adds to the packets of 3.1.1: properties, subscription options and reason codes.

pub mod encode;
pub mod headers;
mod properties;
pub mod reason;
#[cfg(test)]
mod tests;

use crate::QoS;
pub(crate) use properties::Place;
pub use properties::Properties;

/// The protocol version of a connection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Version {
    /// MQTT 3.1.1.
    #[default]
    V3,
    /// MQTT 5.0.
    V5,
}

/// When a subscription receives retained messages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RetainHandling {
    /// At every SUBSCRIBE.
    #[default]
    Always,
    /// Only if the subscription did not exist.
    IfNew,
    /// Not at SUBSCRIBE.
    Never,
}

/// The options of a filter in a SUBSCRIBE, apart from its QoS.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FilterOptions {
    /// No Local: the client does not receive its own messages.
    pub no_local: bool,
    /// Retain As Published: forwarded messages keep their RETAIN flag.
    pub retain_as_published: bool,
    /// Retain Handling.
    pub retain_handling: RetainHandling,
}

/// The options that a subscription keeps.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SubscriptionOptions {
    /// The granted QoS.
    pub qos: QoS,
    /// See [`FilterOptions::no_local`].
    pub no_local: bool,
    /// See [`FilterOptions::retain_as_published`].
    pub retain_as_published: bool,
    /// The Subscription Identifier; 0 for none.
    pub id: u32,
}

impl SubscriptionOptions {
    /// The options in one word: the identifier's 28 bits, then the options byte of a SUBSCRIBE without Retain Handling.
    #[must_use]
    pub fn pack(self) -> u32 {
        let flags =
            u8::from(self.retain_as_published) << 3 | u8::from(self.no_local) << 2 | self.qos.number();
        self.id << 4 | u32::from(flags)
    }

    /// The inverse of [`Self::pack`].
    #[must_use]
    pub fn unpack(packed: u32) -> Self {
        Self {
            qos: QoS::from_number((packed & 3) as u8).unwrap_or_default(),
            no_local: packed & 4 != 0,
            retain_as_published: packed & 8 != 0,
            id: packed >> 4,
        }
    }
}

/// Parses the packets of one connection, in either version.
#[derive(Debug, Default)]
pub struct Decoder {
    /// Set by the first CONNECT, even if that is refused.
    pub(crate) version: Option<Version>,
}

impl Decoder {
    /// The version that the client has asked for; 3.1.1 until its CONNECT has arrived.
    #[must_use]
    pub fn version(&self) -> Version {
        self.version.unwrap_or_default()
    }
}

/// Splits `$share/<group>/<filter>` into group and filter, either of which may be empty.
#[must_use]
pub fn split_shared(filter: &str) -> Option<(&str, &str)> {
    let rest = filter.strip_prefix("$share/")?;
    Some(rest.split_once('/').unwrap_or((rest, "")))
}
