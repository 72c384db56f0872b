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
#[ignore = "slow"]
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

#[test]
fn a_leaf_node_uses_the_hubs_account_under_another_name() -> Outcome {
    run_within(LIMIT, async {
        let (servers, leafnodes) = hub().await?;
        let leafnodes = leafnodes.replace("account: A", "account: OTHER");
        let accounts = ACCOUNTS.replace("A {", "OTHER {");
        let config = format!(
            "server_name: east, http_port: -1, jetstream {{ extension_hint: will_extend }}\n{accounts}\n{leafnodes}"
        );
        let east = start(None, config).await?;
        healthy(&east).await?;
        connected(&east, 2).await?;
        let at_east = client(&east, "a").await?;
        assert_eq!(create(&at_east, "S").await?["cluster"]["name"], "C1");
        patient::publish(&at_east, "S", &[], "x".into()).await?;
        holds(&client(&servers[0], "a").await?, "S", 1, "C1").await
    })
}

#[test]
fn a_leaf_nodes_stream_stays_there_while_another_cluster_leads() -> Outcome {
    run_within(LIMIT, async {
        let more =
            format!("jetstream {{ store_dir: store }}\n{ACCOUNTS}\nleafnodes {{ listen: \"127.0.0.1:-1\" }}");
        let hub = crate::gateways::clusters(&[(None, "e1", "EAST"), (None, "w1", "WEST")], &more, "").await?;
        let port = &page(&hub[0], "/varz").await?["leaf"]["port"];
        let remotes = [("a", "A"), ("s", "SYS")].map(|(user, account)| {
            format!("{{ url: \"nats://{user}:{user}@127.0.0.1:{port}\", account: {account} }}")
        });
        let shop = edge(
            "shop",
            &format!(
                "leafnodes {{ reconnect: \"100ms\", remotes: [{}] }}",
                remotes.join(", ")
            ),
        )
        .await?;
        let admin = client(&hub[0], "s").await?;
        eventually("a leader in WEST", KNOWN * 6, || async {
            let is_west = page(&hub[1], "/jsz").await?["meta_cluster"]["leader"] == "w1";
            if !is_west {
                patient::api(
                    &admin,
                    "META.LEADER.STEPDOWN",
                    r#"{"placement":{"cluster":"WEST"}}"#,
                )
                .await?;
            }
            Ok(is_west.then_some(()))
        })
        .await?;
        assert_eq!(
            create(&client(&shop, "a").await?, "SALES").await?["cluster"]["leader"],
            "shop"
        );
        Ok(())
    })
}

#[test]
fn a_hubs_default_domain_may_be_its_own_and_served_by_a_leaf_node() -> Outcome {
    run_within(LIMIT, async {
        let (port, common) = (free_ports(1)?[0], "http_port: -1, jetstream { domain: D }");
        let accounts = ACCOUNTS.replace("jetstream: enabled,", "");
        let listening = format!("default_js_domain {{ A: D }}, leafnodes {{ listen: \"127.0.0.1:{port}\" }}");
        let hub = start(None, format!("{common}\n{accounts}\n{listening}")).await?;
        let remote =
            format!("leafnodes {{ remotes: [{{ url: \"nats://a:a@127.0.0.1:{port}\", account: A }}] }}");
        let leaf = start(None, format!("{common}\n{ACCOUNTS}\n{remote}")).await?;
        connected(&hub, 1).await?;
        assert_eq!(
            create(&client(&hub, "a").await?, "S").await?["error"],
            Value::Null
        );
        assert_eq!(
            patient::api(&client(&leaf, "a").await?, "STREAM.NAMES", "").await?["streams"],
            json!(["S"])
        );
        Ok(())
    })
}
