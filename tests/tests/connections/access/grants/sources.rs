//! Grants that come from defaults or change in a reload, and what the server shows of them.

use async_nats::ConnectOptions;
use natterjack_mqtt::QoS;
use natterjack_tests::{Outcome, Server, eventually};
use serde_json::{Value, json};

use super::{ANNA, LIMIT, accounts, code, connect, request, set_up};
use crate::access::setup::Ports;
use crate::access::wire::{Credentials, Listener, Wire};
use crate::mqtt::{self, text};

#[tokio::test]
async fn default_grants_bind_clients_and_refuse_leaf_nodes() -> Outcome {
    let users = "users: [ { user: admin, password: admin, permissions {} }, { user: anna, password: anna } ]";
    let defaults = format!("default_permissions {{ {ANNA}, publish: \">\" }}");
    for config in [
        format!("accounts {{ A {{ jetstream: enabled, {users}, {defaults} }} }}\n"),
        format!("authorization {{ {users}, {defaults} }}\n"),
    ] {
        let ports = Ports::new()?;
        let server = Server::with_config(&(config + &ports.for_users(|_| None))).await?;
        set_up(&server).await?;
        let anna = connect(&server, "anna").await?;
        for (subject, expected) in [
            ("$JS.API.DIRECT.GET.S.s.anna.1", 200),
            ("$JS.API.DIRECT.GET.S.s.bob.1", 403),
            ("$JS.API.STREAM.PURGE.S", 403),
            ("$KV.B.anna.1", 200),
            ("$KV.B.bob.1", 403),
        ] {
            assert_eq!(code(&anna, subject, "").await?, expected, "{subject}");
        }
        for (user, is_admitted) in [("admin", true), ("anna", false)] {
            let socket = ports.dial(&server, Listener::Leaf).await?;
            let leaf = Wire::log_in(socket, Listener::Leaf, None, &Credentials::user(user)).await?;
            assert_eq!(leaf.is_some(), is_admitted, "{user}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn default_grants_bind_a_client_with_the_token() -> Outcome {
    let config = format!("authorization {{ token: secret, default_permissions {{ {ANNA} }} }}");
    let server = Server::with_config(&config).await?;
    let client = ConnectOptions::with_token("secret".into())
        .connect(server.url())
        .await?;
    assert_eq!(code(&client, "$JS.API.INFO", "").await?, 200);
    assert_eq!(
        code(&client, "$JS.API.STREAM.CREATE.S", r#"{"name":"S"}"#).await?,
        403
    );
    Ok(())
}

#[tokio::test]
async fn a_leaf_node_is_closed_when_its_user_gets_a_private_inbox() -> Outcome {
    let ports = Ports::new()?;
    let config = |permissions: &str| {
        let user = format!("{{ user: anna, password: anna, permissions {{ {permissions} }} }}");
        format!(
            "authorization {{ users: [ {user} ] }}\n{}",
            ports.for_users(|_| None)
        )
    };
    let mut server = Server::with_config(&config("")).await?;
    let socket = ports.dial(&server, Listener::Leaf).await?;
    let leaf = Wire::log_in(socket, Listener::Leaf, None, &Credentials::user("anna")).await?;
    let mut leaf = leaf.ok_or("refused")?;
    server.reload(&config("private_inbox: true")).await?;
    assert_eq!(leaf.closed().await?.as_deref(), Some("'Authorization Violation'"));
    Ok(())
}

#[tokio::test]
async fn user_info_lists_the_subjects_that_grants_deny() -> Outcome {
    let permissions = format!("{ANNA}, publish {{ allow: \">\", deny: own }}");
    let server = Server::with_config(&accounts(&permissions, "")).await?;
    let replies = ["_INBOX.>", "_R_.>", "$MQTT.JSA.>"];
    let guarded = ["$JS.>", "$KV.>", "$O.>"];
    let copies = ["$MQTT.*.$KV.>", "$MQTT.sess.>", "$MQTT.qos2.>"];
    let hidden = [replies, guarded, copies].concat();
    let of_anna = json!({
        "publish": {"allow": [">"], "deny": ["own", "$JS.>", "$KV.>", "$O.>", "$MQTT.>"]},
        "subscribe": {"deny": hidden},
    });
    let of_ida = json!({"publish": {}, "subscribe": {"deny": replies}});
    for (user, expected) in [("anna", of_anna), ("ida", of_ida)] {
        let answer = request(&connect(&server, user).await?, "$SYS.REQ.USER.INFO", &[], "").await?;
        let info: Value = serde_json::from_slice(&answer.payload)?;
        assert_eq!(info["data"]["permissions"], expected, "{user}");
    }
    Ok(())
}

#[tokio::test]
async fn a_retained_key_is_removed_when_its_grant_is() -> Outcome {
    let config = |keys: &str| {
        let users = accounts(&format!("buckets {{ B {{ write: \"{keys}\" }} }}"), "");
        users + "server_name: s, http: \"127.0.0.1:-1\", mqtt { listen: \"127.0.0.1:-1\" }"
    };
    let mut server = Server::with_config(&config("anna.*")).await?;
    let (address, topic) = (mqtt::address(&server).await?, "$KV/B/anna/1");
    let (mut anna, _) = mqtt::Client::join_as(&address, "anna", true, "anna").await?;
    // A retained PUBLISH with QoS 1, and its PUBACK.
    anna.send(0x33, &[text(topic), vec![0, 1, b'x']].concat()).await?;
    assert_eq!(anna.packet().await?.0, 0x40);
    let (mut admin, _) = mqtt::Client::join_as(&address, "admin", true, "admin").await?;
    admin.subscribe(topic, QoS::AtMostOnce).await?;
    assert_eq!(admin.packet().await?.0, 0x31);
    server.reload(&config("other.*")).await?;
    let removal = "Removing retained message on \"$KV.B.anna.1\"";
    eventually("the removal", LIMIT, || async {
        Ok(server.log()?.contains(removal).then_some(()))
    })
    .await
}
