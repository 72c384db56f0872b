//! Payload and subscription limits hold on every listener, whatever the other side says about itself. nats-server 2.15.1
//! ignores those of an auth callout.

use natterjack_tests::{Outcome, Server, run_within};
use serde_json::{Value, json};

use super::callouts::Callout;
use super::setup::{Ports, TEST_LIMIT, start};
use super::wire::{Credentials, Listener, Wire};
use crate::mqtt::text;

/// Checks that the login `limited` gets one subscription and 100 bytes. `witness` logs in to the same account.
async fn check(server: &Server, ports: Ports, listener: Listener, limited: Value, witness: Value) -> Outcome {
    let log_in = async |listener, fields| {
        let stream = ports.dial(server, listener).await?;
        let wire = Wire::log_in(stream, listener, None, &Credentials::of(fields)).await?;
        Outcome::Ok(wire.ok_or("refused")?)
    };
    let (mut limited, mut witness) = (
        log_in(listener, limited).await?,
        log_in(Listener::Client, witness).await?,
    );
    let is_leaf = matches!(listener, Listener::Leaf | Listener::LeafByWebSocket);
    for subject in ["first", "second"] {
        if is_leaf {
            limited.send(format!("LS+ {subject}\r\n").as_bytes()).await;
        } else {
            limited.subscribe(subject, None).await;
        }
    }
    assert!(limited.answers().await, "{listener:?}");
    witness.publish("second", None).await;
    witness.publish("first", None).await;
    assert_eq!(limited.until("first").await?, [""; 0], "{listener:?}");
    for (len, is_allowed) in [(50, true), (101, false)] {
        let payload = "x".repeat(len);
        if listener.is_mqtt() {
            limited
                .send_packet(0x30, &[text("t"), payload.into()].concat())
                .await;
        } else {
            let verb = if is_leaf { "LMSG" } else { "PUB" };
            limited
                .send(format!("{verb} t {len}\r\n{payload}\r\n").as_bytes())
                .await;
        }
        assert_eq!(limited.answers().await, is_allowed, "{listener:?}, {len} bytes");
    }
    Ok(())
}

#[test]
fn a_leaf_node_that_calls_itself_hub_has_the_limits_of_its_account() -> Outcome {
    run_within(TEST_LIMIT, async {
        let ports = Ports::new()?;
        let accounts =
            "accounts { A { limits: {max_payload: 100, max_subs: 1}, users: [{user: a, password: a}] } }";
        let server = start(&None, &(ports.for_users(|_| None) + accounts)).await?;
        for listener in [Listener::Leaf, Listener::LeafByWebSocket] {
            let login = json!({"user": "a", "pass": "a", "is_hub": true});
            check(&server, ports, listener, login.clone(), login).await?;
        }
        Ok(())
    })
}

#[test]
fn an_auth_callout_limits_its_users() -> Outcome {
    run_within(TEST_LIMIT, async {
        let (ports, callout) = (Ports::new()?, Callout::configured());
        let server = start(&None, &(ports.for_users(|_| None) + &callout.config())).await?;
        callout.serve_configured(&server).await?;
        for listener in Listener::OF_USERS {
            let [limited, witness] =
                ["right-limited", "right"].map(|pass| json!({"user": "u", "pass": pass}));
            check(&server, ports, listener, limited, witness).await?;
        }
        Ok(())
    })
}
