//! `jetstream_cluster_migrate`: a server that loses its hub leaves streams and consumers to servers that still reach theirs.

use std::time::Duration;

use natterjack_tests::{
    Outcome, Server, api, cluster, eventually, free_ports, newcomer, patient, run_within, within,
};
use serde_json::{Value, json};

use crate::{KNOWN, connected, start};

/// Whoever leads answers within this time.
const ANSWER: Duration = Duration::from_secs(1);

/// The leader that `request` tells of.
async fn leader(through: &Server, request: &str) -> Outcome<Option<String>> {
    let client = through.client().await?;
    let info: Outcome<Value> = within("an answer", ANSWER, api(&client, request, "")).await;
    let info = info.unwrap_or_default();
    let leader = info.pointer("/cluster/leader").and_then(Value::as_str);
    Ok(leader.map(str::to_owned))
}

/// Waits until the leader that `request` tells of `is_right`.
async fn led(through: &Server, request: &str, is_right: impl Fn(&str) -> bool) -> Outcome {
    eventually("the right leader", KNOWN, || async {
        Ok(leader(through, request)
            .await?
            .filter(|name| is_right(name))
            .map(drop))
    })
    .await
}

/// Has `n3` lead what `request` steps down from.
async fn prefer_third(through: &Server, request: &str, info: &str) -> Outcome {
    let body = json!({ "placement": { "preferred": "n3" } }).to_string();
    let client = through.client().await?;
    eventually("the third server to lead", KNOWN, || async {
        let asked: Outcome<Value> = within("an answer", ANSWER, api(&client, request, &body)).await;
        drop(asked);
        Ok(leader(through, info).await?.filter(|name| name == "n3").map(drop))
    })
    .await
}

#[test]
fn streams_are_led_where_the_hub_is_reached() -> Outcome {
    run_within(Duration::from_secs(90), async {
        let ports = free_ports(2)?;
        let hub = |port: u16| format!("http_port: -1, leafnodes {{ listen: \"127.0.0.1:{port}\" }}");
        let stays = start(None, hub(ports[0])).await?;
        let mut goes = start(None, hub(ports[1])).await?;
        let leaf = |port: u16| {
            format!(
                "jetstream {{ domain: L }}\nleafnodes {{ reconnect: \"100ms\", remotes: [ {{
                    url: \"nats://127.0.0.1:{port}\", jetstream_cluster_migrate: {{ leader_migrate_delay: \"200ms\" }} }} ] }}"
            )
        };
        let mut servers = cluster(2, &leaf(ports[0])).await?;
        servers.push(newcomer(&servers, 3, &leaf(ports[1])).await?);
        connected(&stays, 2).await?;
        connected(&goes, 1).await?;

        let client = servers[0].client().await?;
        let create = json!({ "name": "S", "subjects": ["s"], "num_replicas": 3 }).to_string();
        eventually("the stream", KNOWN, || async {
            let made: Outcome<Value> =
                within("an answer", ANSWER, api(&client, "STREAM.CREATE.S", &create)).await;
            Ok(made.ok().filter(|made| made.get("error").is_none()).map(drop))
        })
        .await?;
        let consumer =
            json!({ "stream_name": "S", "config": { "durable_name": "c", "ack_policy": "explicit" } });
        patient::api(&client, "CONSUMER.DURABLE.CREATE.S.c", &consumer.to_string()).await?;
        let (stream, consumer) = ("STREAM.INFO.S", "CONSUMER.INFO.S.c");
        prefer_third(&servers[0], "STREAM.LEADER.STEPDOWN.S", stream).await?;
        prefer_third(&servers[0], "CONSUMER.LEADER.STEPDOWN.S.c", consumer).await?;

        goes.kill().await?;
        led(&servers[0], stream, |name| name != "n3").await?;
        led(&servers[0], consumer, |name| name != "n3").await?;
        assert!(servers[2].log()?.contains("Lost the hub of account \"$G\""));

        goes.restart().await?;
        connected(&goes, 1).await?;
        prefer_third(&servers[0], "STREAM.LEADER.STEPDOWN.S", stream).await
    })
}
