//! Trace logging of packets, worded as in nats-server. The texts are formatted only when tracing is on.

use natterjack_mqtt::encode::{self, Delivery};
use natterjack_mqtt::v5::encode::{Control, Outgoing};
use natterjack_mqtt::v5::reason;
use natterjack_mqtt::{Connect, Filter, Packet, Publish, topic};
use natterjack_net::log;

use crate::conn::{Conn, log_text};

/// Traces a received packet, which `text` describes.
pub fn received(conn: &Conn, text: impl FnOnce() -> String) {
    if log::is_trace_enabled() {
        natterjack_net::trace!("{} - <<- [{}]", conn.label(), text());
    }
}

/// Traces a sent packet other than PUBLISH.
pub fn sent(conn: &Conn, packet: &Control) {
    if !log::is_trace_enabled() {
        return;
    }
    let text = match packet {
        Control::Accept(terms) => format!("CONNACK sp={} rc=0", terms.session_present),
        Control::Refuse(code) => format!(
            "CONNACK sp=false rc={}",
            reason::return_code(*code).unwrap_or(*code)
        ),
        Control::Ack {
            kind: encode::PUBACK,
            id,
            ..
        } => format!("PUBACK pi={id}"),
        Control::Ack {
            kind: encode::PUBREC,
            id,
            ..
        } => format!("PUBREC pi={id}"),
        Control::Ack {
            kind: encode::PUBREL,
            id,
            ..
        } => format!("PUBREL pi={id}"),
        Control::Ack { id, .. } => format!("PUBCOMP pi={id}"),
        Control::SubAck { id, .. } => format!("SUBACK pi={id}"),
        Control::UnsubAck { id, .. } => format!("UNSUBACK pi={id}"),
        Control::Pong => "PINGRESP".into(),
        Control::Disconnect(code) => format!("DISCONNECT rc={code}"),
    };
    natterjack_net::trace!("{} - ->> [{text}]", conn.label());
}

/// Traces a received packet other than CONNECT.
#[inline]
pub fn packet(conn: &Conn, packet: &Packet<'_>) {
    if !log::is_trace_enabled() {
        return;
    }
    let text = match packet {
        Packet::Publish(publish) => return received_publish(conn, publish),
        Packet::Connect(_) => return,
        Packet::PubAck(ack) => format!("PUBACK pi={}", ack.id),
        Packet::PubRec(ack) => format!("PUBREC pi={}", ack.id),
        Packet::PubRel(ack) => format!("PUBREL pi={}", ack.id),
        Packet::PubComp(ack) => format!("PUBCOMP pi={}", ack.id),
        Packet::Subscribe { id, filters, .. } => subscribe(*id, filters),
        Packet::Unsubscribe { id, filters } => unsubscribe(*id, filters),
        Packet::Ping => "PINGREQ".into(),
        Packet::Disconnect { .. } => "DISCONNECT".into(),
    };
    received(conn, || text);
}

/// Formats a CONNECT, with the password masked.
pub fn connect(id: &str, connect: &Connect<'_>) -> String {
    let mut text = format!("CONNECT clientID={id}");
    if connect.keep_alive_s > 0 {
        let ns = i64::from(connect.keep_alive_s) * 1_500_000_000;
        text = format!("{text} keepAlive={}", natterjack_jsapi::Nanos(ns));
    }
    if let Some(will) = &connect.will {
        let (topic, qos, retain) = (will.topic, will.qos.number(), will.retain);
        text = format!("{text} will=(topic={topic} QoS={qos} retain={retain})");
    }
    if connect.clean {
        text.push_str(" clean");
    }
    if let Some(user) = connect.user {
        text = format!("{text} username={}", log_text::user_name(user));
    }
    if connect.password.is_some() {
        text.push_str(" password=****");
    }
    text
}

fn received_publish(conn: &Conn, publish: &Publish<'_>) {
    let options = Delivery {
        qos: publish.qos,
        retain: publish.retain,
        dup: publish.dup,
        id: publish.id,
    };
    let size = publish.payload.len();
    received(conn, || message(publish.topic.as_bytes(), options, size));
    if let Some(payload) = log::payload(b"", publish.payload) {
        natterjack_net::trace!("{} - <<- {payload}", conn.label());
    }
}

/// Traces a sent PUBLISH.
#[inline]
pub(super) fn sent_publish(conn: &Conn, outgoing: &Outgoing<'_>, size: usize) {
    if log::is_trace_enabled() {
        let mut name = Vec::new();
        topic::from_subject(outgoing.subject, &mut name);
        natterjack_net::trace!(
            "{} - ->> [{}]",
            conn.label(),
            message(&name, outgoing.delivery, size)
        );
    }
}

fn message(topic: &[u8], options: Delivery, size: usize) -> String {
    let (topic, qos) = (String::from_utf8_lossy(topic), options.qos.number());
    let id = if qos > 0 {
        format!(" pi={}", options.id)
    } else {
        String::new()
    };
    format!(
        "PUBLISH {topic} dup={} QoS={qos} retain={} size={size}{id}",
        options.dup, options.retain
    )
}

fn filter(filter: &str) -> String {
    let subject = topic::filter_to_subject(filter).unwrap_or_default();
    format!("{filter} ({})", String::from_utf8_lossy(&subject))
}

fn subscribe(id: u16, filters: &[Filter<'_>]) -> String {
    let filters = filters
        .iter()
        .map(|f| format!("{} QoS={}", filter(f.topic), f.qos.number()));
    format!("SUBSCRIBE [{}] pi={id}", filters.collect::<Vec<_>>().join(", "))
}

fn unsubscribe(id: u16, filters: &[&str]) -> String {
    let filters: Vec<_> = filters.iter().map(|f| filter(f)).collect();
    format!("UNSUBSCRIBE [{}] pi={id}", filters.join(", "))
}
