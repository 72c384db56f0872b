//! The MQTT state that a released version or nats-server stored carries on.

use std::path::Path;

use natterjack_mqtt::QoS;
use natterjack_tests::{Outcome, Server, finish, server_binary};

use crate::mqtt::{CONFIG, Client, address, text};

/// The folders of the samples.
const RELEASED: &str = "57f54724";
const NATS_SERVER: &str = "nats-server";

async fn open(origin: &str) -> Outcome<(Server, String)> {
    let mut server = Server::with_config(CONFIG).await?;
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("stores/{origin}/mqtt.tar.xz"));
    server.replace_store(&archive).await?;
    if origin == NATS_SERVER {
        let [from, to] = ["old", "store"].map(|name| server.dir().join(name).display().to_string());
        std::fs::rename(&to, &from)?;
        let done = finish(&server_binary()?, &["import", &from, "--to", &to]).await?;
        assert!(done.status.success(), "{done:?}");
    }
    server.restart().await?;
    let at = address(&server).await?;
    Ok((server, at))
}

#[tokio::test]
#[ignore = "needs tar and xz"]
async fn stored_sessions_resume() -> Outcome {
    resume(RELEASED).await?;
    resume(NATS_SERVER).await
}

async fn resume(origin: &str) -> Outcome {
    let (_server, at) = open(origin).await?;
    let (mut sender, _) = Client::join(&at, "sender", false).await?;
    sender.store("a/3", "6").await?;
    let (mut panel, was_there) = Client::join(&at, "panel", false).await?;
    assert!(was_there);
    for n in 0..=6 {
        assert_eq!(panel.take().await?, n.to_string());
    }
    panel.subscribe("state/+", QoS::AtLeastOnce).await?;
    assert_eq!(panel.take().await?, "open");

    sender.send(0x62, &[0, 7]).await?;
    assert_eq!(sender.packet().await?, (0x70, vec![0, 7]));
    let (first, body) = Client::join(&at, "exact", false).await?.0.packet().await?;
    assert!(first == 0x34 && body.ends_with(b"unreleased"), "{first} {body:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs tar and xz"]
async fn a_stored_session_resumes_with_mqtt_5() -> Outcome {
    resume_with_mqtt_5(RELEASED).await?;
    resume_with_mqtt_5(NATS_SERVER).await
}

async fn resume_with_mqtt_5(origin: &str) -> Outcome {
    let (_server, at) = open(origin).await?;
    let mut panel = Client::open(&at).await?;
    panel
        .send(0x10, &[text("MQTT"), vec![5, 0, 0, 0, 0], text("panel")].concat())
        .await?;
    let (first, body) = panel.packet().await?;
    assert_eq!((first, &body[..2]), (0x20, &[1, 0][..]));
    for n in b'0'..=b'5' {
        // No properties, and the payload.
        assert!(panel.packet().await?.1.ends_with(&[0, n]));
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs tar and xz"]
async fn a_message_acknowledged_out_of_order_stays_acknowledged() -> Outcome {
    let (_server, at) = open(RELEASED).await?;
    let (mut client, _) = Client::join(&at, "gap", false).await?;
    assert_eq!(client.take().await?, "open");
    Client::join(&at, "", true).await?.0.store("t", "new").await?;
    assert_eq!(client.take().await?, "new");
    Ok(())
}
