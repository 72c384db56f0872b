//! A planned change of leader misses nothing: messages that nobody acknowledges are stored once and in order.

use std::cell::Cell;
use std::path::PathBuf;
use std::time::Duration;

use async_nats::jetstream::consumer::pull::OrderedConfig;
use async_nats::{Client, ConnectOptions, HeaderMap, Subscriber};
use futures_util::StreamExt as _;
use futures_util::future::{try_join, try_join_all};
use natterjack_tests::{
    Options, Outcome, Server, api, cluster_with, eventually, free_ports, healthy, joined, newcomer_config,
    optional_nats_server, patient, run_within, settled,
};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::leader_changes::{NO_ELECTIONS, core_server, hand_to};

const LIMIT: Duration = Duration::from_secs(240);
const SOON: Duration = Duration::from_secs(30);
/// Pause between the messages of one publisher, shorter than a handover.
const PACE: Duration = Duration::from_millis(10);
const ACCOUNTS: &str = r#"no_auth_user: a, accounts {
    A { jetstream: enabled, users: [{user: a, password: a}], imports: [{stream: {account: B, subject: "S.imported"}}] }
    B { users: [{user: b, password: b}], exports: [{stream: "S.imported"}] } }"#;

/// A publisher and its subject, whose first token names the stream.
type Flow = (&'static str, Client);

async fn create(client: &Client, name: &str, mut config: Value) -> Outcome {
    (config["name"], config["subjects"]) = (json!(name), json!([format!("{name}.>")]));
    eventually("the stream", SOON, || async {
        let created = patient::api(client, &format!("STREAM.CREATE.{name}"), &config.to_string()).await?;
        Ok(created.get("error").is_none().then_some(()))
    })
    .await
}

async fn info(client: &Client, stream: &str) -> Outcome<Value> {
    patient::api(
        client,
        &format!("STREAM.INFO.{stream}"),
        r#"{"subjects_filter":">"}"#,
    )
    .await
}

/// The stream and subject under which the messages on `subject` end up.
fn destination(subject: &str) -> (&str, &str) {
    let subject = if subject == "R.source" {
        "S.republished"
    } else {
        subject
    };
    (&subject[..1], subject)
}

/// Publishes the numbers from 1 without a reply subject until `is_done`, and returns the last.
async fn count_up((subject, client): &Flow, is_done: &Cell<bool>) -> Outcome<u64> {
    let mut last = 0;
    while !is_done.get() {
        last += 1;
        let mut headers = HeaderMap::new();
        if *subject == "S.traced" {
            headers.insert("Nats-Trace-Dest", "traces");
        }
        let number = last.to_string().into();
        client.publish_with_headers(*subject, headers, number).await?;
        // A steady pace, so that messages meet every step of a handover.
        tokio::time::sleep(PACE).await;
    }
    Ok(last)
}

/// Publishes zeros until one is stored, and with it all earlier messages.
async fn mark(reader: &Client, (subject, client): &Flow) -> Outcome {
    let (stream, stored) = destination(subject);
    let last = json!({"last_by_subj": stored}).to_string();
    eventually(subject, SOON, || async {
        client.publish(*subject, "0".into()).await?;
        let found = patient::api(reader, &format!("STREAM.MSG.GET.{stream}"), &last).await?;
        Ok((found["message"]["data"] == "MA==").then_some(()))
    })
    .await
}

/// The numbers that `flow` has stored, without zeros.
async fn stored(reader: &Client, flow: &Flow) -> Outcome<Vec<u64>> {
    mark(reader, flow).await?;
    let (stream, subject) = destination(flow.0);
    let count = info(reader, stream).await?["state"]["subjects"][subject].as_u64();
    let config = OrderedConfig {
        filter_subject: subject.into(),
        ..OrderedConfig::default()
    };
    let jetstream = async_nats::jetstream::new(reader.clone());
    let consumer = jetstream.create_consumer_on_stream(config, stream).await?;
    let (mut messages, mut numbers) = (consumer.messages().await?, Vec::new());
    for _ in 0..count.ok_or("no messages")? {
        let message = messages.next().await.ok_or("the consumer has ended")??;
        numbers.push(str::from_utf8(&message.payload)?.parse()?);
    }
    numbers.retain(|number| *number != 0);
    Ok(numbers)
}

/// Runs `flows` during `changes`. Returns the last number of each, and those that were stored.
async fn run_flows(
    reader: &Client,
    flows: &[Flow],
    changes: impl Future<Output = Outcome>,
) -> Outcome<Vec<(u64, Vec<u64>)>> {
    try_join_all(flows.iter().map(|flow| mark(reader, flow))).await?;
    let is_done = Cell::new(false);
    let changes = async { changes.await.map(|()| is_done.set(true)) };
    let publishers = try_join_all(flows.iter().map(|flow| count_up(flow, &is_done)));
    let (counts, ()) = try_join(publishers, changes).await?;
    let stored = try_join_all(flows.iter().map(|flow| stored(reader, flow))).await?;
    Ok(counts.into_iter().zip(stored).collect())
}

/// Checks that each flow has stored the numbers from 1 to its last.
fn assert_complete(flows: &[Flow], results: &[(u64, Vec<u64>)]) {
    let mut jumps = Vec::new();
    for ((subject, _), (last, numbers)) in flows.iter().zip(results) {
        let all = [&[0], &numbers[..], &[last + 1]].concat();
        let wrong = all.windows(2).filter(|pair| pair[0] + 1 != pair[1]);
        jumps.extend(wrong.take(5).map(|pair| format!("{subject}: {pair:?}")));
    }
    assert_eq!(jumps, [""; 0]);
}

/// Subscribes on each server, so that messages also reach those that do not lead.
async fn watch(servers: &[Server]) -> Outcome<Vec<Subscriber>> {
    let mut subscribers = Vec::new();
    for server in servers {
        let client = server.client().await?;
        for subject in ["S.watched", "S.hub", "S.leaf", "S.gateway", "N.>"] {
            subscribers.push(client.subscribe(subject).await?);
        }
        settled(&client).await?;
    }
    Ok(subscribers)
}

/// Waits until `server` has its routes to `others` servers, and a leaf node connection.
async fn linked(server: &Server, others: usize) -> Outcome {
    eventually("the links", SOON, || async {
        let page = server.page("/varz").await?;
        let page: Value = serde_json::from_str(page.split_once("\r\n\r\n").ok_or("no head")?.1)?;
        Ok((page["routes"] == 4 * others && page["leafnodes"] == 1).then_some(()))
    })
    .await?;
    healthy(server).await
}

/// Starts a hub, and a cluster of its leaf nodes.
async fn hub_and_cluster(hub: Option<PathBuf>, count: usize) -> Outcome<(Server, Vec<Server>)> {
    let port = free_ports(1)?[0];
    let options = Options {
        config: Some(format!("leafnodes {{ listen: \"127.0.0.1:{port}\" }}")),
        executable: hub,
        bare: true,
        ..Options::default()
    };
    let hub = Server::launch(options).await?;
    let more =
        format!("{ACCOUNTS}\nleafnodes {{ remotes: [{{url: \"nats://127.0.0.1:{port}\", account: A}}] }}");
    let servers = cluster_with(count, &more, NO_ELECTIONS).await?;
    try_join_all(servers.iter().map(|server| linked(server, count - 1))).await?;
    Ok((hub, servers))
}

async fn step_down(client: &Client, stream: &str) -> Outcome {
    let answer = api(client, &format!("STREAM.LEADER.STEPDOWN.{stream}"), "").await?;
    assert_eq!(answer["success"], true, "{answer}");
    Ok(())
}

/// Moves `stream` off its leader.
async fn evacuate(client: &Client, stream: &str) -> Outcome {
    let leader = info(client, stream).await?["cluster"]["leader"].clone();
    let request = json!({"peer": leader}).to_string();
    let answer = api(client, &format!("STREAM.PEER.EVACUATE.{stream}"), &request).await?;
    assert_eq!(answer["success"], true, "{answer}");
    moved(client, stream, |cluster| cluster["leader"] != leader).await
}

async fn moved(client: &Client, stream: &str, has_arrived: impl Fn(&Value) -> bool) -> Outcome {
    eventually("the move", SOON, || async {
        let cluster = &info(client, stream).await?["cluster"];
        let has_ended = cluster["leader"].is_string() && cluster.get("desired").is_none();
        Ok((has_ended && has_arrived(cluster)).then_some(()))
    })
    .await
}

#[test]
#[ignore = "slow"]
fn every_kind_of_message_outlasts_step_downs_a_move_and_a_rolling_restart() -> Outcome {
    run_within(LIMIT, async {
        let (hub, mut servers) = hub_and_cluster(None, 4).await?;
        let port = free_ports(1)?[0];
        let more = format!("{ACCOUNTS}\nleafnodes {{ listen: \"127.0.0.1:{port}\" }}");
        let core = core_server(newcomer_config(&servers, 5, &more).await?).await?;
        let remote = format!("leafnodes {{ remotes: [{{url: \"nats://a:a@127.0.0.1:{port}\"}}] }}");
        let leaf = core_server(remote).await?;
        try_join_all(servers.iter().chain([&core]).map(|server| linked(server, 4))).await?;
        let client = core.client().await?;
        let republish = json!({"src": "R.source", "dest": "S.republished"});
        create(&client, "S", json!({"num_replicas": 3})).await?;
        create(&client, "N", json!({"num_replicas": 3, "no_ack": true})).await?;
        create(&client, "R", json!({"num_replicas": 3, "republish": republish})).await?;
        let importer = ConnectOptions::with_user_and_password("b".into(), "b".into());
        let mut flows = vec![
            ("S.core", client.clone()),
            ("S.traced", client.clone()),
            ("R.source", client.clone()),
            ("S.imported", importer.connect(core.url()).await?),
            ("S.hub", hub.client().await?),
            ("S.leaf", leaf.client().await?),
            ("S.watched", servers[0].client().await?),
            ("N.watched", servers[1].client().await?),
        ];
        let _watchers = watch(&servers).await?;
        let changes = async {
            for stream in ["S", "N", "R", "S", "N", "S"] {
                step_down(&client, stream).await?;
            }
            evacuate(&client, "S").await
        };
        assert_complete(&flows, &run_flows(&client, &flows, changes).await?);

        for stream in ["S", "N", "R"] {
            patient::api(&client, &format!("STREAM.PURGE.{stream}"), "").await?;
        }
        // The clients of a stopping server lose what they have not sent yet.
        (flows[6].1, flows[7].1) = (client.clone(), client.clone());
        let restarts = async {
            for server in &mut servers {
                assert!(server.terminate().await?.success());
                server.restart().await?;
                linked(server, 4).await?;
            }
            Ok(())
        };
        assert_complete(&flows, &run_flows(&client, &flows, restarts).await?);
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn messages_follow_a_stream_that_moves_to_another_cluster() -> Outcome {
    run_within(LIMIT, async {
        let (ports, mut servers) = (free_ports(6)?, Vec::new());
        let known = (0..3).map(|at| format!("{{name: C{at}, url: \"nats://127.0.0.1:{}\"}}", ports[3 + at]));
        let known = known.collect::<Vec<_>>().join(",");
        for at in 0..3 {
            let (route, gateway) = (ports[at], ports[3 + at]);
            let config = format!(
                "server_name: n{at}, http_port: -1, {ACCOUNTS}\nsystem_account: \"$SYS\"\n\
                 cluster {{ name: C{at}, listen: \"127.0.0.1:{route}\", routes: [\"nats://127.0.0.1:{route}\"] }}\n\
                 gateway {{ name: C{at}, listen: \"127.0.0.1:{gateway}\", gateways: [{known}] }}"
            );
            servers.push(Server::with_config(&config).await?);
        }
        joined(&servers).await?;
        let client = servers[2].client().await?;
        create(&client, "S", json!({"placement": {"cluster": "C0"}})).await?;
        let flows = [
            ("S.watched", servers[0].client().await?),
            ("S.plain", servers[1].client().await?),
            ("S.gateway", client.clone()),
        ];
        let _watchers = watch(&servers).await?;
        let moves = async {
            for name in ["C1", "C0"] {
                let config = json!({"name": "S", "subjects": ["S.>"], "placement": {"cluster": name}});
                let answer = patient::api(&client, "STREAM.UPDATE.S", &config.to_string()).await?;
                assert_eq!(answer.get("error"), None);
                moved(&client, "S", |cluster| cluster["name"] == name).await?;
            }
            Ok(())
        };
        assert_complete(&flows, &run_flows(&client, &flows, moves).await?);
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_nats_server_as_the_hub_loses_and_repeats_nothing() -> Outcome {
    let Some(program) = optional_nats_server() else {
        return Ok(());
    };
    run_within(LIMIT, async {
        let (hub, servers) = hub_and_cluster(Some(program), 3).await?;
        let (client, flows) = (servers[0].client().await?, [("S.hub", hub.client().await?)]);
        create(&client, "S", json!({"num_replicas": 3})).await?;
        let _watchers = watch(&servers).await?;
        let changes = async {
            for _ in 0..3 {
                step_down(&client, "S").await?;
            }
            Ok(())
        };
        let mut results = run_flows(&client, &flows, changes).await?;
        results[0].1.sort_unstable();
        assert_complete(&flows, &results);
        Ok(())
    })
}

/// Sends message `seq` of an atomic batch, and returns the answer.
async fn batched(client: &Client, seq: u32, commits: bool) -> Outcome<String> {
    let mut headers = HeaderMap::new();
    headers.insert("Nats-Batch-Id", "b");
    headers.insert("Nats-Batch-Sequence", seq.to_string());
    if commits {
        headers.insert("Nats-Batch-Commit", "1");
    }
    // Three of them are sent to the next leader in two parts.
    let answer = client.request_with_headers("S.batch", headers, vec![7; 400_000].into());
    Ok(String::from_utf8(answer.await?.payload.into())?)
}

#[test]
#[ignore = "slow"]
fn consumers_are_created_and_deleted_during_step_downs() -> Outcome {
    run_within(LIMIT, async {
        let servers = cluster_with(3, "", NO_ELECTIONS).await?;
        let (client, is_done) = (servers[0].client().await?, Cell::new(false));
        create(&client, "S", json!({"num_replicas": 3})).await?;
        let callers = servers.iter().enumerate().map(async |(me, server)| {
            let client = server.client().await?;
            info(&client, "S").await?;
            for n in (0..).take_while(|_| !is_done.get()) {
                let config = json!({"mem_storage": n % 2 == 0, "ack_policy": "none", "inactive_threshold": 60_000_000_000_u64});
                let request = json!({"stream_name": "S", "config": config}).to_string();
                for (call, body) in [("CREATE", request.as_str()), ("DELETE", "")] {
                    let answer = api(&client, &format!("CONSUMER.{call}.S.c{me}-{n}"), body).await?;
                    assert!(answer["error"].is_null(), "{answer}");
                }
            }
            Outcome::Ok(())
        });
        let operator = async {
            for _ in 0..6 {
                info(&client, "S").await?;
                step_down(&client, "S").await?;
            }
            is_done.set(true);
            Ok(())
        };
        try_join(try_join_all(callers), operator).await.map(drop)
    })
}

#[test]
#[ignore = "slow"]
fn an_atomic_batch_spans_step_downs() -> Outcome {
    run_within(LIMIT, async {
        let servers = cluster_with(3, "", NO_ELECTIONS).await?;
        let client = servers[0].client().await?;
        create(&client, "S", json!({"num_replicas": 3, "allow_atomic": true})).await?;
        for seq in 1..=3 {
            assert_eq!(batched(&client, seq, false).await?, "");
            step_down(&client, "S").await?;
        }
        let ack = batched(&client, 4, true).await?;
        assert_eq!(ack, r#"{"stream":"S","seq":4,"batch":"b","count":4}"#);
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_failed_handover_loses_nothing() -> Outcome {
    run_within(LIMIT, async {
        let servers = cluster_with(3, "", NO_ELECTIONS).await?;
        let client = servers[0].client().await?;
        create(&client, "S", json!({"num_replicas": 3, "allow_atomic": true})).await?;
        hand_to(&client, "STREAM.LEADER.STEPDOWN.S", "n1").await?;
        let flows = [
            ("S.watched", client.clone()),
            ("S.traced", servers[1].client().await?),
        ];
        let _watchers = watch(&servers).await?;
        let failure = async {
            assert_eq!(batched(&client, 1, false).await?, "");
            servers[2].signal(Signal::STOP)?;
            client.request("S.unreplicated", "".into()).await?;
            let request = r#"{"placement":{"preferred":"n3"}}"#;
            let answer = api(&client, "STREAM.LEADER.STEPDOWN.S", request).await?;
            assert_eq!(answer["error"]["err_code"], 10005, "{answer}");
            let ack = batched(&client, 2, true).await?;
            assert!(ack.ends_with(r#""count":2}"#), "{ack}");
            servers[2].signal(Signal::CONT)
        };
        assert_complete(&flows, &run_flows(&client, &flows, failure).await?);
        Ok(())
    })
}
