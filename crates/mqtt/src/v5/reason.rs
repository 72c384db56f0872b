//! Reason codes, each with its name in the specification.

use crate::{PacketError, encode};

/// Success.
pub const SUCCESS: u8 = 0;
/// No subscription existed.
pub const NO_SUBSCRIPTION_EXISTED: u8 = 0x11;
/// Unspecified error: the lowest code that means a failure.
pub const UNSPECIFIED: u8 = 0x80;
/// Malformed Packet.
pub const MALFORMED: u8 = 0x81;
/// Protocol Error.
pub const PROTOCOL_ERROR: u8 = 0x82;
/// Unsupported Protocol Version.
pub const BAD_VERSION: u8 = 0x84;
/// Client Identifier not valid.
pub const BAD_CLIENT_ID: u8 = 0x85;
/// Bad User Name or Password.
pub const BAD_USER: u8 = 0x86;
/// Not authorized.
pub const NOT_AUTHORIZED: u8 = 0x87;
/// Server unavailable.
pub const UNAVAILABLE: u8 = 0x88;
/// Server busy.
pub const BUSY: u8 = 0x89;
/// Server shutting down.
pub const SHUTTING_DOWN: u8 = 0x8b;
/// Bad authentication method.
pub const BAD_AUTH_METHOD: u8 = 0x8c;
/// Keep Alive timeout.
pub const KEEP_ALIVE_TIMEOUT: u8 = 0x8d;
/// Session taken over.
pub const TAKEN_OVER: u8 = 0x8e;
/// Topic Filter invalid.
pub const BAD_FILTER: u8 = 0x8f;
/// Topic Name invalid.
pub const BAD_TOPIC: u8 = 0x90;
/// Packet Identifier not found.
pub const ID_NOT_FOUND: u8 = 0x92;
/// Receive Maximum exceeded.
pub const RECEIVE_MAXIMUM_EXCEEDED: u8 = 0x93;
/// Topic Alias invalid.
pub const BAD_TOPIC_ALIAS: u8 = 0x94;
/// Packet too large.
pub const TOO_LARGE: u8 = 0x95;
/// Quota exceeded.
pub const QUOTA_EXCEEDED: u8 = 0x97;
/// Administrative action.
pub const ADMINISTRATIVE_ACTION: u8 = 0x98;
/// QoS not supported.
pub const QOS_NOT_SUPPORTED: u8 = 0x9b;
/// Maximum connect time.
pub const MAXIMUM_CONNECT_TIME: u8 = 0xa0;

/// The code for a packet that does not parse.
#[must_use]
pub const fn of_error(error: &PacketError) -> u8 {
    match (error.return_code(), error) {
        (Some(encode::BAD_VERSION), _) => BAD_VERSION,
        (Some(encode::BAD_ID), _) => BAD_CLIENT_ID,
        (Some(encode::BAD_USER), _) => BAD_USER,
        (_, PacketError::TooLarge { .. }) => TOO_LARGE,
        (_, PacketError::Topic(_) | PacketError::EmptyWillTopic) => BAD_TOPIC,
        (
            _,
            PacketError::Violation(_)
            | PacketError::SecondConnect
            | PacketError::UnknownType(1..)
            | PacketError::EmptyTopic
            | PacketError::EmptyFilter
            | PacketError::NoFilter(_)
            | PacketError::SubscribeQoS(_)
            | PacketError::ZeroId
            | PacketError::ZeroPublishId(_),
        ) => PROTOCOL_ERROR,
        _ => MALFORMED,
    }
}

/// The MQTT 3.1.1 return code that refuses a CONNECT for `reason`. Without one, the connection is only closed.
#[must_use]
pub const fn return_code(reason: u8) -> Option<u8> {
    const SERVER_UNAVAILABLE: u8 = 3;
    match reason {
        BAD_VERSION => Some(encode::BAD_VERSION),
        BAD_CLIENT_ID => Some(encode::BAD_ID),
        UNAVAILABLE | BUSY | QUOTA_EXCEEDED => Some(SERVER_UNAVAILABLE),
        BAD_USER => Some(encode::BAD_USER),
        NOT_AUTHORIZED => Some(encode::NOT_AUTHORIZED),
        QOS_NOT_SUPPORTED => Some(encode::QOS2_WILL_REFUSED),
        _ => None,
    }
}
