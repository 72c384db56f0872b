//! Leaf nodes that join the JetStream of their hub. The transcript `leaf_extension` has what nats-server does alike.

use std::time::Duration;

use async_nats::Client;
use natterjack_tests::{
    Outcome, Server, cluster, eventually, free_ports, healthy, newcomer, patient, run_within,
};
use serde_json::{Value, json};

use crate::{ACCOUNTS, KNOWN, client, connected, page, start};

const LIMIT: Duration = Duration::from_secs(120);

/// A cluster of three, of which only the last takes leaf nodes, and the `leafnodes` block of those.
async fn hub() -> Outcome<(Vec<Server>, String)> {
    let port = free_ports(1)?[0];
    let accounts = format!("{ACCOUNTS}\nno_auth_user: a");
    let mut servers = cluster(2, &accounts).await?;
    let listening = format!("{accounts}\nleafnodes {{ listen: \"127.0.0.1:{port}\" }}");
    servers.push(newcomer(&servers, 3, &listening).await?);
    let remote =
        |user, account| format!("{{ url: \"nats://{user}:{user}@127.0.0.1:{port}\", account: {account} }}");
    let (own, system) = (remote("a", "A"), remote("s", "SYS"));
    Ok((
        servers,
        format!("leafnodes {{ reconnect: \"100ms\", remotes: [{own}, {system}] }}"),
    ))
}

async fn edge(name: &str, leafnodes: &str) -> Outcome<Server> {
    let config = format!(
        "server_name: {name}, http_port: -1, jetstream {{ extension_hint: will_extend }}\n{ACCOUNTS}\n{leafnodes}"
    );
    let server = start(None, config).await?;
    healthy(&server).await?;
    connected(&server, 2).await?;
    Ok(server)
}

async fn create(client: &Client, name: &str) -> Outcome<Value> {
    let config = json!({ "name": name, "subjects": [name] }).to_string();
    patient::api(client, &format!("STREAM.CREATE.{name}"), &config).await
}

/// Waits until `stream` has `messages` and is led in `cluster`.
async fn holds(client: &Client, stream: &str, messages: u64, cluster: &str) -> Outcome {
    eventually("the stream in its cluster", KNOWN * 3, || async {
        let info = patient::api(client, &format!("STREAM.INFO.{stream}"), "").await?;
        let is_settled = info["cluster"]["name"] == cluster && info["cluster"]["replicas"].is_null();
        Ok((is_settled && info["state"]["messages"] == messages).then_some(()))
    })
    .await
}

#[test]
fn a_stream_moves_between_leaf_nodes_that_cannot_dial_each_other() -> Outcome {
    run_within(LIMIT, async {
        let (servers, leafnodes) = hub().await?;
        let (east, _west) = (edge("east", &leafnodes).await?, edge("west", &leafnodes).await?);
        let (at_hub, at_east) = (client(&servers[0], "a").await?, client(&east, "a").await?);
        assert_eq!(create(&at_east, "S").await?["cluster"]["leader"], "east");
        // More than the window of a tunnel.
        for _ in 0..8 {
            patient::publish(&at_hub, "S", &[], vec![7; 500_000].into()).await?;
        }
        for cluster in ["west", "C1"] {
            let moved = json!({ "name": "S", "subjects": ["S"], "placement": { "cluster": cluster } });
            let answer = patient::api(&at_east, "STREAM.UPDATE.S", &moved.to_string()).await?;
            assert_eq!(answer["error"], Value::Null);
            holds(&at_east, "S", 8, cluster).await?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn lost_leaf_nodes_do_not_cost_the_hub_its_quorum() -> Outcome {
    run_within(LIMIT, async {
        let (mut servers, leafnodes) = hub().await?;
        let mut edges = [edge("east", &leafnodes).await?, edge("west", &leafnodes).await?];
        let at_east = client(&edges[0], "a").await?;
        create(&at_east, "LOCAL").await?;
        let meta = &page(&servers[0], "/jsz").await?["meta_cluster"];
        assert_eq!(
            (&meta["cluster_size"], &meta["quorum_needed"]),
            (&json!(5), &json!(2))
        );

        // Three of five servers are cut off.
        servers[2].kill().await?;
        connected(&edges[0], 0).await?;
        patient::publish(&at_east, "LOCAL", &[], "offline".into()).await?;
        let at_hub = client(&servers[0], "a").await?;
        assert_eq!(create(&at_hub, "CENTRAL").await?["error"], Value::Null);

        edges[0].kill().await?;
        edges[0].restart().await?;
        servers[2].restart().await?;
        holds(&at_hub, "LOCAL", 1, "east").await?;
        holds(&client(&edges[0], "a").await?, "CENTRAL", 0, "C1").await
    })
}
