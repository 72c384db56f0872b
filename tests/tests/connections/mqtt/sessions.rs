//! MQTT sessions: logins, limits, releases, and where their records are kept.

use std::time::Duration;

use futures_util::StreamExt as _;
use natterjack_mqtt::QoS;
use natterjack_tests::{Outcome, Server, api, eventually, free_ports, settled, within};
use nkeys::KeyPair;
use serde_json::json;

use crate::mqtt::{Client, address, text};
use crate::operator::tokens::{Operator, user};

const LIMIT: Duration = Duration::from_secs(20);

fn config(more: &str) -> String {
    format!("mqtt {{ listen: \"127.0.0.1:-1\"\n{more} }}\n")
}

#[tokio::test]
async fn a_plain_password_leaves_the_default_sentinel_in_force() -> Outcome {
    let (operator, account) = (Operator::default(), KeyPair::new_account());
    let limits = json!({"disk_storage": -1, "streams": -1, "consumer": -1});
    let claims = operator.account(&account, json!({"limits": limits}))?;
    let sentinel = user(
        &account,
        &KeyPair::new_user(),
        json!({"bearer_token": true}),
        json!({}),
    )?;
    let trust = operator.config(&[(&account, &claims)])?;
    let server =
        Server::with_config(&format!("{}{trust}default_sentinel: \"{sentinel}\"", config(""))).await?;
    Client::join_as(&address(&server).await?, "sensor", true, "plain")
        .await
        .map(drop)
}

#[tokio::test]
async fn each_release_is_answered_and_delivers_once() -> Outcome {
    let server = Server::with_config(&config("")).await?;
    let (at, nats) = (address(&server).await?, server.client().await?);
    let mut heard = nats.subscribe("n").await?;
    settled(&nats).await?;
    let (mut meter, _) = Client::join(&at, "meter", false).await?;
    // Released twice, without waiting for PUBREC.
    meter
        .write(b"\x34\x06\0\x01n\0\x05a\x62\x02\0\x05\x62\x02\0\x05")
        .await?;
    for kind in [0x50, 0x70, 0x70] {
        assert_eq!(meter.packet().await?, (kind, vec![0, 5]));
    }
    // Released right before DISCONNECT, and the next connection uses the identifier again.
    for payload in [b"b", b"c"] {
        meter.publish("n", QoS::ExactlyOnce, 5, payload).await?;
        assert_eq!(meter.packet().await?.0, 0x50);
        meter.write(b"\x62\x02\0\x05\xe0\0").await?;
        while meter.packet().await.is_ok() {}
        (meter, _) = Client::join(&at, "meter", false).await?;
    }
    let all = (&mut heard)
        .take(3)
        .map(|message| message.payload)
        .collect::<Vec<_>>();
    assert_eq!(
        within("three messages", LIMIT, async { Ok(all.await) }).await?,
        ["a", "b", "c"]
    );
    Ok(())
}

#[tokio::test]
async fn max_ack_pending_holds_for_the_session() -> Outcome {
    let server = Server::with_config(&config("max_ack_pending: 1, ack_wait: \"10m\"")).await?;
    let (at, nats) = (address(&server).await?, server.client().await?);
    let (mut slow, _) = Client::join(&at, "slow", true).await?;
    let (mut meter, _) = Client::join(&at, "meter", true).await?;
    for topic in ["gas", "oil"] {
        slow.subscribe(topic, QoS::AtLeastOnce).await?;
    }
    for topic in ["gas", "oil"] {
        meter.publish(topic, QoS::AtLeastOnce, 1, b"").await?;
    }
    eventually("a delivery, and a message that waits", LIMIT, || async {
        let consumer = &api(&nats, "CONSUMER.LIST.$MQTT_msgs", "").await?["consumers"][0];
        Ok((consumer["num_ack_pending"] == 1 && consumer["num_pending"] == 1).then_some(()))
    })
    .await?;
    let (_, first) = slow.packet().await?;
    slow.send(0xc0, b"").await?;
    assert_eq!(slow.packet().await?.0, 0xd0, "the second message is held");
    slow.send(0x40, &first[5..]).await?;
    let (kind, second) = slow.packet().await?;
    assert!(kind == 0x32 && second[..5] != first[..5], "{second:?}");
    Ok(())
}

#[tokio::test]
async fn a_connect_beyond_max_payload_is_refused_at_once() -> Outcome {
    let server = Server::with_config(&(config("") + "max_payload: 2048")).await?;
    let mut client = Client::open(&address(&server).await?).await?;
    client.write(b"\x10\x80\x20").await?;
    assert!(client.packet().await.is_err());
    assert!(server.log()?.contains("maximum payload exceeded: 4099 vs 2048"));
    Ok(())
}

#[tokio::test]
async fn damaged_records_lock_nobody_out() -> Outcome {
    let server = Server::with_config(&config("")).await?;
    let (at, nats) = (address(&server).await?, server.client().await?);
    let (mut publisher, _) = Client::join(&at, "publisher", true).await?;
    let without_consumer = r#"{"id":"b","subs":{"n":1},"cons":{"n":null}}"#;
    for (id, record, clean) in [("a", "no JSON", true), ("b", without_consumer, false)] {
        drop(Client::join(&at, id, false).await?);
        let last = api(&nats, "STREAM.MSG.GET.$MQTT_sess", r#"{"last_by_subj":">"}"#).await?;
        let subject = last["message"]["subject"].as_str().ok_or("no record")?;
        nats.request(subject.to_owned(), record.into()).await?;
        let (mut client, is_resumed) = Client::join(&at, id, clean).await?;
        assert_eq!(is_resumed, !clean);
        if is_resumed {
            client.subscribe("other", QoS::AtMostOnce).await?;
            publisher.publish("n", QoS::AtLeastOnce, 1, b"").await?;
            assert_eq!(client.packet().await?.0, 0x32);
        }
    }
    Ok(())
}

#[tokio::test]
async fn mappings_lead_to_the_jetstream_of_the_hub() -> Outcome {
    let at = format!("127.0.0.1:{}", free_ports(1)?[0]);
    let hub = format!("server_name: h, jetstream {{ domain: H }}, leafnodes {{ listen: \"{at}\" }}\n");
    let hub = Server::with_config(&(hub + &config(""))).await?;
    let (mut near, _) = Client::join(&address(&hub).await?, "near", true).await?;
    near.subscribe("up", QoS::AtMostOnce).await?;
    let leaf = format!(
        r#"server_name: l, jetstream {{ domain: L }}, leafnodes {{ remotes: [{{url: "nats://{at}", account: A}}] }}
        accounts {{ A {{ users: [{{user: a, password: a}}]
            mappings {{ "$JS.API.>": "$JS.H.API.>", "$MQTT.sess.L.>": "$MQTT.sess.H.>" }} }} }}
        {}"#,
        config("stream_replicas: 3")
    );
    let leaf = Server::with_config(&leaf).await?;
    let at = address(&leaf).await?;
    let (mut far, _) = eventually("a session", LIMIT, || async {
        Ok(Client::join_as(&at, "far", true, "a").await.ok())
    })
    .await?;
    far.publish("up", QoS::ExactlyOnce, 1, b"").await?;
    assert_eq!(far.packet().await?.0, 0x50);
    far.send(0x62, &[0, 1]).await?;
    assert_eq!(near.packet().await?, (0x30, text("up")));
    assert!(
        leaf.log()?
            .contains("MQTT sessions stream replicas mismatch: current is 1 but configuration is 3")
    );
    Ok(())
}

#[tokio::test]
async fn the_login_timeout_of_the_port_closes_without_a_refusal() -> Outcome {
    let users = "authorization { user: u, password: p, timeout: 600 }";
    let server = Server::with_config(&(config("authorization { timeout: 0.2 }") + users)).await?;
    let mut silent = Client::open(&address(&server).await?).await?;
    let ended = async { Ok(silent.packet().await.ok()) };
    assert_eq!(within("the end of the connection", LIMIT, ended).await?, None);
    Ok(())
}

#[tokio::test]
async fn a_refused_connect_leaves_no_will() -> Outcome {
    let server = Server::with_config(&config("")).await?;
    let (at, nats) = (address(&server).await?, server.client().await?);
    drop(Client::join(&at, "meter", false).await?);
    // A record with another client id has the CONNECT refused.
    let last = api(&nats, "STREAM.MSG.GET.$MQTT_sess", r#"{"last_by_subj":">"}"#).await?;
    let subject = last["message"]["subject"].as_str().ok_or("no record")?;
    nats.request(subject.to_owned(), r#"{"id":"other"}"#.into())
        .await?;
    let mut wills = nats.subscribe("wills").await?;
    settled(&nats).await?;
    for (id, is_accepted) in [("meter", false), ("accepted", true)] {
        let mut client = Client::open(&at).await?;
        let connect = [
            text("MQTT"),
            vec![4, 0x04, 0, 0],
            text(id),
            text("wills"),
            text(id),
        ];
        client.send(0x10, &connect.concat()).await?;
        assert_eq!(client.packet().await?.1[1] == 0, is_accepted);
        // The socket closes after the will is published.
        assert!(is_accepted || client.packet().await.is_err());
    }
    let first = within("a will", LIMIT, async { Ok(wills.next().await) }).await?;
    assert_eq!(first.ok_or("the subscription ended")?.payload, "accepted");
    Ok(())
}

#[tokio::test]
async fn wills_are_stored_at_a_shutdown() -> Outcome {
    let mut server = Server::with_config(&config("")).await?;
    let at = address(&server).await?;
    let (mut reader, _) = Client::join(&at, "reader", false).await?;
    reader.subscribe("wills", QoS::AtLeastOnce).await?;
    reader.send(0xe0, &[]).await?;
    let mut device = Client::open(&at).await?;
    let connect = [
        text("MQTT"),
        vec![4, 0x0e, 0, 0],
        text("device"),
        text("wills"),
        text("gone"),
    ];
    device.send(0x10, &connect.concat()).await?;
    assert_eq!(device.packet().await?.1[1], 0);
    server.interrupt().await?;
    server.restart().await?;
    let (mut reader, _) = Client::join(&address(&server).await?, "reader", false).await?;
    let will = within("the will", LIMIT, reader.packet()).await?;
    assert!(will.1.ends_with(b"gone"), "{will:?}");
    Ok(())
}
