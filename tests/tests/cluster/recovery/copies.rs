//! Servers that lack what logs have no more take it over from others: new replicas of old streams, new servers of old clusters.

use std::time::Duration;

use async_nats::Client;
use async_nats::jetstream::Context;
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::publish::PublishAck;
use async_nats::jetstream::stream::Config;
use futures_util::future::try_join_all;
use natterjack_tests::patient::{acknowledge, api, fill, retry, store, take, until_accepted};
use natterjack_tests::{
    Outcome, Server, cluster, durable, eventually, led, newcomer, newcomer_config, run_within, within,
};
use rustix::process::Signal;
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(120);
/// A copy is there within this time, on a busy machine.
const SOON: Duration = Duration::from_secs(40);
/// The leader answers requests within this time.
const ANSWER: Duration = Duration::from_millis(500);
/// Larger than what is left in a log behind a checkpoint.
const PAYLOAD: usize = 64 * 1024;

/// Waits until each of `servers` has the stream with `messages` up to `last`.
async fn have(servers: &[Server], messages: u64, last: u64) -> Outcome {
    for server in servers {
        eventually("all messages", SOON, || async {
            let page = server.page("/jsz?streams=true").await?;
            let (_, page) = page.split_once("\r\n\r\n").ok_or("no head")?;
            let page: Value = serde_json::from_str(page)?;
            let state = page.pointer("/account_details/0/stream_detail/0/state");
            let is_whole = |state: &&Value| state["messages"] == messages && state["last_seq"] == last;
            Ok(state.filter(is_whole).map(drop))
        })
        .await?;
    }
    Ok(())
}

async fn configure(server: &Server, verb: &str, config: Value) -> Outcome<Value> {
    let client = server.client().await?;
    let name = config["name"].as_str().ok_or("no name")?.to_owned();
    let answer = api(&client, &format!("STREAM.{verb}.{name}"), &config.to_string()).await?;
    assert_eq!(answer.get("error"), None);
    Ok(answer)
}

/// Pauses `server`, and has a request that places a stream on it accepted. The request is refused if it comes so late that the
/// server counts as offline; then the server resumes, and both steps are repeated.
async fn place_on_paused(server: &Server, client: &Client, call: &str, body: &Value) -> Outcome<Value> {
    until_accepted(call, || async {
        server.signal(Signal::STOP)?;
        let answer = api(client, call, &body.to_string()).await?;
        if answer.get("error").is_none() {
            return Outcome::Ok(answer);
        }
        server.signal(Signal::CONT)?;
        led(server).await?;
        Err(answer.to_string().into())
    })
    .await
}

/// Publishes the message with the id `seen`.
async fn publish_seen(jetstream: &Context) -> Outcome<PublishAck> {
    retry("an acknowledgement", || async {
        let message = PublishMessage::build().message_id("seen");
        jetstream.send_publish("S", message).await?.await
    })
    .await
}

#[test]
#[ignore = "slow"]
fn a_new_replica_takes_an_old_stream_over() -> Outcome {
    run_within(LIMIT, async {
        let mut servers = cluster(3, "").await?;
        let jetstream = servers[0].jetstream().await?;
        let config = Config {
            name: "S".to_owned(),
            duplicate_window: Duration::from_secs(600),
            ..Config::default()
        };
        let client = servers[0].client().await?;
        let stream = retry("the stream", || jetstream.create_stream(config.clone())).await?;
        let consumer = retry("the consumer", || stream.create_consumer(durable())).await?;
        publish_seen(&jetstream).await?;
        // More than one checkpoint, so that the log begins behind the first messages.
        let payload = vec![7; PAYLOAD];
        for _ in 0..70 {
            store(&jetstream, "S", vec![payload.clone().into(); 20]).await?;
        }
        for message in take(&consumer, 20).await? {
            acknowledge(&client, &message, "+ACK").await?;
        }
        for seq in [1, 5, 6, 700] {
            api(&client, "STREAM.MSG.DELETE.S", &json!({"seq": seq}).to_string()).await?;
        }
        configure(
            &servers[0],
            "UPDATE",
            json!({"name": "S", "num_replicas": 3, "duplicate_window": 600_000_000_000_u64}),
        )
        .await?;
        have(&servers, 1397, 1401).await?;
        let logs = servers.iter().map(Server::log).collect::<Outcome<Vec<_>>>()?;
        let taken = logs
            .iter()
            .filter(|log| log.contains("from another server"))
            .count();
        assert!(taken > 0, "the log had everything: this shows nothing");
        // They are replicas like any other: whoever was there first can go.
        fill(&jetstream, "S", 1..=10).await?;
        have(&servers, 1407, 1411).await?;
        let info = eventually("current replicas", SOON, || async {
            let info = has(&client, "S", 1407).await?;
            let replicas = info["cluster"]["replicas"].as_array().into_iter().flatten();
            let current = replicas.filter(|replica| replica["current"] == true).count();
            Ok((current == 2).then_some(info))
        })
        .await?;
        let leader = info.pointer("/cluster/leader").and_then(Value::as_str);
        let gone = leader.and_then(|name| name.strip_prefix('n')?.parse::<usize>().ok());
        let gone = gone.ok_or("no leader")? - 1;
        servers[gone].kill().await?;
        let other = servers[(gone + 1) % 3].jetstream().await?;
        let consumer = eventually("the consumer", SOON, || async {
            Ok(other.get_consumer_from_stream("worker", "S").await.ok())
        })
        .await?;
        let next = take(&consumer, 1).await?;
        assert_eq!(
            next[0].info()?.stream_sequence,
            21,
            "what was acknowledged stays so"
        );
        let ack = publish_seen(&other).await?;
        assert_eq!((ack.duplicate, ack.sequence), (true, 1), "ids are known as well");
        for server in &servers {
            let recoveries = server.log()?.matches("'$G > S' finished recovery").count();
            assert!(recoveries <= 1, "installing a snapshot does not end a recovery");
        }
        Ok(())
    })
}

/// Creates stream `n` in round 0, and changes it in later ones. A change costs far less than opening or closing a replica.
async fn turn(client: &Client, round: usize, n: usize) -> Outcome {
    let (name, verb) = (format!("T{n}"), if round == 0 { "CREATE" } else { "UPDATE" });
    let config = json!({"name": name, "storage": "memory", "description": round.to_string()}).to_string();
    let answer = api(client, &format!("STREAM.{verb}.{name}"), &config).await?;
    assert_eq!(answer.get("error"), None);
    Ok(())
}

#[test]
#[ignore = "slow"]
fn a_new_server_takes_the_list_of_streams_over() -> Outcome {
    // On a busy machine, the updates alone take two minutes.
    run_within(LIMIT * 3, async {
        let servers = cluster(3, "").await?;
        let client = servers[0].client().await?;
        configure(&servers[0], "CREATE", json!({"name": "KEPT"})).await?;
        // After so many changes the list is written down, and its log goes.
        for round in 0..110 {
            try_join_all((0..10).map(|n| turn(&client, round, n))).await?;
        }
        for server in &servers {
            eventually("a log without its beginning", SOON, || async {
                let page = server.page("/raftz").await?;
                let (_, page) = page.split_once("\r\n\r\n").ok_or("no head")?;
                let page: Value = serde_json::from_str(page)?;
                let first = page.pointer("/$SYS/_meta_/wal/first_seq").and_then(Value::as_u64);
                Ok(first.filter(|first| *first > 1).map(drop))
            })
            .await?;
        }
        let fourth = newcomer(&servers, 4, "server_tags: [new]").await?;
        let made = eventually("a stream on the new server", SOON, || async {
            let placed = json!({"name": "HERE", "placement": {"tags": ["new"]}}).to_string();
            let answer = api(&client, "STREAM.CREATE.HERE", &placed).await?;
            Ok(answer.pointer("/cluster/leader").cloned())
        });
        assert_eq!(made.await?, "n4");
        assert!(
            fourth
                .log()?
                .contains("The meta state is behind the leader's purged log"),
            "the log had everything"
        );
        Ok(())
    })
}

#[test]
fn a_stream_is_served_while_the_server_it_moves_to_stands_still() -> Outcome {
    run_within(LIMIT, async {
        let servers = cluster(3, "server_tags: [old]").await?;
        let fourth = newcomer(&servers, 4, "server_tags: [new]").await?;
        let placed = |name: &str, tag: &str| json!({"name": name, "placement": {"tags": [tag]}});
        let client = servers[0].client().await?;
        let first = placed("T", "new").to_string();
        eventually("a fourth server", SOON, || async {
            let made = api(&client, "STREAM.CREATE.T", &first).await?;
            Ok(made.get("error").is_none().then_some(()))
        })
        .await?;
        configure(&servers[0], "CREATE", placed("S", "old")).await?;
        let moving = place_on_paused(&fourth, &client, "STREAM.UPDATE.S", &placed("S", "new")).await?;
        assert_eq!(
            moving["cluster"]["desired"]["replicas"][0]["name"], "n4",
            "{moving}"
        );
        eventually("a server that is away", SOON, || async {
            let info = has(&client, "S", 0).await?;
            Ok((info["cluster"]["desired"]["status"]["type"] == "quorum").then_some(()))
        })
        .await?;
        fill(&servers[0].jetstream().await?, "S", 1..=20).await?;
        fourth.signal(Signal::CONT)?;
        let moved = eventually("the new server", SOON, || async {
            let info = has(&client, "S", 20).await?;
            Ok((info["cluster"] == json!({"name": "C1", "leader": "n4"})).then_some(()))
        })
        .await;
        if moved.is_err() {
            let info = api(&client, "STREAM.INFO.S", "").await;
            let group = fourth.page("/raftz?acc=%24G").await;
            return Err(format!("{moved:?}: {info:?}\n{group:?}").into());
        }
        Ok(())
    })
}

#[test]
fn a_move_outlives_restarts_of_both_servers_and_the_loss_of_the_new_disk() -> Outcome {
    run_within(LIMIT, async {
        let mut servers = cluster(3, "server_tags: [old]").await?;
        let mut fourth = newcomer(&servers, 4, "server_tags: [new]").await?;
        let placed = |name: &str, tag: &str| json!({"name": name, "placement": {"tags": [tag]}});
        let client = fourth.client().await?;
        let first = placed("T", "new").to_string();
        eventually("a fourth server", SOON, || async {
            let made = within("an answer", ANSWER, api(&client, "STREAM.CREATE.T", &first)).await;
            Ok(made.ok().filter(|made| made.get("error").is_none()))
        })
        .await?;
        let made = configure(&servers[0], "CREATE", placed("S", "old")).await?;
        let name = made["cluster"]["leader"].as_str().ok_or("no leader")?;
        let old = name.trim_start_matches('n').parse::<usize>()? - 1;
        fill(&servers[0].jetstream().await?, "S", 1..=20).await?;
        let through = servers[0].client().await?;
        place_on_paused(&fourth, &through, "STREAM.UPDATE.S", &placed("S", "new")).await?;
        fourth.kill().await?;
        std::fs::remove_dir_all(fourth.dir().join("store"))?;
        servers[old].restart().await?;
        fourth.restart().await?;
        let client = fourth.client().await?;
        eventually("the new server", SOON, || async {
            let info = has(&client, "S", 20).await?;
            Ok((info["cluster"] == json!({"name": "C1", "leader": "n4"})).then_some(()))
        })
        .await
    })
}

#[test]
fn a_move_is_taken_back_while_it_is_under_way() -> Outcome {
    run_within(LIMIT, async {
        let servers = cluster(3, "").await?;
        let fourth = newcomer(&servers, 4, "server_tags: [new]").await?;
        let client = servers[0].client().await?;
        configure(&servers[0], "CREATE", json!({"name": "S", "num_replicas": 3})).await?;
        fill(&servers[0].jetstream().await?, "S", 1..=20).await?;
        let before = members(&client).await?;
        let none = api(&client, "STREAM.CANCEL_MOVE.S", "").await?;
        assert_eq!(none["error"]["err_code"], 10129);
        eventually("a fourth server", SOON, || async {
            let page = servers[0].page("/jsz").await?;
            let (_, page) = page.split_once("\r\n\r\n").ok_or("no head")?;
            let page: Value = serde_json::from_str(page)?;
            let others = page.pointer("/meta_cluster/replicas").and_then(Value::as_array);
            let is_there = |peer: &Value| peer["name"] == "n4" && peer["offline"] != true;
            Ok(others.is_some_and(|all| all.iter().any(is_there)).then_some(()))
        })
        .await?;
        // The new server stands still, so that the stream cannot get there.
        let evacuated = json!({"peer": before[0]});
        let asked = place_on_paused(&fourth, &client, "STREAM.PEER.REMOVE.S", &evacuated).await?;
        assert_eq!(asked["success"], true, "{asked}");
        let scaled = api(&client, "STREAM.UPDATE.S", r#"{"name":"S","num_replicas":1}"#).await?;
        assert_eq!(scaled["error"]["err_code"], 10124, "{scaled}");
        let second = api(&client, "ACCOUNT.STREAM.MOVE.$G.S", "").await?;
        assert_eq!(second["error"]["err_code"], 10124, "{second}");
        // The meta leader has answered; the stream's leader may learn of the move later.
        let moving = eventually("the move", SOON, || async {
            let info = has(&client, "S", 20).await?;
            Ok(info["cluster"].get("desired").is_some().then_some(info))
        })
        .await?;
        let (group, wanted) = (&moving["cluster"], &moving["cluster"]["desired"]);
        assert_eq!(wanted["origin"]["replicas"], 3, "{group}");
        assert!(wanted["replicas"].to_string().contains("n4"), "{group}");
        let mut replicas = group["replicas"].as_array().into_iter().flatten();
        assert!(
            replicas.any(|peer| peer["name"] == "n4" && peer["current"] == false),
            "{group}"
        );
        let back = api(&client, "STREAM.CANCEL_MOVE.S", "").await?;
        assert_eq!(back["state"]["messages"], 20, "{back}");
        fourth.signal(Signal::CONT)?;
        eventually("the servers it had", SOON, || async {
            Ok((members(&client).await? == before).then_some(()))
        })
        .await?;
        has(&client, "S", 20).await?;
        let over = api(&client, "STREAM.CANCEL_MOVE.S", "").await?;
        assert_eq!(over["error"]["err_code"], 10129);
        Ok(())
    })
}

/// Names of the servers of the stream, sorted.
async fn members(client: &Client) -> Outcome<Vec<String>> {
    let info = api(client, "STREAM.INFO.S", "").await?;
    let replicas = info["cluster"]["replicas"].as_array().into_iter().flatten();
    let names = replicas
        .map(|replica| &replica["name"])
        .chain([&info["cluster"]["leader"]]);
    let mut names: Vec<String> = names
        .filter_map(|name| name.as_str().map(str::to_owned))
        .collect();
    names.sort();
    Ok(names)
}

/// Waits until the cluster says that a stream has so many messages. Nobody answers while it has no leader.
async fn has(client: &Client, name: &str, messages: u64) -> Outcome<Value> {
    let subject = format!("STREAM.INFO.{name}");
    eventually("all messages", SOON, || async {
        let info = within("an answer", ANSWER, api(client, &subject, "")).await;
        Ok(info.ok().filter(|info| info["state"]["messages"] == messages))
    })
    .await
}

#[test]
#[ignore = "slow"]
fn a_server_brings_its_streams_into_a_cluster() -> Outcome {
    run_within(LIMIT, async {
        let mut alone = Server::start().await?;
        let jetstream = alone.jetstream().await?;
        let config = Config {
            name: "OLD".to_owned(),
            subjects: vec!["old.>".to_owned()],
            ..Config::default()
        };
        let stream = jetstream.create_stream(config.clone()).await?;
        fill(&jetstream, "old.a", 1..=500).await?;
        let consumer = stream.create_consumer(durable()).await?;
        for message in take(&consumer, 20).await? {
            message.double_ack().await?;
        }
        // The list has the configuration that a stream was made with, its log the present one.
        let changed = Config {
            description: Some("as it is".to_owned()),
            ..config
        };
        jetstream.update_stream(changed).await?;
        jetstream.create_stream("EMPTY").await?;
        alone.interrupt().await?;
        let servers = cluster(3, "").await?;
        alone.reconfigure(&newcomer_config(&servers, 4, "").await?);
        alone.restart().await?;
        let client = servers[0].client().await?;
        let info = has(&client, "OLD", 500).await?;
        assert_eq!(info["config"]["description"], "as it is");
        configure(
            &servers[0],
            "UPDATE",
            json!({"name": "OLD", "subjects": ["old.>"], "num_replicas": 3}),
        )
        .await?;
        let through = servers[0].jetstream().await?;
        fill(&through, "old.a", 501..=510).await?;
        let consumer = retry("the consumer", || {
            through.get_consumer_from_stream("worker", "OLD")
        })
        .await?;
        let next = take(&consumer, 1).await?;
        assert_eq!(next[0].info()?.stream_sequence, 21);
        fill(&through, "EMPTY", 1..=3).await?;
        // Once more, from what the cluster knows.
        alone.restart().await?;
        has(&client, "OLD", 510).await?;
        Ok(())
    })
}
