//! Plays the origin of an external source or mirror, with odd answers and deliveries. A tenant can do so by subscribing
//! to the source's API prefix.

use std::io;

use natterjack_tests::Noise;
use serde_json::json;

use crate::client::{Client, Received};
use crate::generate::messages::block;
use crate::generate::values::Values;
use crate::step::{encode, to_bytes};

/// The API prefix, which a seed follows.
pub(crate) const PREFIX: &str = "out.origin.";

/// Answers `request` if it creates a consumer below [`PREFIX`], and delivers a few messages.
pub(crate) fn answer(client: &mut Client, request: &Received) -> io::Result<()> {
    let seed = request
        .subject
        .strip_prefix(PREFIX)
        .and_then(|rest| rest.split('.').next()?.parse().ok());
    let config = request.json()["config"].clone();
    let (Some(seed), Some(deliver)) = (seed, config["deliver_subject"].as_str()) else {
        return Ok(());
    };
    let mut values = Values {
        noise: Noise::new(seed),
        stream: 0,
        consumer: 0,
        servers: 1,
    };
    let mut info = json!({"stream_name": "X", "name": config["name"], "config": config, "delivered": {"consumer_seq": 0}});
    info["config"]["ack_policy"] = json!(values.pick(&["none", "flow_control"]));
    match values.below(4) {
        0 => info["delivered"]["stream_seq"] = json!(values.unsigned()),
        1 => info["name"] = json!(values.odd_text("c")),
        _ => {}
    }
    let identity = format!(
        "NATS/1.0\r\nNats-Stream-Identity: {}\r\n\r\n",
        values.text(&["identity"], seed % 4 == 0)
    );
    client.publish(&request.reply, "", &identity, &to_bytes(&encode(&info)))?;
    let mut seq: u64 = 0;
    for delivery in 1..=6 {
        seq = if values.chance(20) {
            values.unsigned()
        } else {
            seq.saturating_add(1)
        };
        // Deliveries, stream sequence, consumer sequence, time and pending messages.
        let mut numbers = [1, seq, delivery, 1_700_000_000_000_000_000, 0];
        if values.chance(30) {
            numbers[values.below(5)] = values.unsigned() >> values.below(2);
        }
        let reply = format!(
            "$JS.ACK.X.c.{}",
            numbers.map(|number| number.to_string()).join(".")
        );
        let headers = match values.below(10) {
            0 => values.odd_block(),
            1..=5 => block(&values.headers()),
            _ => String::new(),
        };
        client.publish(deliver, &reply, &headers, br#"{"val":"1"}"#)?;
    }
    let (last, stalled) = (values.odd_number(), values.odd_text("out.flow"));
    let heartbeat = format!(
        "NATS/1.0 100 Idle Heartbeat\r\nNats-Last-Consumer: 6\r\nNats-Last-Stream: {last}\r\nNats-Consumer-Stalled: {stalled}\r\n\r\n"
    );
    client.publish(deliver, "", &heartbeat, b"")
}
