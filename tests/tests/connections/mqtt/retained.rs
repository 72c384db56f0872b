//! Retained MQTT messages: races with subscriptions, Sparkplug certificates, deletions, and old nats-servers' streams.

use std::time::Duration;

use natterjack_mqtt::QoS;
use natterjack_tests::{Outcome, Server, api, eventually};
use serde_json::json;

use crate::mqtt::{Client, address, text};
use crate::operator::tokens::unix_s;

const CONFIG: &str = "mqtt { listen: \"127.0.0.1:-1\" }\n";
const LIMIT: Duration = Duration::from_secs(20);

async fn retain(client: &mut Client, topic: &str, payload: &str) -> Outcome {
    client
        .send(0x33, &[&text(topic)[..], &[0, 1], payload.as_bytes()].concat())
        .await?;
    assert_eq!(client.packet().await?.0, 0x40);
    Ok(())
}

/// Connects a publisher and a subscriber with clean sessions.
async fn lamp_and_panel(server: &Server) -> Outcome<(Client, Client)> {
    let at = address(server).await?;
    let (lamp, _) = Client::join(&at, "lamp", true).await?;
    let (panel, _) = Client::join(&at, "panel", true).await?;
    Ok((lamp, panel))
}

/// A message that is retained after SUBACK arrives live, and not again as a retained message.
pub(super) async fn check_publish_after_suback(server: &Server) -> Outcome {
    const TOPICS: usize = 300;
    let (mut lamp, mut panel) = lamp_and_panel(server).await?;
    // Sending these takes long enough for the new message to be stored meanwhile.
    for n in 0..TOPICS {
        retain(&mut lamp, &format!("old/{n}"), "on").await?;
    }
    panel.subscribe("#", QoS::AtMostOnce).await?;
    retain(&mut lamp, "new", "on").await?;
    // The response follows the last retained message.
    panel.send(0xc0, b"").await?;
    let mut kinds = Vec::new();
    while kinds.last() != Some(&0xd0) {
        kinds.push(panel.packet().await?.0);
    }
    let count = |kind| kinds.iter().filter(|other| **other == kind).count();
    assert_eq!((count(0x30), count(0x31)), (1, TOPICS), "live and retained");
    Ok(())
}

/// A subscription finds a retained message that is still being stored.
pub(super) async fn check_subscribe_during_store(server: &Server) -> Outcome {
    let (mut lamp, mut panel) = lamp_and_panel(server).await?;
    lamp.subscribe("lamp/+", QoS::AtMostOnce).await?;
    for n in 0..50 {
        let topic = format!("lamp/{n}");
        let body = [text(&topic), b"on".to_vec()].concat();
        lamp.send(0x31, &body).await?;
        // Once it has been delivered live, a new subscription can only get it as a retained message.
        assert_eq!(lamp.packet().await?, (0x30, body.clone()));
        panel.subscribe(&topic, QoS::AtMostOnce).await?;
        panel.send(0xc0, b"").await?;
        assert_eq!(panel.packet().await?, (0x31, body));
        assert_eq!(panel.packet().await?.0, 0xd0);
    }
    Ok(())
}

#[tokio::test]
async fn a_message_retained_after_suback_arrives_once() -> Outcome {
    check_publish_after_suback(&Server::with_config(CONFIG).await?).await
}

#[tokio::test]
async fn a_subscription_finds_a_retained_message_that_is_still_being_stored() -> Outcome {
    check_subscribe_during_store(&Server::with_config(CONFIG).await?).await
}

#[tokio::test]
async fn sparkplug_births_are_kept_and_deaths_get_the_time() -> Outcome {
    let server = Server::with_config(CONFIG).await?;
    let at = address(&server).await?;
    let (mut node, _) = Client::join(&at, "node", true).await?;
    let (mut host, _) = Client::join(&at, "host", true).await?;
    host.subscribe("$sparkplug/#", QoS::AtMostOnce).await?;
    node.publish("spBv1.0/g/DBIRTH/n/d", QoS::AtLeastOnce, 1, b"born")
        .await?;
    node.packet().await?;
    let certificate = (
        0x31,
        [
            text("$sparkplug/certificates/spBv1.0/g/DBIRTH/n/d"),
            b"born".to_vec(),
        ]
        .concat(),
    );
    assert_eq!(host.packet().await?, certificate, "at once");
    host.subscribe("$sparkplug/#", QoS::AtMostOnce).await?;
    assert_eq!(host.packet().await?, certificate, "for a later subscription");
    for qos in [QoS::AtMostOnce, QoS::AtLeastOnce] {
        host.subscribe("spBv1.0/g/NDEATH/n", qos).await?;
        let before = unix_s();
        node.publish("spBv1.0/g/NDEATH/n", QoS::AtLeastOnce, 1, b"\x08\x01\x18\x02")
            .await?;
        let (_, death) = host.packet().await?;
        let varint = death
            .strip_suffix(b"\x18\x02")
            .and_then(<[u8]>::last_chunk::<6>)
            .ok_or("changed")?;
        let ms = varint
            .iter()
            .rev()
            .fold(0, |ms, byte| ms << 7 | i64::from(byte & 0x7f));
        assert!((before..=unix_s()).contains(&(ms / 1000)), "{ms}");
    }
    Ok(())
}

#[tokio::test]
async fn a_deletion_reaches_a_sourcing_stream() -> Outcome {
    let server = Server::with_config(CONFIG).await?;
    let (mut lamp, _) = Client::join(&address(&server).await?, "lamp", true).await?;
    let nats = server.client().await?;
    let copy = json!({"name": "COPY", "max_msgs_per_subject": 1, "sources": [{"name": "$MQTT_rmsgs"}]});
    api(&nats, "STREAM.CREATE.COPY", &copy.to_string()).await?;
    for (payload, sequence) in [("on", 1), ("", 2)] {
        retain(&mut lamp, "lamp", payload).await?;
        eventually("the copy", LIMIT, || async {
            let info = api(&nats, "STREAM.INFO.COPY", "").await?;
            Ok((info["state"]["last_seq"] == sequence).then_some(()))
        })
        .await?;
    }
    eventually("the removal of the marker", LIMIT, || async {
        let info = api(&nats, "STREAM.INFO.$MQTT_rmsgs", "").await?;
        Ok((info["state"]["messages"] == 0).then_some(()))
    })
    .await
}

#[tokio::test]
async fn qos_2_is_withheld_where_it_is_rejected() -> Outcome {
    let config = CONFIG.replace(" }", ", reject_qos2_publish: true }");
    let server = Server::with_config(&config).await?;
    let (mut client, _) = Client::join(&address(&server).await?, "a", true).await?;
    let old = r#"{"flags":5,"msg":"b24="}"#;
    server
        .client()
        .await?
        .request("$MQTT.rmsgs.t.two", old.into())
        .await?;
    retain(&mut client, "t/one", "on").await?;
    client.subscribe("t/+", QoS::ExactlyOnce).await?;
    let (first, body) = client.packet().await?;
    assert!(first == 0x33 && body.starts_with(&text("t/one")), "{body:?}");
    Ok(())
}

#[tokio::test]
async fn an_old_retained_message_with_del_in_its_topic_is_skipped() -> Outcome {
    let server = Server::with_config(CONFIG).await?;
    let (mut lamp, mut panel) = lamp_and_panel(&server).await?;
    let old = json!({"subject": "t.\x7f", "topic": "t/\x7f", "flags": 1, "msg": "b24="});
    let nats = server.client().await?;
    nats.request("$MQTT.rmsgs.t.\x7f", old.to_string().into()).await?;
    retain(&mut lamp, "t/one", "on").await?;
    panel.subscribe("t/+", QoS::AtMostOnce).await?;
    assert_eq!(
        panel.packet().await?,
        (0x31, [text("t/one"), b"on".to_vec()].concat())
    );
    Ok(())
}

#[tokio::test]
async fn streams_of_old_servers_are_converted() -> Outcome {
    let server = Server::with_config(CONFIG).await?;
    let nats = server.client().await?;
    for (name, subject, record) in [
        (
            "$MQTT_sess_x",
            "$MQTT_sess_x",
            r#"{"id":"old","subs":{"news":0}}"#,
        ),
        ("$MQTT_sess_y", "$MQTT_sess_y", "no session"),
        (
            "$MQTT_rmsgs",
            "$MQTT.rmsgs",
            r#"{"subject":"a.b","flags":1,"msg":"b24="}"#,
        ),
    ] {
        let config = json!({"name": name, "subjects": [subject]});
        api(&nats, &format!("STREAM.CREATE.{name}"), &config.to_string()).await?;
        nats.request(subject, record.into()).await?;
    }
    let (mut old, is_resumed) = Client::join(&address(&server).await?, "old", false).await?;
    assert!(is_resumed);
    old.subscribe("a/+", QoS::AtMostOnce).await?;
    assert_eq!(
        old.packet().await?,
        (0x31, [text("a/b"), b"on".to_vec()].concat())
    );
    nats.publish("news", "1".into()).await?;
    assert_eq!(old.packet().await?.0, 0x30);
    let names = api(&nats, "STREAM.NAMES", "").await?.to_string();
    assert!(
        names.contains("$MQTT_sess_y") && !names.contains("$MQTT_sess_x"),
        "{names}"
    );
    Ok(())
}
