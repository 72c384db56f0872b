//! Clusters that keep one list of streams over gateways: their start, the placement of streams, and requests without a target.

use std::time::Duration;

use async_nats::{Client, RequestErrorKind};
use futures_util::{FutureExt as _, StreamExt as _};
use natterjack_tests::{Outcome, Server, api, eventually, run_within, within};
use serde_json::{Value, json};

use crate::gateways::clusters;
use crate::{client, page};

const LIMIT: Duration = Duration::from_secs(180);
const SOON: Duration = Duration::from_secs(60);
const ANSWER: Duration = Duration::from_secs(5);
const JETSTREAM: &str = "jetstream { store_dir: store }, system_account: SYS, accounts { \
     A { jetstream: enabled, users: [{user: a, password: a}] }, SYS { users: [{user: s, password: s}] } }";

/// The answer to a request, or null if none comes.
async fn ask(client: &Client, call: &str, body: &Value) -> Value {
    let body = body.to_string();
    within(call, ANSWER, api(client, call, &body))
        .await
        .unwrap_or_default()
}

/// Repeats a request about a stream until its answer names a leader in `cluster`.
async fn ask_until_in(client: &Client, call: &str, body: &Value, cluster: &str) -> Outcome {
    eventually(call, SOON, || async {
        let info = ask(client, call, body).await;
        let is_there = info["cluster"]["name"] == cluster && info["cluster"]["leader"].is_string();
        Ok(is_there.then_some(()))
    })
    .await
}

#[test]
fn the_gateway_port_is_bound_before_a_route_announces_it() -> Outcome {
    run_within(LIMIT, async {
        let servers = clusters(&[(None, "a1", "A")], "", "").await?;
        let (gateways, routes) = eventually("both listeners", SOON, || async {
            let log = servers[0].log()?;
            Ok(log
                .find("Listening for gateways")
                .zip(log.find("Listening for route")))
        })
        .await?;
        assert!(gateways < routes);
        Ok(())
    })
}

#[test]
fn a_stopping_server_leaves_other_clusters_the_addresses_of_its_own() -> Outcome {
    run_within(LIMIT, async {
        let mut servers =
            clusters(&[(None, "a1", "A"), (None, "a2", "A"), (None, "b1", "B")], "", "").await?;
        let is_linked = async |server: &Server, kind: &str, count: usize| {
            eventually(kind, SOON, || async {
                let links = &page(server, "/gatewayz").await?[kind]["A"];
                Ok((links
                    .as_array()
                    .map_or_else(|| usize::from(links.is_object()), Vec::len)
                    == count)
                    .then_some(()))
            })
            .await
        };
        is_linked(&servers[2], "inbound_gateways", 2).await?;
        servers[0].terminate().await?;
        is_linked(&servers[2], "inbound_gateways", 1).await?;
        is_linked(&servers[2], "outbound_gateways", 1).await
    })
}

#[test]
fn pulls_and_direct_gets_without_a_target_have_no_responders_across_gateways() -> Outcome {
    run_within(LIMIT, async {
        let servers = clusters(&[(None, "a1", "A"), (None, "b1", "B")], JETSTREAM, "").await?;
        let near = client(&servers[0], "a").await?;
        let config = json!({"name": "S", "placement": {"cluster": "B"}});
        ask_until_in(&near, "STREAM.CREATE.S", &config, "B").await?;
        for call in [
            "CONSUMER.MSG.NEXT.S.none",
            "CONSUMER.MSG.NEXT.NONE.c",
            "DIRECT.GET.NONE",
        ] {
            eventually(call, SOON, || async {
                let answer = near.request(format!("$JS.API.{call}"), "".into()).await;
                let refusal = answer.err().map(|error| error.kind());
                Ok((refusal == Some(RequestErrorKind::NoResponders)).then_some(()))
            })
            .await?;
        }
        Ok(())
    })
}

/// Number of messages that `server` has sent to cluster B.
async fn sent_to_b(server: &Server) -> Outcome<u64> {
    let page = page(server, "/gatewayz").await?;
    Ok(page["outbound_gateways"]["B"]["connection"]["out_msgs"]
        .as_u64()
        .ok_or("no gateway")?)
}

#[test]
fn direct_gets_cross_a_gateway_only_for_a_subscriber() -> Outcome {
    const GETS: u64 = 500;
    run_within(LIMIT, async {
        let members = [(None, "a1", "A"), (None, "b1", "B"), (None, "b2", "B")];
        let servers = clusters(&members, JETSTREAM, "").await?;
        let near = client(&servers[0], "a").await?;
        let config = json!({"name": "S", "allow_direct": true});
        ask_until_in(&near, "STREAM.CREATE.S", &config, "A").await?;
        let get = || near.request("$JS.API.DIRECT.GET.S", r#"{"seq":1}"#.into());
        eventually("a direct get", SOON, || async { Ok(get().await.ok()) }).await?;
        let before = sent_to_b(&servers[0]).await?;
        for _ in 0..GETS {
            get().await?;
        }
        let sent = sent_to_b(&servers[0]).await? - before;
        assert!(sent < GETS / 2, "{sent} messages crossed the gateway");
        // One of them is at the end of the gateway, the other behind a route.
        for server in &servers[1..] {
            let watcher = client(server, "a").await?;
            let mut seen = watcher.subscribe("$JS.API.>").await?;
            // The watcher's interest may still be on its way.
            let watch = async {
                while seen.next().now_or_never().is_none() {
                    get().await?;
                }
                Outcome::Ok(())
            };
            within("a watched get", SOON, watch).await?;
        }
        Ok(())
    })
}

#[test]
fn streams_go_to_another_cluster_when_theirs_has_too_few_servers() -> Outcome {
    run_within(LIMIT, async {
        let members = [(None, "a1", "A"), (None, "b1", "B"), (None, "b2", "B")];
        let servers = clusters(&members, JETSTREAM, "").await?;
        let (near, system) = (client(&servers[0], "a").await?, client(&servers[0], "s").await?);
        ask_until_in(&near, "STREAM.CREATE.S", &json!({"name": "S"}), "A").await?;
        let two = json!({"name": "T", "num_replicas": 2});
        ask_until_in(&near, "STREAM.CREATE.T", &two, "B").await?;
        let named = json!({"name": "U", "num_replicas": 2, "placement": {"cluster": "A"}});
        eventually("a refusal", SOON, || async {
            let answer = ask(&near, "STREAM.CREATE.U", &named).await;
            Ok((answer["error"]["err_code"] == 10005).then_some(()))
        })
        .await?;
        let (off, none) = (json!({"server": "a1"}), json!({}));
        eventually("the move", SOON, || async {
            let _asked_again = ask(&system, "ACCOUNT.STREAM.MOVE.A.S", &off).await;
            let info = ask(&near, "STREAM.INFO.S", &none).await;
            Ok((info["cluster"]["name"] == "B").then_some(()))
        })
        .await
    })
}

#[test]
fn a_move_leaves_the_cluster_that_the_placement_names() -> Outcome {
    run_within(LIMIT, async {
        let members = [(None, "a1", "A"), (None, "b1", "B"), (None, "b2", "B")];
        let servers = clusters(&members, JETSTREAM, "").await?;
        let (near, system) = (client(&servers[0], "a").await?, client(&servers[0], "s").await?);
        let mut config = json!({"name": "S", "placement": {"cluster": "A"}});
        ask_until_in(&near, "STREAM.CREATE.S", &config, "A").await?;
        let (off, none) = (json!({"server": "a1"}), json!({}));
        let moved = eventually("the move", SOON, || async {
            let _asked_again = ask(&system, "ACCOUNT.STREAM.MOVE.A.S", &off).await;
            let info = ask(&near, "STREAM.INFO.S", &none).await;
            Ok((info["cluster"]["name"] == "B").then_some(info))
        })
        .await?;
        assert_eq!(moved["config"]["placement"], config["placement"]);
        // The stream grows where it is, though its placement still names the other cluster.
        config["num_replicas"] = json!(2);
        eventually("a second replica", SOON, || async {
            let _asked_again = ask(&near, "STREAM.UPDATE.S", &config).await;
            let info = ask(&near, "STREAM.INFO.S", &none).await;
            let group = &info["cluster"];
            let others = group["replicas"].as_array().map(Vec::len);
            let has_grown = info["config"]["num_replicas"] == 2 && group.get("desired").is_none();
            Ok((has_grown && group["name"] == "B" && others == Some(1)).then_some(()))
        })
        .await
    })
}
