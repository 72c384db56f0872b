//! Consumers with fewer replicas than their stream, which have raft groups of their own.

use std::ops::RangeInclusive;

use async_nats::Client;
use async_nats::jetstream::consumer::{Consumer, pull};
use natterjack_tests::patient::{acknowledge, fill, retry, take};
use natterjack_tests::{Outcome, Server, eventually, healthy, run_within, sequences, settled};
use serde_json::{Value, json};

use crate::faults::outages::{
    LIMIT, SOON, advisory, ask_until, code, durable, is_done, names, page, position, stream, whole_cluster,
};

const INFO: &str = "CONSUMER.INFO.S.own";

/// Pages of the consumers' groups with a member on `server`.
async fn members(server: &Server) -> Outcome<Vec<Value>> {
    let groups = page(server, "/raftz?acc=A").await?;
    let groups = groups["A"].as_object().into_iter().flatten();
    let of_consumers = groups.filter(|(name, _)| name.starts_with("C-"));
    Ok(of_consumers.map(|(_, group)| group.clone()).collect())
}

/// Waits until the servers that the consumer's info names, and no other `running` ones, have its group and a leader. Gives
/// their positions, the leader first.
async fn grouped(servers: &[Server], running: &[usize], size: usize) -> Outcome<Vec<usize>> {
    let client = servers[running[0]].client().await?;
    eventually("the consumer's group", SOON, || async {
        let is_led = |info: &Value| info["cluster"]["leader"].is_string();
        let info = ask_until(&client, INFO, &Value::Null, is_led).await?;
        let named: Vec<usize> = names(&info).into_iter().map(position).collect::<Outcome<_>>()?;
        for at in running {
            let states: Vec<Value> = members(&servers[*at])
                .await?
                .iter()
                .map(|m| m["state"].clone())
                .collect();
            let expected = match named.iter().position(|named| named == at) {
                Some(0) => json!(["LEADER"]),
                Some(_) => json!(["FOLLOWER"]),
                None => json!([]),
            };
            if json!(states) != expected {
                return Ok(None);
            }
        }
        Ok((named.len() == size).then_some(named))
    })
    .await
}

/// Starts `count` servers with a stream of 100 messages on all of them, and the consumer `own` with `size` replicas.
async fn begin(count: usize, size: usize) -> Outcome<(Vec<Server>, Vec<usize>)> {
    let servers = whole_cluster(count).await?;
    let all = stream(&servers[0], count).await?;
    fill(&servers[0].jetstream().await?, "S", 4..=100).await?;
    let client = servers[0].client().await?;
    ask_until(&client, "CONSUMER.CREATE.S.own", &durable("own", size), is_done).await?;
    let own = grouped(&servers, &all, size).await?;
    Ok((servers, own))
}

async fn find(server: &Server) -> Outcome<Consumer<pull::Config>> {
    let jetstream = server.jetstream().await?;
    retry("the consumer", || jetstream.get_consumer_from_stream("own", "S")).await
}

/// Takes exactly the messages `seqs`, and has their acks confirmed.
async fn finish(client: &Client, consumer: &Consumer<pull::Config>, seqs: RangeInclusive<u64>) -> Outcome {
    let seqs: Vec<u64> = seqs.collect();
    let messages = take(consumer, seqs.len()).await?;
    assert_eq!(sequences(&messages)?, seqs);
    for message in &messages {
        acknowledge(client, message, "+ACK").await?;
    }
    Ok(())
}

/// The same through `server`, after checking that all earlier messages are acknowledged.
async fn go_on(server: &Server, seqs: RangeInclusive<u64>) -> Outcome {
    let client = server.client().await?;
    let is_led = |info: &Value| info["cluster"]["leader"].is_string();
    let info = ask_until(&client, INFO, &Value::Null, is_led).await?;
    assert_eq!(info["ack_floor"]["stream_seq"], seqs.start() - 1, "{info}");
    finish(&client, &find(server).await?, seqs).await
}

fn others(count: usize, gone: &[usize]) -> Vec<usize> {
    (0..count).filter(|at| !gone.contains(at)).collect()
}

/// Waits until `server` has logs of `count` consumers' groups.
async fn has_logs(server: &Server, count: usize) -> Outcome {
    let folder = server.dir().join("store/jetstream/groups");
    eventually("the folders of groups", SOON, || async {
        // Two are those of the lists of streams.
        Ok((std::fs::read_dir(&folder)?.count() == count + 2).then_some(()))
    })
    .await
}

#[test]
#[ignore = "slow"]
fn a_group_outlives_its_leader_and_a_kill_of_all_servers() -> Outcome {
    run_within(LIMIT, async {
        let (mut servers, own) = begin(5, 3).await?;
        go_on(&servers[0], 1..=20).await?;
        servers[own[0]].kill().await?;
        let running = others(5, &own[..1]);
        let mut after = grouped(&servers, &running, 3).await?;
        go_on(&servers[running[0]], 21..=40).await?;
        for at in running {
            servers[at].kill().await?;
        }
        for server in &mut servers {
            server.restart().await?;
        }
        go_on(&servers[0], 41..=60).await?;
        after.retain(|at| !own.contains(at));
        assert!(after.is_empty(), "the members stay");
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_group_goes_on_while_its_stream_has_no_quorum() -> Outcome {
    run_within(LIMIT, async {
        let (mut servers, own) = begin(4, 2).await?;
        let (client, consumer) = (servers[own[1]].client().await?, find(&servers[own[1]]).await?);
        for at in others(4, &own) {
            servers[at].kill().await?;
        }
        let has_no_leader = |info: &Value| is_done(info) && info["cluster"]["leader"].is_null();
        ask_until(&client, "STREAM.INFO.S", &Value::Null, has_no_leader).await?;
        finish(&client, &consumer, 1..=20).await?;
        for at in others(4, &own) {
            servers[at].restart().await?;
        }
        go_on(&servers[own[0]], 21..=30).await
    })
}

#[test]
#[ignore = "slow"]
fn a_group_without_a_quorum_stalls_until_its_lost_server_is_removed() -> Outcome {
    run_within(LIMIT, async {
        let (mut servers, own) = begin(3, 2).await?;
        let client = servers[own[1]].client().await?;
        let mut lost = client
            .subscribe("$JS.EVENT.ADVISORY.CONSUMER.QUORUM_LOST.S.*")
            .await?;
        settled(&client).await?;
        go_on(&servers[own[1]], 1..=20).await?;
        let has_applied = |leader: &Value, other: &Value| leader["committed"] == other["applied"];
        eventually("the last commit", SOON, || async {
            let (leader, other) = (members(&servers[own[0]]).await?, members(&servers[own[1]]).await?);
            Ok(leader
                .first()
                .zip(other.first())
                .filter(|(a, b)| has_applied(a, b))
                .map(drop))
        })
        .await?;
        servers[own[0]].kill().await?;
        let told = advisory(&mut lost).await?;
        assert_eq!(
            (&told["consumer"], told["replicas"].as_array().map(Vec::len)),
            (&json!("own"), Some(2))
        );
        assert_eq!(code(&client, INFO, &Value::Null).await?, 10008);
        let gone = json!({"peer": format!("n{}", own[0] + 1)});
        ask_until(&client, "CONSUMER.PEER.REMOVE.S.own", &gone, is_done).await?;
        let next = grouped(&servers, &others(3, &own[..1]), 2).await?;
        assert!(!next.contains(&own[0]));
        go_on(&servers[own[1]], 21..=40).await?;
        servers[own[0]].restart().await?;
        has_logs(&servers[own[0]], 0).await
    })
}

#[test]
fn step_downs_resets_and_updates_keep_the_position() -> Outcome {
    run_within(LIMIT, async {
        let (servers, own) = begin(3, 2).await?;
        let (client, all) = (servers[0].client().await?, others(3, &[]));
        let prefer = |at: usize| json!({"placement": {"preferred": format!("n{}", at + 1)}});
        let step_down = "CONSUMER.LEADER.STEPDOWN.S.own";
        assert_eq!(
            code(&client, step_down, &prefer(others(3, &own)[0])).await?,
            10005
        );
        for (to, first) in [(own[1], 1), (own[0], 11), (own[1], 21)] {
            eventually("another leader", SOON, || async {
                code(&client, step_down, &prefer(to)).await?;
                Ok((grouped(&servers, &all, 2).await?[0] == to).then_some(()))
            })
            .await?;
            go_on(&servers[0], first..=first + 9).await?;
        }
        let reset = ask_until(&client, "CONSUMER.RESET.S.own", &Value::Null, is_done).await?;
        assert_eq!(reset["reset_seq"], 31);
        grouped(&servers, &all, 2).await?;
        go_on(&servers[0], 31..=40).await?;
        ask_until(&client, "CONSUMER.CREATE.S.own", &durable("own", 3), is_done).await?;
        for server in &servers {
            has_logs(server, 0).await?;
        }
        go_on(&servers[0], 41..=50).await?;
        ask_until(&client, "CONSUMER.CREATE.S.own", &durable("own", 2), is_done).await?;
        let own = grouped(&servers, &all, 2).await?;
        has_logs(&servers[own[1]], 1).await?;
        go_on(&servers[0], 51..=60).await?;
        ask_until(&client, "CONSUMER.DELETE.S.own", &Value::Null, is_done).await?;
        has_logs(&servers[own[1]], 0).await
    })
}

#[test]
fn a_group_follows_its_stream_to_fewer_servers() -> Outcome {
    run_within(LIMIT, async {
        let (servers, _) = begin(4, 2).await?;
        let client = servers[0].client().await?;
        go_on(&servers[0], 1..=20).await?;
        let three = json!({"name": "S", "num_replicas": 3});
        ask_until(&client, "STREAM.UPDATE.S", &three, is_done).await?;
        let is_moved = |info: &Value| names(info).len() == 3 && info["cluster"]["desired"].is_null();
        ask_until(&client, "STREAM.INFO.S", &Value::Null, is_moved).await?;
        let gone = grouped(&servers, &others(4, &[]), 2).await?[0];
        go_on(&servers[0], 21..=40).await?;
        let peer = json!({"peer": format!("n{}", gone + 1)});
        ask_until(&client, "STREAM.PEER.REMOVE.S", &peer, is_done).await?;
        has_logs(&servers[gone], 0).await?;
        assert!(!grouped(&servers, &others(4, &[]), 2).await?.contains(&gone));
        go_on(&servers[0], 41..=60).await?;
        ask_until(&client, "STREAM.DELETE.S", &Value::Null, is_done).await?;
        for server in &servers {
            has_logs(server, 0).await?;
        }
        Ok(())
    })
}

#[test]
fn a_member_with_a_new_disk_catches_up_and_leads() -> Outcome {
    run_within(LIMIT, async {
        let (mut servers, own) = begin(4, 3).await?;
        go_on(&servers[0], 1..=20).await?;
        servers[own[1]].kill().await?;
        std::fs::remove_dir_all(servers[own[1]].dir().join("store"))?;
        go_on(&servers[own[0]], 21..=40).await?;
        servers[own[1]].restart().await?;
        healthy(&servers[own[1]]).await?;
        let client = servers[own[0]].client().await?;
        let prefer = json!({"placement": {"preferred": format!("n{}", own[1] + 1)}});
        eventually("the new disk leads", SOON, || async {
            code(&client, "CONSUMER.LEADER.STEPDOWN.S.own", &prefer).await?;
            Ok((grouped(&servers, &others(4, &[]), 3).await?[0] == own[1]).then_some(()))
        })
        .await?;
        go_on(&servers[own[0]], 41..=60).await
    })
}
