//! Errors for invalid packets, worded as nats-server logs them.

use std::fmt::{self, Display, Formatter, Write as _};

/// Displays bytes as a quoted string, like Go's `%q`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quoted(Vec<u8>);

impl Quoted {
    /// Quotes `text`.
    #[must_use]
    pub fn new(text: &[u8]) -> Self {
        Self(text.to_vec())
    }
}

impl Display for Quoted {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_char('"')?;
        for chunk in self.0.utf8_chunks() {
            for c in chunk.valid().chars() {
                match (c, u8::try_from(c)) {
                    ('\'', _) => f.write_char(c)?,
                    ('\x07', _) => f.write_str("\\a")?,
                    ('\x08', _) => f.write_str("\\b")?,
                    ('\x0b', _) => f.write_str("\\v")?,
                    ('\x0c', _) => f.write_str("\\f")?,
                    (_, Ok(byte)) if byte.is_ascii() => write!(f, "{}", std::ascii::escape_default(byte))?,
                    _ => f.write_char(c)?,
                }
            }
            for byte in chunk.invalid() {
                write!(f, "\\x{byte:02x}")?;
            }
        }
        f.write_char('"')
    }
}

/// The field at which a truncated packet ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Missing {
    /// Name of the field.
    pub field: &'static str,
    /// Whether the field is a single byte, which changes the wording of the error.
    pub is_byte: bool,
}

impl Display for Missing {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let end = if self.is_byte { "EOF" } else { "unexpected EOF" };
        write!(f, "error reading {}: {end}", self.field)
    }
}

/// Why a packet was rejected. Each of these errors closes the connection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PacketError {
    /// The Remaining Length field is longer than four bytes.
    #[error("malformed variable int")]
    Length,
    /// The message exceeds the maximum payload.
    #[error("maximum payload exceeded: {size} vs {max}")]
    TooLarge {
        /// Size of the message, in bytes.
        size: usize,
        /// The limit, in bytes.
        max: usize,
    },
    /// The first packet is not a CONNECT.
    #[error("the first packet should be a CONNECT (16), got {0}")]
    NotConnect(u8),
    /// An HTTP request on the MQTT port.
    #[error("MQTT clients over websocket must connect to the Websocket port, not the MQTT port")]
    Http,
    /// A second CONNECT.
    #[error("received a second CONNECT packet")]
    SecondConnect,
    /// An unknown packet type, or one that only servers send.
    #[error("received unknown packet type {0}")]
    UnknownType(u8),
    /// Invalid flags in the fixed header.
    #[error("invalid fixed header flags {flags:x} for packet type {kind:x}")]
    Flags {
        /// The flags.
        flags: u8,
        /// The packet type.
        kind: u8,
    },
    /// Wrong Remaining Length for a packet type of fixed size.
    #[error("invalid remaining length {len} for packet type {kind:x}")]
    RemainingLength {
        /// The length.
        len: usize,
        /// The packet type.
        kind: u8,
    },
    /// The packet is truncated.
    #[error("{0}")]
    Missing(Missing),
    /// A string is not valid UTF-8.
    #[error("invalid utf8 for {field} {text}")]
    Utf8 {
        /// Name of the field.
        field: &'static str,
        /// Content of the field.
        text: Quoted,
    },
    /// A string contains a null character.
    #[error("invalid null character in {field} {text}")]
    Null {
        /// Name of the field.
        field: &'static str,
        /// Content of the field.
        text: Quoted,
    },
    /// The protocol name is that of a version before 3.1.1.
    #[error("older protocol {0} not supported")]
    OldProtocol(Quoted),
    /// Unknown protocol name.
    #[error("expected connect packet with protocol name \"MQTT\", got {0}")]
    Protocol(Quoted),
    /// Unsupported protocol level.
    #[error("unacceptable protocol version of {0}")]
    Version(u8),
    /// The reserved flag of CONNECT is set.
    #[error("connect flags reserved bit not set to 0")]
    Reserved,
    /// A will with QoS 3.
    #[error("if Will flag is set to 1, Will QoS can be 0, 1 or 2, got {0}")]
    WillQoS(u8),
    /// Will QoS is set without a will.
    #[error("if Will flag is set to 0, Will QoS must be 0 too, got {0}")]
    NoWillQoS(u8),
    /// Will Retain is set without a will.
    #[error("if Will flag is set to 0, Will Retain flag must be 0 too")]
    NoWillRetain,
    /// A password without a user name.
    #[error("password flag set but username flag is not")]
    PasswordOnly,
    /// An empty client id for a persistent session.
    #[error("when client ID is empty, clean session flag must be set to 1")]
    EmptyId,
    /// The client id is not a valid subject token.
    #[error("invalid character in client ID {0}")]
    IdCharacter(Quoted),
    /// The will has an empty topic.
    #[error("empty Will topic not allowed")]
    EmptyWillTopic,
    /// The user name is empty.
    #[error("empty user name not allowed")]
    EmptyUser,
    /// A PUBLISH with QoS 3.
    #[error("QoS={0} is invalid in MQTT")]
    QoS(u8),
    /// The topic cannot be converted to a subject.
    #[error("{0}")]
    Topic(#[from] crate::topic::TopicError),
    /// A PUBLISH with an empty topic.
    #[error("topic cannot be empty")]
    EmptyTopic,
    /// A required packet identifier is 0.
    #[error("packet identifier cannot be 0")]
    ZeroId,
    /// A PUBLISH with QoS 1 or 2 has packet identifier 0.
    #[error("with QoS={0}, packet identifier cannot be 0")]
    ZeroPublishId(u8),
    /// A SUBSCRIBE or UNSUBSCRIBE without filters.
    #[error("{0} protocol must contain at least 1 topic filter")]
    NoFilter(&'static str),
    /// An empty filter.
    #[error("topic filter cannot be empty")]
    EmptyFilter,
    /// A subscription requests a QoS above 2.
    #[error("subscribe QoS value must be 0, 1 or 2, got {0}")]
    SubscribeQoS(u8),
    /// An MQTT 5 packet is malformed.
    #[error("malformed packet: {0}")]
    Malformed(&'static str),
    /// An MQTT 5 packet has a value that the protocol forbids.
    #[error("protocol error: {0}")]
    Violation(&'static str),
}

impl PacketError {
    /// The CONNACK return code for this error. Most errors close the connection without a CONNACK.
    #[must_use]
    pub const fn return_code(&self) -> Option<u8> {
        match self {
            Self::Version(_) => Some(crate::encode::BAD_VERSION),
            Self::EmptyId | Self::IdCharacter(_) => Some(crate::encode::BAD_ID),
            Self::Utf8 { field, .. } | Self::Null { field, .. } => match field.as_bytes() {
                b"client ID" => Some(crate::encode::BAD_ID),
                b"user name" => Some(crate::encode::BAD_USER),
                _ => None,
            },
            Self::EmptyUser => Some(crate::encode::BAD_USER),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_quoted_as_in_go() {
        for (text, quoted) in [
            (&b"a\x00b"[..], r#""a\x00b""#),
            (b"\xff\xfe", r#""\xff\xfe""#),
            (b"a\tb", r#""a\tb""#),
            ("é's \"x\"".as_bytes(), r#""é's \"x\"""#),
        ] {
            assert_eq!(Quoted::new(text).to_string(), quoted);
        }
    }
}
