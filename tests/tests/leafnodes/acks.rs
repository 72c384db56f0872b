//! Acks that cross a leaf node's connection while both sides have a stream of one name.

use std::time::Duration;

use natterjack_tests::{Outcome, cluster, eventually, free_ports, joined, newcomer, patient, run_within};
use serde_json::json;

use crate::{KNOWN, connected, start};

#[test]
fn a_cluster_refuses_no_ack_for_a_consumer_of_its_leaf_node() -> Outcome {
    run_within(Duration::from_secs(90), async {
        let port = free_ports(1)?[0];
        let mut hub = cluster(2, "jetstream { domain: H }").await?;
        let listens = format!("jetstream {{ domain: H }}\nleafnodes {{ listen: \"127.0.0.1:{port}\" }}");
        hub.push(newcomer(&hub, 3, &listens).await?);
        joined(&hub).await?;
        let remote = format!("leafnodes {{ remotes: [ {{ url: \"nats://127.0.0.1:{port}\" }} ] }}");
        let leaf = start(None, format!("jetstream {{ domain: L }}\n{remote}")).await?;
        connected(&hub[2], 1).await?;
        let (near, far) = (hub[0].client().await?, leaf.client().await?);
        let consumer = json!({"stream_name": "S", "config": {"durable_name": "c", "ack_policy": "explicit"}});
        for (client, call, body) in [
            (
                &near,
                "STREAM.CREATE.S",
                json!({"name": "S", "subjects": ["hub"]}),
            ),
            (
                &far,
                "STREAM.CREATE.S",
                json!({"name": "S", "subjects": ["leaf"]}),
            ),
            (&far, "CONSUMER.CREATE.S.c", consumer),
        ] {
            let made = patient::api(client, call, &body.to_string()).await?;
            assert_eq!(made.get("error"), None, "{call}");
        }
        let mut clients = Vec::new();
        for server in &hub {
            clients.push(server.client().await?);
        }
        let jetstream = leaf.jetstream().await?;
        patient::fill(&jetstream, "leaf", 1..=1).await?;
        let taken = patient::take(&jetstream.get_consumer_from_stream("c", "S").await?, 1).await?;
        let ack = taken[0].reply.as_ref().ok_or("no ack subject")?;
        // The leaf node's interest takes a moment to reach all servers.
        for client in &clients {
            eventually("a confirmation", KNOWN, || async {
                Ok(client.request(ack.clone(), "+ACK".into()).await.ok())
            })
            .await?;
        }
        for client in clients.iter().cycle().take(60) {
            client.request(ack.clone(), "+ACK".into()).await?;
        }
        Ok(())
    })
}
