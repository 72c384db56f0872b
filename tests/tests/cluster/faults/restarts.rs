//! Servers of a cluster that restart after streams were changed: neither an old list of streams nor a new one alters messages.

use std::time::Duration;

use natterjack_tests::patient::{delete, fill};
use natterjack_tests::{Outcome, Server, api, cluster, eventually, run_within, within};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(120);
const SOON: Duration = Duration::from_secs(40);
const ANSWER: Duration = Duration::from_secs(5);
/// Longer than a server takes to act on its list of streams.
const WATCH: Duration = Duration::from_secs(1);

/// Repeats a request until it succeeds.
async fn done(server: &Server, call: &str, body: &str) -> Outcome<Value> {
    let client = server.client().await?;
    eventually(call, SOON, || async {
        let answer: Outcome<Value> = within(call, ANSWER, api(&client, call, body)).await;
        Ok(answer.ok().filter(|answer| answer.get("error").is_none()))
    })
    .await
}

fn config(name: &str, replicas: usize, max_msgs: u64) -> String {
    json!({"name": name, "num_replicas": replicas, "max_msgs": max_msgs}).to_string()
}

/// State of the replica of `name` on `server` itself; null without one.
async fn state(server: &Server, name: &str) -> Outcome<Value> {
    let page = server.page("/jsz?streams=true").await?;
    let (_, page) = page.split_once("\r\n\r\n").ok_or("no head")?;
    let page: Value = serde_json::from_str(page)?;
    let mut streams = page["account_details"][0]["stream_detail"]
        .as_array()
        .into_iter()
        .flatten();
    let stream = streams.find(|stream| stream["name"] == name);
    Ok(stream.map_or(Value::Null, |stream| stream["state"].clone()))
}

/// State of that replica once it has applied message `last`.
async fn state_at(server: &Server, name: &str, last: u64) -> Outcome<Value> {
    eventually("the last message", SOON, || async {
        Ok(state(server, name)
            .await
            .ok()
            .filter(|state| state["last_seq"] == last))
    })
    .await
}

/// Position of the server that leads the stream of this `info`.
fn leader(info: &Value) -> Outcome<usize> {
    let name = info["cluster"]["leader"].as_str().ok_or("no leader")?;
    Ok(name.trim_start_matches('n').parse::<usize>()? - 1)
}

/// Stops all servers, which save their lists of streams, and starts them again.
async fn save_lists(servers: &mut [Server]) -> Outcome {
    for server in &mut *servers {
        server.interrupt().await?;
    }
    for server in servers {
        server.restart().await?;
    }
    Ok(())
}

/// Kills all servers and starts `first` alone: without a quorum it applies nothing behind its saved list.
async fn restart_alone(servers: &mut [Server], first: usize) -> Outcome {
    for server in &mut *servers {
        server.kill().await?;
    }
    servers[first].restart().await
}

#[test]
#[ignore = "slow"]
fn an_old_list_does_not_undo_an_update() -> Outcome {
    run_within(LIMIT, async {
        let mut servers = cluster(3, "").await?;
        let at = leader(&done(&servers[0], "STREAM.CREATE.S", &config("S", 1, 10)).await?)?;
        save_lists(&mut servers).await?;
        done(&servers[at], "STREAM.UPDATE.S", &config("S", 1, 1000)).await?;
        fill(&servers[at].jetstream().await?, "S", 1..=100).await?;
        restart_alone(&mut servers, at).await?;
        state_at(&servers[at], "S", 100).await?;
        let trimmed = eventually("messages go", WATCH, || async {
            Ok((state(&servers[at], "S").await?["messages"] != 100).then_some(()))
        });
        assert!(trimmed.await.is_err(), "the old limit is back");
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn an_old_list_does_not_revive_a_deleted_stream() -> Outcome {
    run_within(LIMIT, async {
        let mut servers = cluster(3, "").await?;
        // Every server has a replica of KEPT, which shows when it has acted on its list.
        done(&servers[0], "STREAM.CREATE.KEPT", &config("KEPT", 3, 10)).await?;
        let at = leader(&done(&servers[0], "STREAM.CREATE.S", &config("S", 1, 10)).await?)?;
        state_at(&servers[at], "KEPT", 0).await?;
        save_lists(&mut servers).await?;
        state_at(&servers[at], "S", 0).await?;
        done(&servers[at], "STREAM.INFO.KEPT", "").await?;
        delete(&servers[at].client().await?, "S").await?;
        let streams = servers[at].dir().join("store/jetstream/streams");
        eventually("only one folder", SOON, || async {
            Ok((std::fs::read_dir(&streams)?.count() == 1).then_some(()))
        })
        .await?;
        restart_alone(&mut servers, at).await?;
        state_at(&servers[at], "KEPT", 0).await?;
        let revived = eventually("the stream is back", WATCH, || async {
            Ok((!state(&servers[at], "S").await?.is_null()).then_some(()))
        });
        assert!(revived.await.is_err(), "it would take messages and lose them");
        Ok(())
    })
}

#[test]
fn a_replica_replays_messages_under_the_limits_of_their_time() -> Outcome {
    run_within(LIMIT, async {
        let mut servers = cluster(3, "").await?;
        let at = leader(&done(&servers[0], "STREAM.CREATE.S", &config("S", 3, 10)).await?)?;
        fill(&servers[at].jetstream().await?, "S", 1..=50).await?;
        done(&servers[at], "STREAM.UPDATE.S", &config("S", 3, 1000)).await?;
        fill(&servers[at].jetstream().await?, "S", 51..=51).await?;
        let follower = (at + 1) % 3;
        state_at(&servers[follower], "S", 51).await?;
        servers[follower].restart().await?;
        for server in &servers {
            assert_eq!(state_at(server, "S", 51).await?["first_seq"], 41);
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn deleted_streams_keep_no_journal_files_after_restarts() -> Outcome {
    /// More than the 16 full files at which the journal asks for checkpoints.
    const RESTARTS: usize = 22;
    run_within(LIMIT, async {
        let mut servers = cluster(3, "").await?;
        let client = servers[0].client().await?;
        // Each start begins a file, which gets entries of a stream.
        for _ in 0..RESTARTS {
            done(&servers[0], "STREAM.CREATE.S", &config("S", 3, 10)).await?;
            state_at(&servers[2], "S", 0).await?;
            delete(&client, "S").await?;
            servers[2].terminate().await?;
            servers[2].restart().await?;
        }
        let journal = servers[2].dir().join("store/jetstream/journal");
        eventually("fewer files than starts", SOON, || async {
            Ok((std::fs::read_dir(&journal)?.count() < RESTARTS).then_some(()))
        })
        .await
    })
}
