//! A user's `limits` hold on every listener. Only lower bounds of time are checked here; `benches` measures the rates.

use std::time::{Duration, Instant};

use async_nats::ConnectOptions;
use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use natterjack_tests::{Outcome, RawConnection, Server, api, eventually, run_within, settled, within};
use serde_json::{Value, json};

use super::setup::{LIMIT, Ports, TEST_LIMIT, start};
use super::wire::{Listener, Wire};
use crate::mqtt::text;

/// An account with the user `free`, and `names` with `limits`.
fn config(ports: Ports, names: &[&str], limits: &str) -> String {
    let user = |name: &&str| format!("{{ user: {name}, password: {name}, limits: {{ {limits} }} }}\n");
    let (listeners, users) = (
        ports.for_users(|_| None),
        names.iter().map(user).collect::<String>(),
    );
    format!(
        "{listeners}http_port: -1\naccounts {{ A {{ jetstream: enabled, users: [ {users} {{user: free, password: free}} ] }} }}\n"
    )
}

async fn publish(wire: &mut Wire, listener: Listener, subject: &str, payload: &str) {
    if listener.is_mqtt() {
        wire.send_packet(0x30, &[text(subject), payload.into()].concat())
            .await;
    } else {
        wire.publish_with(subject, "", payload).await;
    }
}

/// Waits until `/connz` shows that `count` connections have waited for a rate.
async fn limited(server: &Server, count: usize) -> Outcome {
    eventually("rate_limited in /connz", LIMIT, || async {
        let page = server.page("/connz").await?;
        let page: Value = serde_json::from_str(page.split_once("\r\n\r\n").ok_or("no body")?.1)?;
        let all = page["connections"].as_array().ok_or("no connections")?;
        let limited = all.iter().filter(|conn| conn["rate_limited"].as_u64() > Some(0));
        Ok((limited.count() == count).then_some(()))
    })
    .await
}

#[test]
#[ignore = "slow"]
fn messages_are_delayed_and_neither_dropped_nor_taken_for_silence() -> Outcome {
    run_within(TEST_LIMIT, async {
        let (ports, names) = (Ports::new()?, ["u0", "u1", "u2", "u3", "u4", "u5"]);
        // These connections answer no ping, and would be closed after about 4 s.
        let config = config(ports, &names, "messages_per_second: 10") + "ping_interval: \"2s\", ping_max: 1";
        let server = start(&None, &config).await?;
        let witness = ConnectOptions::with_user_and_password("free".into(), "free".into());
        let witness = witness.connect(server.url()).await?;
        let check = async |(listener, name): (Listener, &str)| {
            let mut heard = witness.subscribe(name.to_owned()).await?;
            settled(&witness).await?;
            let wire = ports
                .try_user(&server, listener, name, json!({"keep_alive": 3}))
                .await?;
            let (mut wire, since) = (wire.ok_or("refused")?, Instant::now());
            // Some are too large for the thread's read buffer.
            let payload = |n: usize| n.to_string().repeat(if n % 16 == 15 { 50_000 } else { 1 });
            for n in 0..70 {
                publish(&mut wire, listener, name, &payload(n)).await;
            }
            assert!(wire.answers().await, "{listener:?} was closed");
            assert!(since.elapsed() >= Duration::from_secs(6), "{listener:?}");
            for n in 0..70 {
                let message = within("a message", LIMIT, async { Ok(heard.next().await) }).await?;
                assert!(
                    message.ok_or("no message")?.payload == payload(n),
                    "{listener:?}, {n}"
                );
            }
            Outcome::Ok(())
        };
        try_join_all(Listener::OF_USERS.into_iter().zip(names).map(check)).await?;
        Ok(())
    })
}

#[test]
fn a_debt_outlives_its_connection_until_a_reload_lifts_the_limit() -> Outcome {
    run_within(TEST_LIMIT, async {
        let ports = Ports::new()?;
        let mut server = start(&None, &config(ports, &["anna"], "")).await?;
        let mut free = ports.user(&server, Listener::Client, "free").await?;
        free.subscribe("*", None).await;
        assert!(free.answers().await);
        let mut first = ports.user(&server, Listener::Client, "anna").await?;
        server
            .reload(&config(ports, &["anna"], "bytes_per_second: 1"))
            .await?;
        first.publish_with("large", "", &"x".repeat(100_000)).await;
        first.leave().await;
        assert_eq!(free.message().await?[0], "large");

        let mut waiting = Vec::new();
        for (listener, subject) in [
            (Listener::Client, "late"),
            (Listener::Mqtt, "late"),
            (Listener::WebSocket, "$JS.ACK.too.large"),
        ] {
            let mut wire = ports.user(&server, listener, "anna").await?;
            wire.subscribe("news", None).await;
            assert!(wire.answers().await);
            publish(
                &mut wire,
                listener,
                subject,
                &"x".repeat(if subject == "late" { 1 } else { 2_000 }),
            )
            .await;
            waiting.push(wire);
        }
        limited(&server, 3).await?;
        free.publish("news", None).await;
        assert_eq!(free.until("news").await?, [""; 0]);
        for wire in &mut waiting {
            assert_eq!(
                wire.until("news").await?,
                [""; 0],
                "a waiting client still receives"
            );
        }
        server.reload(&config(ports, &["anna"], "")).await?;
        for wire in &mut waiting {
            assert!(wire.answers().await);
        }
        free.publish("end", None).await;
        assert_eq!(free.until("end").await?, ["late"; 2]);
        Ok(())
    })
}

#[test]
fn a_will_counts_when_its_client_connects() -> Outcome {
    run_within(TEST_LIMIT, async {
        let (ports, names) = (Ports::new()?, ["anna", "ben"]);
        let mut server = start(&None, &config(ports, &names, "messages_per_second: 4")).await?;
        let (will, since) = (json!({"will": "w".repeat(1000)}), Instant::now());
        for _ in 0..6 {
            let wire = ports.try_user(&server, Listener::Mqtt, "anna", will.clone());
            wire.await?.ok_or("refused")?;
        }
        assert!(since.elapsed() >= Duration::from_millis(500));

        server
            .reload(&config(ports, &names, "bytes_per_second: 1"))
            .await?;
        for (listener, fields, is_admitted) in [
            (Listener::Mqtt, will, true),
            (Listener::Mqtt, json!({"will": "w"}), false),
            (Listener::MqttByWebSocket, json!({"will": "w", "v5": true}), false),
            (Listener::Mqtt, Value::Null, true),
        ] {
            let wire = ports.try_user(&server, listener, "ben", fields).await?;
            assert_eq!(wire.is_some(), is_admitted, "{listener:?}");
        }
        Ok(())
    })
}

#[test]
fn only_the_acks_of_deliveries_are_free() -> Outcome {
    run_within(TEST_LIMIT, async {
        let ports = Ports::new()?;
        let server = start(&None, &config(ports, &["anna"], "bytes_per_second: 1")).await?;
        let free = ConnectOptions::with_user_and_password("free".into(), "free".into());
        let free = free.connect(server.url()).await?;
        let mut anna = ports.user(&server, Listener::Client, "anna").await?;
        anna.subscribe("out", None).await;
        anna.publish_with("debt", "", &"x".repeat(100_000)).await;
        assert!(anna.answers().await);
        api(&free, "STREAM.CREATE.S", r#"{"name":"S"}"#).await?;
        let consumer = r#"{"stream_name":"S","config":{"ack_policy":"explicit","deliver_subject":"out"}}"#;
        api(&free, "CONSUMER.CREATE.S", consumer).await?;
        free.request("S", "x".into()).await?;
        anna.message().await?;
        for _ in 0..2 {
            anna.publish_with("$JS.ACK.S.c.1.1.1.1.0", "", "+ACK").await;
        }
        assert!(anna.answers().await);
        anna.publish_with("$JS.ACK.S.c.1.1.1.1.0", "", "+ACK").await;
        limited(&server, 1).await
    })
}

#[test]
fn what_a_client_sent_before_it_closed_is_delivered() -> Outcome {
    run_within(TEST_LIMIT, async {
        let ports = Ports::new()?;
        let server = start(&None, &config(ports, &["anna"], "messages_per_second: 10")).await?;
        let mut free = ports.user(&server, Listener::Client, "free").await?;
        free.subscribe("*", None).await;
        assert!(free.answers().await);
        let login = r#"{"user":"anna","pass":"anna","verbose":false}"#;
        let mut anna = RawConnection::connect(server.address(), login).await?;
        anna.send(("PUB a 0\r\n\r\n".repeat(20) + "PUB end 0\r\n\r\n").as_bytes())
            .await?;
        anna.finish().await?;
        assert_eq!(free.until("end").await?, ["a"; 20]);
        Ok(())
    })
}

#[test]
fn connections_count_over_all_listeners() -> Outcome {
    run_within(TEST_LIMIT, async {
        let ports = Ports::new()?;
        let limits = |max| config(ports, &["anna", "ben"], &format!("connections: {max}"));
        let mut server = start(&None, &limits(3)).await?;
        let device = json!({"id": "device"});
        let mut client = ports.user(&server, Listener::Client, "anna").await?;
        let leaf = ports.user(&server, Listener::Leaf, "anna").await?;
        let replaced = ports
            .try_user(&server, Listener::Mqtt, "anna", device.clone())
            .await?;
        for listener in Listener::OF_USERS {
            let refused = ports.try_user(&server, listener, "anna", Value::Null).await?;
            assert!(refused.is_none(), "{listener:?}");
        }
        let mut ben = ports.user(&server, Listener::Client, "ben").await?;
        ben.send(b"CONNECT {\"user\":\"anna\",\"pass\":\"anna\"}\r\n")
            .await;
        assert_eq!(
            ben.closed().await?.as_deref(),
            Some("'maximum connections exceeded'")
        );

        let device = ports.try_user(&server, Listener::Mqtt, "anna", device).await?;
        let mut device = device.ok_or("a client cannot replace its own connection")?;
        replaced.ok_or("refused")?.closed().await?;
        drop(leaf);
        let again = || ports.try_user(&server, Listener::Leaf, "anna", Value::Null);
        let mut leaf = eventually("a free place", LIMIT, again).await?;

        server.reload(&limits(1)).await?;
        assert!(client.answers().await && device.answers().await);
        // It gets its limits only in the handshake.
        leaf.closed().await?;
        assert!(
            ports
                .try_user(&server, Listener::Client, "anna", Value::Null)
                .await?
                .is_none()
        );
        Ok(())
    })
}
