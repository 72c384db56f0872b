//! Leaf nodes through the binary: logins, TLS, reconnects, and the hub's limits.

use std::path::Path;
use std::time::Duration;

use async_nats::{Client, ConnectOptions};
use futures_util::StreamExt as _;
use natterjack_tests::{Authority, Options, Outcome, Server, eventually, free_ports, run_within, within};
use nkeys::KeyPair;
use serde_json::{Value, json};

use crate::operator::tokens::{self, Operator, unix_s};

/// Longest wait for one condition.
const LIMIT: Duration = Duration::from_secs(30);
/// Longest time of a test.
const TEST_LIMIT: Duration = Duration::from_secs(120);
/// Life of a token that expires, seconds. The leaf node must log in within it.
const TOKEN_LIFE_S: i64 = 8;

/// Starts a server without JetStream.
async fn start(config: &str) -> Outcome<Server> {
    Server::launch(Options {
        config: Some(format!("http_port: -1\n{config}\n")),
        bare: true,
        ..Options::default()
    })
    .await
}

/// Starts a hub with `more` in its configuration and `of_leafnodes` in its `leafnodes` block; gives its port for leaf nodes.
pub(crate) async fn start_hub(more: &str, of_leafnodes: &str) -> Outcome<(Server, u16)> {
    let port = free_ports(1)?[0];
    let config = format!("{more}\nleafnodes {{ listen: \"127.0.0.1:{port}\"\n{of_leafnodes} }}");
    Ok((start(&config).await?, port))
}

/// Starts a leaf node of the hub at `port`, with `of_remote` in its remote.
pub(crate) async fn start_leaf(port: u16, of_remote: &str) -> Outcome<Server> {
    let remote = format!("url: \"nats://127.0.0.1:{port}\"\n{of_remote}");
    start(&format!(
        "leafnodes {{ reconnect: \"100ms\", remotes: [ {{ {remote} }} ] }}"
    ))
    .await
}

async fn page(server: &Server, path: &str) -> Outcome<Value> {
    let page = server.page(path).await?;
    let (_, body) = page.split_once("\r\n\r\n").ok_or("no head")?;
    Ok(serde_json::from_str(body)?)
}

/// Waits until `server` has `count` leaf connections; gives its `/leafz`.
pub(crate) async fn connected(server: &Server, count: u64) -> Outcome<Value> {
    eventually("the leaf connections", LIMIT, || async {
        let leafz = page(server, "/leafz").await?;
        Ok((leafz["leafnodes"] == count).then_some(leafz))
    })
    .await
}

async fn logged(server: &Server, text: &str) -> Outcome {
    eventually(text, LIMIT, || async {
        Ok(server.log()?.contains(text).then_some(()))
    })
    .await
}

/// Whether the other side of a leaf connection of `server` has announced `subject`.
async fn has_interest(server: &Server, subject: &str) -> Outcome<bool> {
    Ok(server
        .page("/leafz?subs=1")
        .await?
        .contains(&format!("\"{subject}\"")))
}

async fn await_interest(server: &Server, subject: &str) -> Outcome {
    eventually(subject, LIMIT, || async {
        Ok(has_interest(server, subject).await?.then_some(()))
    })
    .await
}

/// Checks that a message of `bytes` from a client of `from` reaches `receiver`, a client on the other side.
async fn crosses(from: &Server, receiver: &Client, bytes: usize) -> Outcome {
    let subject = receiver.new_inbox();
    let mut heard = receiver.subscribe(subject.clone()).await?;
    await_interest(from, &subject).await?;
    let (publisher, payload) = (from.client().await?, vec![b'x'; bytes]);
    publisher.publish(subject, payload.clone().into()).await?;
    let message = within("a message", LIMIT, async { Ok(heard.next().await) }).await?;
    assert!(
        message.ok_or("no message")?.payload == payload,
        "the payload changed"
    );
    Ok(())
}

/// Starts a hub in operator mode that knows `account`.
async fn start_operator_hub(account: &KeyPair) -> Outcome<(Server, u16)> {
    let operator = Operator::default();
    let token = operator.account(account, json!({}))?;
    start_hub(&operator.config(&[(account, &token)])?, "").await
}

/// Replaces `file` in one step with the credentials of a new user of `account`.
fn write_credentials(file: &Path, account: &KeyPair, claims: Value) -> Outcome {
    let key = KeyPair::new_user();
    let (token, seed) = (tokens::user(account, &key, json!({}), claims)?, key.seed()?);
    let text = format!(
        "-----BEGIN NATS USER JWT-----\n{token}\n------END NATS USER JWT------\n\n\
         -----BEGIN USER NKEY SEED-----\n{seed}\n------END USER NKEY SEED------\n"
    );
    let draft = file.with_extension("new");
    std::fs::write(&draft, text)?;
    Ok(std::fs::rename(draft, file)?)
}

#[test]
fn leaf_logs_in_with_credentials() -> Outcome {
    run_within(TEST_LIMIT, async {
        let (account, folder) = (KeyPair::new_account(), tempfile::tempdir()?);
        let (hub, port) = start_operator_hub(&account).await?;
        let file = folder.path().join("leaf.creds");
        write_credentials(&file, &account, json!({}))?;
        let leaf = start_leaf(port, &format!("credentials: \"{}\"", file.display())).await?;
        assert_eq!(
            connected(&hub, 1).await?["leafs"][0]["account"],
            account.public_key()
        );
        let options = ConnectOptions::with_credentials(&tokens::credentials(&account, json!({}))?)?;
        crosses(&leaf, &options.connect(hub.url()).await?, 10).await
    })
}

#[test]
#[ignore = "slow"]
fn leaf_is_disconnected_when_its_token_expires() -> Outcome {
    run_within(TEST_LIMIT, async {
        let (account, folder) = (KeyPair::new_account(), tempfile::tempdir()?);
        let (hub, port) = start_operator_hub(&account).await?;
        let file = folder.path().join("leaf.creds");
        // The first token has expired already, so that the start of the leaf node takes nothing from the life of the second.
        write_credentials(&file, &account, json!({"exp": unix_s() - 60}))?;
        let leaf = start_leaf(port, &format!("credentials: \"{}\"", file.display())).await?;
        logged(&leaf, "Authorization Violation").await?;
        let expiry_s = unix_s() + TOKEN_LIFE_S;
        write_credentials(&file, &account, json!({"exp": expiry_s}))?;
        logged(&leaf, "User Authentication Expired").await?;
        assert!(unix_s() >= expiry_s, "disconnected early");
        connected(&hub, 0).await.map(drop)
    })
}

#[test]
fn leaf_logs_in_with_an_nkey() -> Outcome {
    run_within(TEST_LIMIT, async {
        let key = KeyPair::new_user();
        let (hub, port) = start_hub("", &format!("authorization {{ nkey: {} }}", key.public_key())).await?;
        let stranger = start_leaf(port, &format!("nkey: {}", KeyPair::new_user().seed()?)).await?;
        logged(&stranger, "Authorization Violation").await?;
        let leaf = start_leaf(port, &format!("nkey: {}", key.seed()?)).await?;
        crosses(&leaf, &hub.client().await?, 10).await?;
        connected(&hub, 1).await.map(drop)
    })
}

/// Connects a leaf node by TLS, with these values of `handshake_first`.
async fn connects_by_tls(of_hub: &str, of_leaf: bool) -> Outcome {
    let folder = tempfile::tempdir()?;
    Authority::new("leaf nodes")?.equip(folder.path())?;
    let at = folder.path().display();
    let files = format!("cert_file: \"{at}/server.pem\", key_file: \"{at}/server.key\"");
    let (hub, port) = start_hub("", &format!("tls {{ {files}, handshake_first: {of_hub} }}")).await?;
    let tls = format!("tls {{ ca_file: \"{at}/ca.pem\", handshake_first: {of_leaf} }}");
    let leaf = start_leaf(port, &tls).await?;
    crosses(&leaf, &hub.client().await?, 50_000).await?;
    crosses(&hub, &leaf.client().await?, 50_000).await
}

#[test]
fn leaf_connects_by_tls() -> Outcome {
    run_within(TEST_LIMIT, async {
        connects_by_tls("false", false).await?;
        connects_by_tls("true", true).await
    })
}

#[test]
fn handshake_first_with_a_delay_takes_both_kinds_of_leaf() -> Outcome {
    run_within(TEST_LIMIT, async {
        connects_by_tls("\"500ms\"", true).await?;
        connects_by_tls("\"500ms\"", false).await
    })
}

#[test]
fn leaf_reconnects_after_the_hub_restarts() -> Outcome {
    run_within(TEST_LIMIT, async {
        let (mut hub, port) = start_hub("", "").await?;
        let leaf = start_leaf(port, "").await?;
        let at_leaf = leaf.client().await?;
        let _kept = at_leaf.subscribe("from.before").await?;
        await_interest(&hub, "from.before").await?;
        hub.restart().await?;
        await_interest(&hub, "from.before").await?;
        crosses(&hub, &at_leaf, 10).await
    })
}

#[test]
fn leaf_fails_over_to_a_discovered_server() -> Outcome {
    run_within(TEST_LIMIT, async {
        let ports = free_ports(2)?;
        let cluster = |own: u16| {
            let seed = ports[0];
            format!(
                "cluster {{ name: HUB, listen: \"127.0.0.1:{own}\", routes: [\"nats://127.0.0.1:{seed}\"] }}"
            )
        };
        let (mut first, port) = start_hub(&cluster(ports[0]), "").await?;
        let (second, _) = start_hub(&cluster(ports[1]), "").await?;
        eventually("a route", LIMIT, || async {
            let routez = page(&first, "/routez").await?;
            Ok((routez["num_routes"].as_u64() > Some(0)).then_some(()))
        })
        .await?;
        let leaf = start_leaf(port, "").await?;
        let at_second = second.client().await?;
        crosses(&leaf, &at_second, 10).await?;
        first.kill().await?;
        connected(&second, 1).await?;
        crosses(&leaf, &at_second, 10).await
    })
}

#[test]
fn max_payload_of_the_hub_applies_to_a_leaf() -> Outcome {
    run_within(TEST_LIMIT, async {
        let (hub, port) = start_hub("max_payload: 1024", "").await?;
        let leaf = start_leaf(port, "").await?;
        let (at_hub, at_leaf) = (hub.client().await?, leaf.client().await?);
        crosses(&leaf, &at_hub, 1024).await?;
        let _heard = at_hub.subscribe("large").await?;
        await_interest(&leaf, "large").await?;
        at_leaf.publish("large", vec![0; 1025].into()).await?;
        logged(&hub, "maximum payload exceeded: 1025 vs 1024").await?;
        logged(&leaf, "Maximum Payload Violation").await
    })
}

#[test]
fn max_subscriptions_of_the_hub_applies_to_a_leaf() -> Outcome {
    run_within(TEST_LIMIT, async {
        let (hub, port) = start_hub("max_subscriptions: 20", "").await?;
        let leaf = start_leaf(port, "").await?;
        let at_leaf = leaf.client().await?;
        let mut kept = vec![at_leaf.subscribe("first").await?];
        await_interest(&hub, "first").await?;
        for number in 0..40 {
            kept.push(at_leaf.subscribe(format!("more.{number}")).await?);
        }
        logged(&leaf, "maximum subscriptions exceeded").await?;
        let leafz = connected(&hub, 1).await?;
        let held = leafz["leafs"][0]["subscriptions"].as_u64();
        assert!(held.is_some_and(|held| held <= 20), "{leafz}");
        drop(kept);
        Ok(())
    })
}

#[test]
fn leaf_connection_is_compressed() -> Outcome {
    run_within(TEST_LIMIT, async {
        let (hub, port) = start_hub("", "compression: s2_fast").await?;
        let leaf = start_leaf(port, "compression: s2_better").await?;
        for (from, to, mode) in [(&hub, &leaf, "s2_fast"), (&leaf, &hub, "s2_better")] {
            // Several blocks of the stream.
            crosses(from, &to.client().await?, 900_000).await?;
            assert_eq!(connected(from, 1).await?["leafs"][0]["compression"], mode);
        }
        Ok(())
    })
}

#[test]
fn isolated_leaf_nodes_do_not_hear_each_other() -> Outcome {
    run_within(TEST_LIMIT, async {
        for is_isolated in [false, true] {
            let (hub, port) = start_hub("", &format!("isolate_leafnode_interest: {is_isolated}")).await?;
            let (one, other) = (start_leaf(port, "").await?, start_leaf(port, "").await?);
            connected(&hub, 2).await?;
            let at_one = one.client().await?;
            let _heard = at_one.subscribe("of.one").await?;
            // Interest travels in order: after these two messages `other` has all that the hub passes on of `one`.
            crosses(&hub, &at_one, 10).await?;
            crosses(&other, &hub.client().await?, 10).await?;
            assert_eq!(has_interest(&other, "of.one").await?, !is_isolated);
        }
        Ok(())
    })
}
