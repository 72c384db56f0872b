//! Sessions after restarts, deletions and a full store, and at the sizes that homes have.

use natterjack_mqtt::QoS;
use natterjack_tests::{Outcome, Server, api, eventually};

use crate::mqtt::{CONFIG, Client, LIMIT, address, text};

impl Client {
    /// Publishes with QoS 1, and waits for PUBACK.
    pub(crate) async fn store(&mut self, topic: &str, payload: &str) -> Outcome {
        self.publish(topic, QoS::AtLeastOnce, 1, payload.as_bytes())
            .await?;
        assert_eq!(self.packet().await?, (0x40, vec![0, 1]));
        Ok(())
    }

    /// The payload of the next message, which must have QoS 1. It is acknowledged.
    pub(crate) async fn take(&mut self) -> Outcome<String> {
        let (first, body) = self.packet().await?;
        assert_eq!(first & 0xf6, 0x32, "{body:?}");
        let (id, payload) = body[2 + usize::from(body[1])..].split_at(2);
        self.send(0x40, id).await?;
        Ok(String::from_utf8(payload.to_vec())?)
    }

    /// Connects with a clean session, and a will with QoS 1 and the retain flag on `gone`.
    pub(crate) async fn with_will(address: &str, id: &str) -> Outcome<Self> {
        let mut client = Self::open(address).await?;
        let body = [
            text("MQTT"),
            vec![4, 0x2e, 0, 0],
            text(id),
            text("gone"),
            text(id),
        ];
        client.send(0x10, &body.concat()).await?;
        assert_eq!(client.packet().await?, (0x20, vec![0, 0]));
        Ok(client)
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn order_holds_across_filters_and_a_crash() -> Outcome {
    let mut server = Server::with_config(CONFIG).await?;
    let at = address(&server).await?;
    let (mut panel, _) = Client::join(&at, "wall panel.1", false).await?;
    let (mut publisher, _) = Client::join(&at, "publisher", true).await?;
    for n in 0..550 {
        panel.subscribe(&format!("room {n}/#"), QoS::AtLeastOnce).await?;
    }
    for n in 0..10 {
        publisher
            .store(&format!("room {}/t", n % 3), &n.to_string())
            .await?;
    }
    panel.packet().await?;
    server.kill().await?;
    server.restart().await?;
    let at = address(&server).await?;
    let (mut publisher, _) = Client::join(&at, "publisher", true).await?;
    publisher.store("room 549", "10").await?;
    let (mut panel, _) = Client::join(&at, "wall panel.1", false).await?;
    for n in 0..=10 {
        assert_eq!(panel.take().await?, n.to_string());
    }
    Ok(())
}

#[tokio::test]
async fn a_restarted_server_publishes_the_wills_of_its_clients() -> Outcome {
    let mut server = Server::with_config(&format!("server_name: home\n{CONFIG}")).await?;
    let _sensor = Client::with_will(&address(&server).await?, "sensor").await?;
    server.kill().await?;
    server.restart().await?;
    let (mut watcher, _) = Client::join(&address(&server).await?, "watcher", true).await?;
    watcher.subscribe("gone", QoS::AtLeastOnce).await?;
    assert_eq!(watcher.take().await?, "sensor");
    Ok(())
}

#[tokio::test]
async fn a_new_session_releases_no_message_of_the_old_one() -> Outcome {
    let server = Server::with_config(CONFIG).await?;
    let at = address(&server).await?;
    let (mut watcher, _) = Client::join(&at, "watcher", true).await?;
    watcher.subscribe("a", QoS::AtLeastOnce).await?;
    for (payload, is_clean) in [("old", false), ("new", true)] {
        let (mut client, _) = Client::join(&at, "client", is_clean).await?;
        client
            .publish("a", QoS::ExactlyOnce, 1, payload.as_bytes())
            .await?;
        assert_eq!(client.packet().await?, (0x50, vec![0, 1]));
        if is_clean {
            client.send(0x62, &[0, 1]).await?;
            assert_eq!(watcher.take().await?, "new");
        }
    }
    Ok(())
}

#[tokio::test]
async fn deleted_consumers_and_streams_are_created_again() -> Outcome {
    let server = Server::with_config(CONFIG).await?;
    let (at, nats) = (address(&server).await?, server.client().await?);
    let (mut client, _) = Client::join(&at, "client", false).await?;
    client.subscribe("a", QoS::AtLeastOnce).await?;
    let names = api(&nats, "CONSUMER.NAMES.$MQTT_msgs", "").await?;
    let name = names["consumers"][0].as_str().ok_or("no consumer")?;
    for deletion in [
        &format!("CONSUMER.DELETE.$MQTT_msgs.{name}"),
        "STREAM.DELETE.$MQTT_msgs",
    ] {
        drop(client);
        assert_eq!(api(&nats, deletion, "").await?["success"], true);
        (client, _) = Client::join(&at, "client", false).await?;
        // Packets are handled once the session is restored.
        client.send(0xc0, b"").await?;
        assert_eq!(client.packet().await?.0, 0xd0);
        Client::join(&at, "publisher", true)
            .await?
            .0
            .store("a", "x")
            .await?;
        assert_eq!(client.take().await?, "x");
    }
    Ok(())
}

#[tokio::test]
async fn a_client_can_empty_a_full_store() -> Outcome {
    let server = Server::with_config(&format!("jetstream {{ max_file_store: 1MB }}\n{CONFIG}")).await?;
    let at = address(&server).await?;
    Client::join(&at, "client", false)
        .await?
        .0
        .subscribe("a", QoS::AtLeastOnce)
        .await?;
    let mut stored = 0;
    for size in [100_000, 5_000, 1] {
        let (mut publisher, _) = Client::join(&at, "publisher", true).await?;
        while publisher.store("a", &"x".repeat(size)).await.is_ok() {
            stored += 1;
        }
    }
    let (mut client, _) = Client::join(&at, "client", false).await?;
    for _ in 0..stored {
        client.take().await?;
    }
    eventually("room for a message", LIMIT, || async {
        let (mut publisher, _) = Client::join(&at, "", true).await?;
        Ok(publisher.store("a", "x").await.ok())
    })
    .await
}

#[tokio::test]
async fn an_earlier_connection_cannot_take_its_consumer_back() -> Outcome {
    let server = Server::with_config(CONFIG).await?;
    let (at, nats) = (address(&server).await?, server.client().await?);
    let (mut first, _) = Client::join(&at, "client", false).await?;
    first.subscribe("a", QoS::AtLeastOnce).await?;
    let info = api(&nats, "CONSUMER.LIST.$MQTT_msgs", "").await?["consumers"][0].take();
    let (mut second, _) = Client::join(&at, "client", false).await?;
    second.subscribe("b", QoS::AtLeastOnce).await?;
    let subject = format!(
        "CONSUMER.CREATE.$MQTT_msgs.{}",
        info["name"].as_str().ok_or("no consumer")?
    );
    let late = serde_json::json!({ "stream_name": "$MQTT_msgs", "config": info["config"] });
    let refusal = api(&nats, &subject, &late.to_string()).await?;
    assert!(refusal["error"].is_object(), "{refusal}");
    Client::join(&at, "publisher", true)
        .await?
        .0
        .store("b", "x")
        .await?;
    assert_eq!(second.take().await?, "x");
    Ok(())
}

#[tokio::test]
async fn a_connected_session_replaces_its_deleted_consumer() -> Outcome {
    let server = Server::with_config(CONFIG).await?;
    let (at, nats) = (address(&server).await?, server.client().await?);
    let (mut client, _) = Client::join(&at, "client", false).await?;
    client.subscribe("a", QoS::AtLeastOnce).await?;
    let names = api(&nats, "CONSUMER.NAMES.$MQTT_msgs", "").await?;
    let name = names["consumers"][0].as_str().ok_or("no consumer")?;
    api(&nats, &format!("CONSUMER.DELETE.$MQTT_msgs.{name}"), "").await?;
    has_consumers(&nats, 1).await?;
    Client::join(&at, "", true).await?.0.store("a", "x").await?;
    assert_eq!(client.take().await?, "x");
    Ok(())
}

async fn has_consumers(nats: &async_nats::Client, count: u64) -> Outcome {
    eventually("the number of consumers", LIMIT, || async {
        Ok((api(nats, "CONSUMER.NAMES.$MQTT_msgs", "").await?["total"] == count).then_some(()))
    })
    .await
}

#[tokio::test]
async fn a_subscription_that_drops_to_qos_0_gets_its_queue() -> Outcome {
    let server = Server::with_config(&CONFIG.replace("ack_wait", "max_ack_pending: 2, ack_wait")).await?;
    let (at, nats) = (address(&server).await?, server.client().await?);
    let (mut client, _) = Client::join(&at, "client", false).await?;
    client.subscribe("a", QoS::AtLeastOnce).await?;
    // No MQTT client could decode this topic.
    let mut raw = Client::open(server.address()).await?;
    client.subscribe("b/+", QoS::AtLeastOnce).await?;
    let header = "NATS/1.0\r\nNatterjack-Mqtt-Qos: 1\r\n\r\n";
    let rest = format!(" {0} {0}\r\n{header}\r\n", header.len());
    raw.write(&[b"CONNECT {\"headers\":true}\r\nHPUB b.\xff", rest.as_bytes()].concat())
        .await?;
    eventually("the stored message", LIMIT, || async {
        Ok((api(&nats, "STREAM.INFO.$MQTT_msgs", "").await?["state"]["last_seq"] == 1).then_some(()))
    })
    .await?;
    client.subscribe("b/+", QoS::AtMostOnce).await?;
    let (mut publisher, _) = Client::join(&at, "", true).await?;
    for n in 0..10 {
        publisher.store("a", &n.to_string()).await?;
    }
    let first = [client.packet().await?.1, client.packet().await?.1];
    client.subscribe("a", QoS::AtMostOnce).await?;
    for (body, payload) in first.iter().zip(b"01") {
        assert_eq!(body[5..], [*payload]);
        client.send(0x40, &body[3..5]).await?;
    }
    for n in 2..10 {
        assert_eq!(client.take().await?, n.to_string());
    }
    has_consumers(&nats, 0).await
}

#[tokio::test]
async fn unacknowledged_retained_messages_survive_a_crash() -> Outcome {
    let mut server = Server::with_config(CONFIG).await?;
    let (mut client, _) = Client::join(&address(&server).await?, "client", false).await?;
    client
        .send(0x33, &[&text("a")[..], b"\0\x01kept"].concat())
        .await?;
    assert_eq!(client.packet().await?.0, 0x40);
    client.subscribe("a", QoS::AtLeastOnce).await?;
    server.kill().await?;
    server.restart().await?;
    let (mut client, _) = Client::join(&address(&server).await?, "client", false).await?;
    assert_eq!(client.take().await?, "kept");
    Ok(())
}
