//! `/slowz` lists clients while they are slow or stalled.

use std::time::Duration;

use async_nats::jetstream::{consumer::pull, stream::Config};
use futures_util::StreamExt as _;
use natterjack_tests::{Outcome, RawConnection, Server, eventually, is_original, run};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(20);
const CONFIG: &str = "http_port: -1, system_account: SYS, no_auth_user: a
    accounts {
        SYS: { users: [ { user: s, password: s } ] }
        A: { jetstream: enabled, users: [ { user: a, password: a } ] }
    }\n";

async fn page(server: &Server) -> Outcome<Value> {
    let answer = server.page("/slowz").await?;
    let (_, body) = answer.split_once("\r\n\r\n").ok_or("no head")?;
    Ok(serde_json::from_str(body)?)
}

/// The first entry of a list of the page, once there is one.
async fn first(server: &Server, list: &str) -> Outcome<Value> {
    eventually(list, SOON, || async {
        Ok(page(server).await?[list].get(0).cloned())
    })
    .await
}

/// Waits until a list of the page is empty.
async fn empty(server: &Server, list: &str) -> Outcome {
    eventually(list, SOON, || async {
        Ok((page(server).await?[list] == json!([])).then_some(()))
    })
    .await
}

#[test]
fn a_client_that_does_not_read_is_named_while_it_does_not() -> Outcome {
    run(async {
        if is_original().await? {
            return Ok(());
        }
        let server = Server::with_config(CONFIG).await?;
        let connect = r#"{"verbose":false,"name":"sleepy"}"#;
        let mut slow = RawConnection::connect(server.address(), connect).await?;
        slow.send(b"SUB flood 1\r\nPING\r\n").await?;
        assert_eq!(slow.line().await?, "PONG");
        assert_eq!(page(&server).await?["clients"], json!([]));
        let mut publisher = RawConnection::connect(server.address(), connect).await?;
        let message = format!("PUB flood 1000000\r\n{}\r\n", "x".repeat(1_000_000));
        for _ in 0..16 {
            publisher.send(message.as_bytes()).await?;
        }
        let client = first(&server, "clients").await?;
        assert_eq!(
            (&client["name"], &client["account"], &client["kind"]),
            (&json!("sleepy"), &json!("A"), &json!("Client"))
        );
        assert!(
            client["pending_bytes"].as_u64().is_some_and(|n| n > 1_000_000),
            "{client}"
        );
        for name in ["since", "text", "advice"] {
            assert!(
                client[name].as_str().is_some_and(|text| !text.is_empty()),
                "{client}"
            );
        }
        for _ in 0..16 {
            assert_eq!(slow.line().await?, "MSG flood 1 1000000");
            slow.line().await?;
        }
        empty(&server, "clients").await
    })
}

#[test]
fn an_unpulled_consumer_is_listed_with_the_reason() -> Outcome {
    run(async {
        if is_original().await? {
            return Ok(());
        }
        let server = Server::with_config(CONFIG).await?;
        let context = server.jetstream().await?;
        let config = Config {
            name: "S".into(),
            subjects: vec!["s".into(), "other".into()],
            ..Config::default()
        };
        let stream = context.create_stream(config).await?;
        let config = pull::Config {
            durable_name: Some("c".into()),
            filter_subject: "s".into(),
            ..pull::Config::default()
        };
        let consumer = stream.create_consumer(config).await?;
        for _ in 0..3 {
            context.publish("other", "x".into()).await?.await?;
            context.publish("s", "x".into()).await?.await?;
        }
        let found = first(&server, "consumers").await?;
        assert_eq!(
            (&found["account"], &found["stream"], &found["consumer"]),
            (&json!("A"), &json!("S"), &json!("c"))
        );
        assert_eq!(found["pending_messages"], 3);
        assert_eq!(found["reasons"][0]["reason"], "no_request", "{found}");

        // The system account asks all servers for the same.
        let login = r#"{"verbose":false,"user":"s","pass":"s"}"#;
        let mut admin = RawConnection::connect(server.address(), login).await?;
        admin
            .send(b"SUB i 1\r\nPUB $SYS.REQ.SERVER.PING.SLOWZ i 0\r\n\r\n")
            .await?;
        assert!(admin.line().await?.starts_with("MSG i 1 "));
        let told: Value = serde_json::from_str(&admin.line().await?)?;
        assert_eq!(told["data"]["consumers"][0]["consumer"], "c", "{told}");

        let mut messages = consumer.fetch().max_messages(3).messages().await?;
        let mut taken = 0;
        while let Some(message) = messages.next().await {
            message?.ack().await?;
            taken += 1;
        }
        assert_eq!(taken, 3, "looking at it takes nothing from it");
        empty(&server, "consumers").await
    })
}
