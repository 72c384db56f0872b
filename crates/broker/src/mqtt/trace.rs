//! Trace logging of packets, worded as in nats-server. The texts are formatted only when tracing is on.

use natterjack_mqtt::encode::Delivery;
use natterjack_mqtt::{Connect, Filter, Publish, topic};
use natterjack_net::log;

use crate::conn::Conn;

/// Traces a received packet, which `text` describes.
pub fn received(conn: &Conn, text: impl FnOnce() -> String) {
    if log::is_trace_enabled() {
        natterjack_net::trace!("{} - <<- [{}]", conn.label(), text());
    }
}

/// Traces a sent packet, which `text` describes.
pub fn sent(conn: &Conn, text: impl FnOnce() -> String) {
    if log::is_trace_enabled() {
        natterjack_net::trace!("{} - ->> [{}]", conn.label(), text());
    }
}

pub fn connack(conn: &Conn, session_present: bool, code: u8) {
    sent(conn, || format!("CONNACK sp={session_present} rc={code}"));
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
        text = format!("{text} username={user}");
    }
    if connect.password.is_some() {
        text.push_str(" password=****");
    }
    text
}

/// Traces a received PUBLISH.
pub fn received_publish(conn: &Conn, publish: &Publish<'_>) {
    if !log::is_trace_enabled() {
        return;
    }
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
pub fn sent_publish(conn: &Conn, topic: &[u8], options: Delivery, size: usize) {
    sent(conn, || message(topic, options, size));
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

pub fn subscribe(id: u16, filters: &[Filter<'_>]) -> String {
    let filters = filters
        .iter()
        .map(|f| format!("{} QoS={}", filter(f.topic), f.qos.number()));
    format!("SUBSCRIBE [{}] pi={id}", filters.collect::<Vec<_>>().join(", "))
}

pub fn unsubscribe(id: u16, filters: &[&str]) -> String {
    let filters: Vec<_> = filters.iter().map(|f| filter(f)).collect();
    format!("UNSUBSCRIBE [{}] pi={id}", filters.join(", "))
}
