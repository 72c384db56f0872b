//! A hub enforces the permissions of a leaf node that ignores them. nats-server lets several of these through.

use async_nats::ConnectOptions;
use futures_util::StreamExt as _;
use natterjack_tests::{Outcome, Server, run_within, settled};
use serde_json::{Value, json};

use super::setup::{Ports, TEST_LIMIT, start};
use super::wire::{Credentials, Listener, Wire};

const ACCOUNTS: &str = r#"accounts { A { jetstream: enabled, users: [
    {user: client, password: client}
    {user: site, password: site, permissions: { publish: ["tele.>", "$JS.hub.API.INFO"], subscribe: "cmd.>" }}
] } }
jetstream { domain: hub }
"#;
const FORBIDDEN: [&str; 8] = [
    "$JS.ACK.S.c.1.1.1.1.0",
    "_R_.abc.def",
    "_GR_.aaaaaa.bbbbbb.secret",
    "_GR_.aaaaaa.bbbbbb._GR_.aaaaaa.bbbbbb.secret",
    "$MQTT.msgs.secret",
    "$MQTT.rmsgs.secret",
    "$MQTT.sess.hash",
    "$MQTT.sub.name",
];

/// A hub, an unrestricted client, and the leaf node.
async fn linked() -> Outcome<(Server, Wire, Wire)> {
    let ports = Ports::new()?;
    let hub = start(&None, &(ports.for_users(|_| None) + ACCOUNTS)).await?;
    let log_in = async |listener, user| {
        let stream = ports.dial(&hub, listener).await?;
        Outcome::Ok(
            Wire::log_in(stream, listener, None, &Credentials::user(user))
                .await?
                .ok_or("refused")?,
        )
    };
    let (client, leaf) = (
        log_in(Listener::Client, "client").await?,
        log_in(Listener::Leaf, "site").await?,
    );
    Ok((hub, client, leaf))
}

#[test]
fn it_publishes_only_where_it_may() -> Outcome {
    run_within(TEST_LIMIT, async {
        let (_hub, mut client, mut leaf) = linked().await?;
        client.subscribe(">", None).await;
        assert!(client.answers().await);
        for subject in FORBIDDEN.into_iter().chain(["$MQTT.msgs.tele.heat", "tele.end"]) {
            leaf.publish(subject, None).await;
        }
        assert_eq!(client.until("tele.end").await?, ["$MQTT.msgs.tele.heat"]);
        leaf.publish("secret", None).await;
        let error = leaf.closed().await?;
        assert_eq!(
            error.as_deref(),
            Some("'Permissions Violation for Publish to \"secret\"'")
        );
        client.publish("end", None).await;
        assert_eq!(client.until("end").await?, [""; 0]);
        Ok(())
    })
}

#[test]
fn it_receives_only_what_it_may() -> Outcome {
    run_within(TEST_LIMIT, async {
        let (_hub, mut client, mut leaf) = linked().await?;
        for filter in FORBIDDEN.into_iter().chain([">", "_R_.>", "_GR_.>", "$MQTT.>"]) {
            leaf.send(format!("LS+ {filter}\r\n").as_bytes()).await;
        }
        assert!(leaf.answers().await);
        for subject in FORBIDDEN
            .into_iter()
            .chain(["secret", "$MQTT.msgs.cmd.open", "cmd.end"])
        {
            client.publish(subject, None).await;
        }
        assert_eq!(leaf.until("cmd.end").await?, ["$MQTT.msgs.cmd.open"]);
        Ok(())
    })
}

/// The reply of a consumer's delivery carries the stored subject behind an `@`.
#[test]
fn it_cannot_pass_off_one_api_request_as_another() -> Outcome {
    run_within(TEST_LIMIT, async {
        let (hub, mut client, mut leaf) = linked().await?;
        let admin = ConnectOptions::with_user_and_password("client".into(), "client".into());
        let admin = admin.connect(hub.url()).await?;
        let config = json!({"name": "S", "subjects": ["s"]}).to_string();
        admin.request("$JS.API.STREAM.CREATE.S", config.into()).await?;
        client.subscribe("answer", None).await;
        assert!(client.answers().await);
        leaf.publish(
            "$JS.hub.API.INFO",
            Some("$JS.ACK.S.c.1.1.1.1.0@$JS.API.STREAM.DELETE.S"),
        )
        .await;
        leaf.publish("$JS.hub.API.INFO", Some("answer")).await;
        client.until("answer").await?;
        let info = admin.request("$JS.API.STREAM.INFO.S", "".into()).await?;
        let info: Value = serde_json::from_slice(&info.payload)?;
        assert_eq!(info["config"]["name"], "S", "{info}");
        Ok(())
    })
}

/// A request's reply subject may name a cluster, to which the next messages on that subject then go.
#[test]
fn it_cannot_divert_messages_by_a_gateway_reply() -> Outcome {
    run_within(TEST_LIMIT, async {
        let (_hub, mut client, mut leaf) = linked().await?;
        client.subscribe("secret", None).await;
        leaf.send(b"LS+ _GR_.>\r\n").await;
        leaf.publish("tele.heat", Some("_GR_.aaaaaa.bbbbbb.secret")).await;
        assert!(leaf.answers().await);
        client.publish("secret", None).await;
        client.until("secret").await.map(drop)
    })
}

#[test]
fn it_cannot_speak_for_another_account() -> Outcome {
    run_within(TEST_LIMIT, async {
        let (hub, _client, mut leaf) = linked().await?;
        let service = ConnectOptions::with_user_and_password("client".into(), "client".into());
        let service = service.connect(hub.url()).await?;
        let mut requests = service.subscribe("tele.ask").await?;
        settled(&service).await?;
        let block = "NATS/1.0\r\nNats-Request-Info: {\"acc\":\"A\",\"ACC\":\"OTHER\",\"rtt\":1}\r\n\r\n";
        let size = block.len();
        leaf.send(format!("HMSG tele.ask cmd.answer {size} {size}\r\n{block}\r\n").as_bytes())
            .await;
        let headers = requests
            .next()
            .await
            .and_then(|request| request.headers)
            .ok_or("no headers")?;
        let info = headers.get("Nats-Request-Info").ok_or("no requester")?;
        assert_eq!(info.as_str(), r#"{"acc":"A","rtt":1}"#);
        Ok(())
    })
}
