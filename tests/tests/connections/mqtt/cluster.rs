//! MQTT in a cluster: sessions and retained messages are those of all its servers.

use std::collections::BTreeSet;
use std::time::Duration;

use natterjack_mqtt::QoS;
use natterjack_tests::{Outcome, Server, cluster, eventually, run_within};

use crate::mqtt::{Client, address, retained, text};

const READY: Duration = Duration::from_secs(60);
const MQTT: &str = "mqtt { listen: \"127.0.0.1:-1\", js_api_timeout: \"40s\" }\n";

/// Joins once: whoever comes before the cluster has a leader waits for it.
async fn join(server: &Server, id: &str) -> Outcome<(Client, bool)> {
    Client::join(&address(server).await?, id, false).await
}

#[test]
fn a_session_moves_to_another_server() -> Outcome {
    run_within(Duration::from_secs(90), async {
        let servers = cluster(3, MQTT).await?;
        let (mut away, was_there) = join(&servers[0], "away").await?;
        assert!(!was_there);
        away.subscribe("news/#", QoS::AtLeastOnce).await?;
        let (mut publisher, _) = join(&servers[1], "publisher").await?;
        // The first message shows that interest has crossed.
        publisher.publish("news/1", QoS::AtLeastOnce, 1, b"1").await?;
        assert_eq!(publisher.packet().await?, (0x40, vec![0, 1]));
        let (first, packet) = away.packet().await?;
        assert_eq!(first, 0x32);
        away.send(0x40, &packet[8..10]).await?;
        away.send(0xe0, b"").await?;
        drop(away);
        publisher.publish("news/2", QoS::AtLeastOnce, 2, b"2").await?;
        assert_eq!(publisher.packet().await?, (0x40, vec![0, 2]));
        let (mut away, was_there) = join(&servers[2], "away").await?;
        assert!(was_there, "the session is known elsewhere");
        let (first, packet) = away.packet().await?;
        assert!(
            first & 0x32 == 0x32 && packet.starts_with(&text("news/2")),
            "{packet:?}"
        );
        // Whoever comes again at another server takes the place of the first.
        let (_taken, was_there) = join(&servers[0], "away").await?;
        assert!(was_there);
        while away.packet().await.is_ok() {}
        // The last message of a topic is kept for all.
        let retained = [&text("kept")[..], &[0, 3], b"3"].concat();
        publisher.send(0x33, &retained).await?;
        assert_eq!(publisher.packet().await?, (0x40, vec![0, 3]));
        let (mut late, _) = join(&servers[2], "late").await?;
        late.subscribe("kept", QoS::AtMostOnce).await?;
        assert_eq!(late.packet().await?, (0x31, [&text("kept")[..], b"3"].concat()));
        Ok(())
    })
}

#[test]
fn retained_messages_that_race_a_subscription_arrive_once() -> Outcome {
    run_within(Duration::from_secs(90), async {
        let servers = cluster(3, MQTT).await?;
        retained::check_publish_after_suback(&servers[0]).await?;
        retained::check_subscribe_during_store(&servers[1]).await
    })
}

#[test]
#[ignore = "slow"]
fn a_group_and_a_will_outlive_their_server() -> Outcome {
    run_within(Duration::from_secs(180), async {
        let mut servers = cluster(
            3,
            &MQTT.replace("js_api_timeout", "ack_wait: \"3s\", js_api_timeout"),
        )
        .await?;
        let (mut watcher, _) = join(&servers[0], "watcher").await?;
        watcher.subscribe("gone", QoS::AtLeastOnce).await?;
        let mut doomed = Client::with_will(&address(&servers[2]).await?, "doomed").await?;
        doomed.subscribe("$share/g/jobs", QoS::AtLeastOnce).await?;
        let (mut publisher, _) = join(&servers[1], "publisher").await?;
        let mut open: BTreeSet<String> = (0..20).map(|n| n.to_string()).collect();
        for job in &open {
            publisher.store("jobs", job).await?;
        }
        assert_eq!(doomed.packet().await?.0, 0x32);
        let (mut member, _) = join(&servers[1], "member").await?;
        member.subscribe("$share/g/jobs", QoS::AtLeastOnce).await?;
        servers[2].kill().await?;
        while !open.is_empty() {
            open.remove(&member.take().await?);
        }
        // It takes longer than a client waits for a packet.
        watcher.0.peek(&mut [0]).await?;
        assert_eq!(watcher.take().await?, "doomed");
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_disconnect_without_a_quorum_withdraws_the_will() -> Outcome {
    run_within(Duration::from_secs(180), async {
        let mut servers = cluster(3, &MQTT.replace("40s", "2s")).await?;
        let at = address(&servers[0]).await?;
        let is_ready = async || Ok(Client::join(&at, "watcher", false).await.ok());
        let (mut watcher, _) = eventually("a session", READY, is_ready).await?;
        watcher.subscribe("gone", QoS::AtLeastOnce).await?;
        let mut polite = Client::with_will(&at, "polite").await?;
        let rude = Client::with_will(&at, "rude").await?;
        for server in &mut servers[1..] {
            server.kill().await?;
        }
        polite.send(0xe0, b"").await?;
        assert!(polite.packet().await.is_err());
        drop(rude);
        eventually("the failure", READY, || async {
            Ok(servers[0]
                .log()?
                .contains("Unable to record the end")
                .then_some(()))
        })
        .await?;
        for server in &mut servers[1..] {
            server.restart().await?;
        }
        // The sweeper publishes the due wills in one round.
        watcher.0.peek(&mut [0]).await?;
        assert_eq!(watcher.take().await?, "rude");
        Client::join(&at, "", true).await?.0.store("gone", "end").await?;
        loop {
            match &*watcher.take().await? {
                "end" => return Ok(()),
                will => assert_eq!(will, "rude"),
            }
        }
    })
}
