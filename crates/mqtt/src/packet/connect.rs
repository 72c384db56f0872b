//! Parses CONNECT. Fields are validated in the same order as in nats-server.

use super::fields::{Fields, check_string};
use crate::error::{PacketError, Quoted};
use crate::{QoS, topic};

const CLEAN: u8 = 0x02;
const WILL: u8 = 0x04;
const WILL_RETAIN: u8 = 0x20;
const PASSWORD: u8 = 0x40;
const USER: u8 = 0x80;

/// A will: the message that the server publishes when the connection ends without a DISCONNECT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Will<'a> {
    /// Topic to publish to.
    pub topic: &'a str,
    /// The topic as a NATS subject.
    pub subject: Vec<u8>,
    /// Payload of the message.
    pub payload: &'a [u8],
    /// Quality of service.
    pub qos: QoS,
    /// The Will Retain flag.
    pub retain: bool,
}

/// The first packet of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Connect<'a> {
    /// The client id, which identifies the session; empty if the server is to generate one.
    pub id: &'a str,
    /// The Clean Session flag: the session begins and ends with the connection.
    pub clean: bool,
    /// Keep Alive: the longest interval between the client's packets, in seconds; 0 disables it.
    pub keep_alive_s: u16,
    /// The will message.
    pub will: Option<Will<'a>>,
    /// The user name.
    pub user: Option<&'a str>,
    /// The password.
    pub password: Option<&'a [u8]>,
}

/// A parse error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refused<'a> {
    /// What is wrong with the packet.
    pub error: PacketError,
    /// For a CONNECT: the client id, or an empty one if parsing failed before it.
    pub id: Option<&'a [u8]>,
}

impl From<PacketError> for Refused<'_> {
    fn from(error: PacketError) -> Self {
        Self { error, id: None }
    }
}

/// Parses the body of a CONNECT.
pub(super) fn parse(body: &[u8]) -> Result<Connect<'_>, Refused<'_>> {
    let mut id: &[u8] = b"";
    read(&mut Fields(body), &mut id).map_err(|error| Refused { error, id: Some(id) })
}

fn read<'a>(fields: &mut Fields<'a>, id: &mut &'a [u8]) -> Result<Connect<'a>, PacketError> {
    match fields.bytes("protocol name")? {
        b"MQTT" => {}
        b"MQIsdp" => return Err(PacketError::OldProtocol(Quoted::new(b"MQIsdp"))),
        other => return Err(PacketError::Protocol(Quoted::new(other))),
    }
    let version = fields.byte("protocol level")?;
    if version != 4 {
        return Err(PacketError::Version(version));
    }
    let flags = fields.byte("flags")?;
    check_flags(flags)?;
    let keep_alive_s = fields.number("keep alive")?;
    *id = fields.bytes("client ID")?;
    let clean = flags & CLEAN != 0;
    let name = check_id(id, clean)?;
    let will = (flags & WILL != 0).then(|| will(flags, fields)).transpose()?;
    let user = (flags & USER != 0).then(|| user(fields)).transpose()?;
    let password = (flags & PASSWORD != 0)
        .then(|| fields.bytes("password"))
        .transpose()?;
    Ok(Connect {
        id: name,
        clean,
        keep_alive_s,
        will,
        user,
        password,
    })
}

fn check_flags(flags: u8) -> Result<(), PacketError> {
    if flags & 1 != 0 {
        return Err(PacketError::Reserved);
    }
    let qos = flags >> 3 & 3;
    if flags & WILL != 0 {
        if qos == 3 {
            return Err(PacketError::WillQoS(qos));
        }
    } else if qos != 0 {
        return Err(PacketError::NoWillQoS(qos));
    } else if flags & WILL_RETAIN != 0 {
        return Err(PacketError::NoWillRetain);
    }
    if flags & PASSWORD != 0 && flags & USER == 0 {
        return Err(PacketError::PasswordOnly);
    }
    Ok(())
}

/// Validates a client id, which must be usable as a token in the subjects that store the session.
fn check_id(id: &[u8], clean: bool) -> Result<&str, PacketError> {
    if id.is_empty() {
        return if clean { Ok("") } else { Err(PacketError::EmptyId) };
    }
    let name = check_string(id, "client ID")?;
    if name.contains([' ', '\t', '\r', '\n', '\x0c', '.', '*', '>']) {
        return Err(PacketError::IdCharacter(Quoted::new(id)));
    }
    Ok(name)
}

fn will<'a>(flags: u8, fields: &mut Fields<'a>) -> Result<Will<'a>, PacketError> {
    let name = fields.string("Will topic")?;
    if name.is_empty() {
        return Err(PacketError::EmptyWillTopic);
    }
    Ok(Will {
        topic: name,
        subject: topic::to_subject(name)?,
        payload: fields.bytes("Will message")?,
        qos: QoS::from_number(flags >> 3 & 3).unwrap_or_default(),
        retain: flags & WILL_RETAIN != 0,
    })
}

fn user<'a>(fields: &mut Fields<'a>) -> Result<&'a str, PacketError> {
    let bytes = fields.bytes("user name")?;
    if bytes.is_empty() {
        return Err(PacketError::EmptyUser);
    }
    check_string(bytes, "user name")
}
