//! Order per key and dead letters in a cluster: permissions across routes, policies after a restore, and a
//! consumer's leader that is killed.

use std::collections::BTreeMap;
use std::time::Duration;

use async_nats::{Client, ConnectOptions};
use futures_util::StreamExt as _;
use natterjack_tests::{
    Outcome, Server, cluster, eventually, is_original, patient, restore, run_within, snapshot,
};
use serde_json::json;

const LIMIT: Duration = Duration::from_secs(60);
const KEYS: u64 = 3;
const MESSAGES: u64 = 90;
const USERS: &str = r#"no_auth_user: admin
authorization { users: [ { user: admin, password: p }, { user: app, password: p, permissions: { publish: { deny: "dead.secret" } } } ] }"#;

async fn connect(server: &Server, user: &str) -> Outcome<Client> {
    Ok(ConnectOptions::with_user_and_password(user.into(), "p".into())
        .connect(server.url())
        .await?)
}

/// A consumer with two replicas, and so with a raft group of its own.
fn consumer(dead_letter: &str) -> String {
    let metadata = json!({"natterjack.order_by": "subject", "natterjack.dead_letter": dead_letter});
    let config = json!({"durable_name": "c", "ack_policy": "explicit", "ack_wait": 1_000_000_000, "num_replicas": 2, "metadata": metadata});
    json!({"stream_name": "S", "config": config}).to_string()
}

/// Works until `until` has been delivered for all keys, and terminates every tenth message. `last` has the latest message
/// of each key.
async fn work(client: &Client, last: &mut BTreeMap<u64, u64>, until: u64) -> Outcome {
    let inbox = client.new_inbox();
    let mut messages = client.subscribe(inbox.clone()).await?;
    while last.len() < usize::try_from(KEYS)? || last.values().any(|n| *n + KEYS <= until) {
        let pull = r#"{"batch":1,"expires":400000000}"#;
        client
            .publish_with_reply("$JS.API.CONSUMER.MSG.NEXT.S.c", inbox.clone(), pull.into())
            .await?;
        let next = tokio::time::timeout(Duration::from_millis(500), messages.next()).await;
        let Some((reply, payload)) = next.ok().flatten().and_then(|m| Some((m.reply?, m.payload))) else {
            continue;
        };
        let n: u64 = std::str::from_utf8(&payload)?.parse()?;
        let before = last.insert(n % KEYS, n);
        assert!(
            before.map_or(n <= KEYS, |before| n == before || n == before + KEYS),
            "{n} after {before:?}"
        );
        client
            .publish(reply, if n.is_multiple_of(10) { "+TERM" } else { "+ACK" }.into())
            .await?;
    }
    Ok(())
}

#[test]
fn order_and_dead_letters_survive_a_killed_leader() -> Outcome {
    run_within(2 * LIMIT, async {
        if is_original().await? {
            return Ok(());
        }
        let mut servers = cluster(3, USERS).await?;
        let client = connect(&servers[0], "admin").await?;
        for (name, subject) in [("S", "s.*"), ("D", "dead.*")] {
            let config = json!({"name": name, "subjects": [subject], "num_replicas": 3}).to_string();
            patient::api(&client, &format!("STREAM.CREATE.{name}"), &config).await?;
        }
        // Two of the servers are not the stream's leader, which decides.
        for server in &servers {
            let app = connect(server, "app").await?;
            let refused = patient::api(&app, "CONSUMER.CREATE.S.c", &consumer("dead.secret")).await?;
            assert!(refused["error"].to_string().contains("permission"), "{refused}");
            let created = patient::api(&app, "CONSUMER.CREATE.S.c", &consumer("dead.c")).await?;
            assert_eq!(created["name"], "c", "{created}");
        }
        let jetstream = async_nats::jetstream::new(client.clone());
        for n in 1..=MESSAGES {
            patient::fill(&jetstream, &format!("s.{}", n % KEYS), n..=n).await?;
        }
        let mut last = BTreeMap::new();
        work(&client, &mut last, 20).await?;

        let leader = eventually("a consumer leader", LIMIT, || async {
            let info = patient::api(&client, "CONSUMER.INFO.S.c", "").await?;
            Ok(["n1", "n2", "n3"]
                .iter()
                .position(|name| info["cluster"]["leader"] == *name))
        })
        .await?;
        let client = connect(&servers[(leader + 1) % 3], "admin").await?;
        servers[leader].kill().await?;
        servers[leader].restart().await?;
        work(&client, &mut last, MESSAGES).await?;
        eventually("all dead letters", LIMIT, || async {
            let info = patient::api(&client, "STREAM.INFO.D", "").await?;
            let count = info["state"]["messages"].as_u64().unwrap_or(0);
            assert!(count <= MESSAGES / 10, "{count} dead letters");
            Ok((count == MESSAGES / 10).then_some(()))
        })
        .await
    })
}

#[test]
fn a_restored_consumer_gets_the_policies() -> Outcome {
    run_within(2 * LIMIT, async {
        if is_original().await? {
            return Ok(());
        }
        let origin = Server::with_config("").await?;
        let client = origin.client().await?;
        patient::api(&client, "STREAM.CREATE.S", r#"{"name":"S","subjects":["s.*"]}"#).await?;
        let plain = r#"{"stream_name":"S","config":{"durable_name":"c","ack_policy":"explicit"}}"#;
        patient::api(&client, "CONSUMER.CREATE.S.c", plain).await?;
        let (asked, archive) = snapshot(&client).await?;

        let policy = r#"consumer_policies: [ { order_by: subject, dead_letter: "s.loop" } ]"#;
        let servers = cluster(3, policy).await?;
        let client = servers[0].client().await?;
        patient::api(&client, "STREAM.NAMES", "").await?;
        let restored = restore(&client, &asked, &archive).await?;
        assert!(restored["error"].is_null(), "{restored}");
        eventually("the policy, without its loop", LIMIT, || async {
            let info = patient::api(&client, "CONSUMER.EXPLAIN.S.c", "").await?;
            Ok((info["ordering"]["order_by"] == "subject" && info["dead_letters"].is_null()).then_some(()))
        })
        .await
    })
}

#[test]
fn declaring_again_keeps_the_settings_of_a_stream_and_its_consumer() -> Outcome {
    run_within(LIMIT, async {
        if is_original().await? {
            return Ok(());
        }
        let servers = cluster(3, USERS).await?;
        let (admin, app) = (servers[0].client().await?, connect(&servers[1], "app").await?);
        let stream = json!({"name": "S", "subjects": ["s.*"], "num_replicas": 3});
        let mut untiered = stream.clone();
        untiered["metadata"] = json!({"natterjack.tier": "none"});
        patient::api(&admin, "STREAM.CREATE.S", &untiered.to_string()).await?;
        let updated = patient::api(&app, "STREAM.UPDATE.S", &stream.to_string()).await?;
        assert_eq!(updated["config"]["metadata"]["natterjack.tier"], "none");

        let declared = consumer("dead.secret");
        patient::api(&admin, "CONSUMER.CREATE.S.c", &declared).await?;
        let mut request: serde_json::Value = serde_json::from_str(&declared)?;
        request["config"]["metadata"] = json!({});
        for (action, description) in [("create", ""), ("update", "new"), ("", "newer")] {
            (request["action"], request["config"]["description"]) = (json!(action), json!(description));
            let info = patient::api(&app, "CONSUMER.CREATE.S.c", &request.to_string()).await?;
            assert_eq!(
                info["config"]["metadata"]["natterjack.dead_letter"], "dead.secret",
                "{info}"
            );
        }
        Ok(())
    })
}

/// Pulls one message of consumer `c`, and returns its payload and ack subject.
async fn next(client: &Client) -> Outcome<(String, String)> {
    eventually("a delivery", LIMIT, || async {
        let pull = r#"{"batch":1,"expires":400000000}"#;
        let inbox = client.new_inbox();
        let mut messages = client.subscribe(inbox.clone()).await?;
        client
            .publish_with_reply("$JS.API.CONSUMER.MSG.NEXT.S.c", inbox, pull.into())
            .await?;
        let message = tokio::time::timeout(Duration::from_secs(5), messages.next())
            .await
            .ok()
            .flatten();
        Ok(message.and_then(|m| {
            Some((
                String::from_utf8_lossy(&m.payload).into_owned(),
                m.reply?.to_string(),
            ))
        }))
    })
    .await
}

#[test]
fn closes_redrives_and_blocks_reach_the_consumer_from_every_server() -> Outcome {
    run_within(3 * LIMIT, async {
        if is_original().await? {
            return Ok(());
        }
        let mut servers = cluster(3, "").await?;
        let client = servers[0].client().await?;
        for (name, subject) in [("S", "s.*"), ("D", "dead")] {
            let config = json!({"name": name, "subjects": [subject], "num_replicas": 3}).to_string();
            patient::api(&client, &format!("STREAM.CREATE.{name}"), &config).await?;
        }
        let metadata = json!({
            "natterjack.order_by": "subject", "natterjack.dead_letter": "dead",
            "natterjack.on_dead_letter": "block", "natterjack.on_disconnect": "redeliver",
        });
        let config = json!({"durable_name": "c", "ack_policy": "explicit", "ack_wait": 3_600_000_000_000_u64, "metadata": metadata});
        let request = json!({"stream_name": "S", "config": config}).to_string();
        patient::api(&client, "CONSUMER.CREATE.S.c", &request).await?;
        patient::fill(&async_nats::jetstream::new(client.clone()), "s.a", 1..=2).await?;
        // Only the close of each connection can free the message for the next one.
        for server in &servers {
            let worker = server.client().await?;
            assert_eq!(next(&worker).await?.0, "1");
            worker.drain().await?;
        }
        client.request(next(&client).await?.1, "+TERM".into()).await?;
        let letter = eventually("the dead letter", LIMIT, || async {
            let found = patient::api(&client, "STREAM.MSG.GET.D", r#"{"seq":1}"#).await?;
            Ok(found.get("message").cloned())
        })
        .await?;
        let location = json!({"stream": "D", "seq": 1, "time": letter["time"]});
        let redrive =
            json!({"letter": location, "seq": 1, "subject": "s.a", "body": letter["data"]}).to_string();
        for server in &servers {
            let answer = patient::api(&server.client().await?, "STREAM.REDRIVE.S.c", &redrive).await?;
            assert!(
                answer["state"] == "queued" || answer["state"] == "waiting",
                "{answer}"
            );
        }
        let info = patient::api(&client, "CONSUMER.INFO.S.c", "").await?;
        let leader = (0..3)
            .find(|n| info["cluster"]["leader"] == format!("n{}", n + 1))
            .ok_or("no leader")?;
        servers[leader].kill().await?;
        let client = servers[(leader + 1) % 3].client().await?;
        for expected in ["1", "2"] {
            let (payload, reply) = next(&client).await?;
            assert_eq!(payload, expected);
            client.request(reply, "+ACK".into()).await?;
        }
        eventually("the dead letter is deleted", LIMIT, || async {
            let info = patient::api(&client, "STREAM.INFO.D", "").await?;
            Ok((info["state"]["messages"] == 0).then_some(()))
        })
        .await
    })
}
