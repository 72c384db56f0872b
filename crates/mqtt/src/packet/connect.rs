//! CONNECT, checked in the order in which nats-server looks at its fields.

use super::fields::{Fields, check_text};
use crate::error::{PacketError, Quoted};
use crate::{QoS, topic};

const CLEAN: u8 = 0x02;
const WILL: u8 = 0x04;
const WILL_RETAIN: u8 = 0x20;
const PASSWORD: u8 = 0x40;
const USER: u8 = 0x80;

/// A will: the message that the server publishes when the client goes without DISCONNECT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Will<'a> {
    /// Its topic.
    pub topic: &'a str,
    /// The subject of that topic.
    pub subject: Vec<u8>,
    /// Its content.
    pub payload: &'a [u8],
    /// Its QoS.
    pub qos: QoS,
    /// Whether it is to be retained.
    pub retain: bool,
}

/// The first packet of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Connect<'a> {
    /// Name of the session; empty where the client leaves it to the server.
    pub id: &'a str,
    /// Whether the session begins and ends with the connection.
    pub clean: bool,
    /// Seconds between packets of the client, at most; 0 is no limit.
    pub keep_alive_s: u16,
    /// Its will.
    pub will: Option<Will<'a>>,
    /// Its user.
    pub user: Option<&'a str>,
    /// The password.
    pub password: Option<&'a [u8]>,
}

/// A packet that was refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refused<'a> {
    /// Why.
    pub error: PacketError,
    /// For a CONNECT: the client id as far as it was read.
    pub id: Option<&'a [u8]>,
}

impl From<PacketError> for Refused<'_> {
    fn from(error: PacketError) -> Self {
        Self { error, id: None }
    }
}

/// Reads the body of a CONNECT.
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

/// The id is a token of subjects under which the session is kept.
fn check_id(id: &[u8], clean: bool) -> Result<&str, PacketError> {
    if id.is_empty() {
        return if clean { Ok("") } else { Err(PacketError::EmptyId) };
    }
    let name = check_text(id, "client ID")?;
    if name.contains([' ', '\t', '\r', '\n', '\x0c', '.', '*', '>']) {
        return Err(PacketError::IdCharacter(Quoted::new(id)));
    }
    Ok(name)
}

fn will<'a>(flags: u8, fields: &mut Fields<'a>) -> Result<Will<'a>, PacketError> {
    let name = fields.text("Will topic")?;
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
    check_text(bytes, "user name")
}
