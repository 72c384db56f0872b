//! Retained MQTT messages: Sparkplug certificates, deletions, and the streams of old nats-servers.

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
