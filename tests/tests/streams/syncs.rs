//! Which requests wait for a sync, and how many syncs they cause.

use std::time::Duration;

use async_nats::Client;
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _};
use natterjack_tests::{Outcome, Server, StallingDisk, api, eventually, run_within, settled};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;

const LIMIT: Duration = Duration::from_secs(120);
/// Longest time of a step on a busy machine.
const SOON: Duration = Duration::from_secs(40);

async fn ask(client: &Client, call: &str, request: &Value) -> Outcome<Value> {
    let answer = api(client, call, &request.to_string()).await?;
    assert_eq!(answer.get("error"), None, "{call}");
    Ok(answer)
}

/// Sends a request whose response goes to `responses`.
async fn send(client: &Client, call: &str, request: &Value) -> Outcome {
    let (subject, body) = (format!("$JS.API.{call}"), request.to_string());
    Ok(client
        .publish_with_reply(subject, "responses", body.into())
        .await?)
}

async fn have_begun(disk: &StallingDisk, syncs: u64) -> Outcome {
    eventually("the start of a sync", SOON, || async {
        Ok((disk.syncs() >= syncs).then_some(()))
    })
    .await
}

#[test]
fn the_syncs_of_a_first_start_run_at_once_and_a_memory_stream_needs_none() -> Outcome {
    // The two folders above the new storage directory, and that directory for the server and for the store.
    const SYNCS: u64 = 4;
    run_within(LIMIT, async {
        let disk = StallingDisk::new()?;
        disk.stall()?;
        let resume = async {
            have_begun(&disk, SYNCS).await?;
            disk.resume()
        };
        let (server, ()) = tokio::try_join!(Server::launch(disk.options()), resume)?;
        let client = server.client().await?;
        ask(
            &client,
            "STREAM.CREATE.M",
            &json!({"name": "M", "storage": "memory"}),
        )
        .await?;
        ask(&client, "STREAM.DELETE.M", &json!({})).await?;
        assert_eq!(disk.syncs(), SYNCS);
        Ok(())
    })
}

#[test]
fn readers_are_served_while_other_syncs_hang() -> Outcome {
    run_within(LIMIT, async {
        let disk = StallingDisk::new()?;
        let server = Server::launch(disk.options()).await?;
        let (context, writer) = (server.jetstream().await?, server.client().await?);
        let config = async_nats::jetstream::kv::Config {
            bucket: "K".into(),
            ..Default::default()
        };
        let bucket = context.create_key_value(config).await?;
        bucket.put("key", "value".into()).await?;
        let config = async_nats::jetstream::object_store::Config {
            bucket: "O".into(),
            ..Default::default()
        };
        let objects = context.create_object_store(config).await?;
        objects.put("object", &mut b"content".as_slice()).await?;

        let before = disk.syncs();
        disk.stall()?;
        writer
            .publish_with_reply("$KV.K.other", "responses", "x".into())
            .await?;
        send(&writer, "STREAM.CREATE.S", &json!({"name": "S"})).await?;
        settled(&writer).await?;
        have_begun(&disk, before + 1).await?;

        let keys: Vec<String> = bucket.keys().await?.try_collect().await?;
        assert_eq!(keys, ["key"]);
        let mut watcher = bucket.watch_with_history("key").await?;
        assert_eq!(watcher.try_next().await?.ok_or("no update")?.value, "value");
        let mut content = String::new();
        objects.get("object").await?.read_to_string(&mut content).await?;
        assert_eq!(content, "content");
        let reader = server.client().await?;
        let consumer = json!({"stream_name": "KV_K", "config": {"name": "m", "mem_storage": true}});
        ask(&reader, "CONSUMER.CREATE.KV_K.m", &consumer).await?;
        ask(&reader, "CONSUMER.DELETE.KV_K.m", &json!({})).await?;
        assert_eq!(ask(&reader, "STREAM.NAMES", &json!({})).await?["total"], 2);
        disk.resume()
    })
}

#[test]
fn concurrent_creations_and_deletions_share_syncs() -> Outcome {
    const STREAMS: usize = 20;
    run_within(LIMIT, async {
        let disk = StallingDisk::new()?;
        let server = Server::launch(disk.options()).await?;
        let client = server.client().await?;
        ask(&client, "STREAM.CREATE.first", &json!({"name": "first"})).await?;
        let mut responses = client.subscribe("responses").await?;
        for (verb, field) in [("CREATE", "did_create"), ("DELETE", "success")] {
            let before = disk.syncs();
            disk.stall()?;
            for name in (0..STREAMS).map(|n| format!("S{n}")) {
                let request = if verb == "CREATE" {
                    json!({"name": name})
                } else {
                    json!({})
                };
                send(&client, &format!("STREAM.{verb}.{name}"), &request).await?;
            }
            // The API task starts the changes that it has before it takes the second of these requests.
            for _ in 0..2 {
                ask(&client, "STREAM.INFO.first", &json!({})).await?;
            }
            disk.resume()?;
            for _ in 0..STREAMS {
                let response = responses.next().await.ok_or("no response")?;
                assert_eq!(serde_json::from_slice::<Value>(&response.payload)?[field], true);
            }
            assert!(disk.syncs() <= before + 2, "{verb}: {}", disk.syncs() - before);
        }
        Ok(())
    })
}

/// Sends `configs` as consumers of a new `stream` while syncs hang. Returns the sorted error codes, and the syncs.
async fn create_consumers_at_once(stream: Value, configs: &[Value]) -> Outcome<(Vec<u64>, u64)> {
    let disk = StallingDisk::new()?;
    let server = Server::launch(disk.options()).await?;
    let client = server.client().await?;
    ask(&client, "STREAM.CREATE.S", &stream).await?;
    let mut responses = client.subscribe("responses").await?;
    let before = disk.syncs();
    disk.stall()?;
    for config in configs {
        let call = format!("CONSUMER.CREATE.S.{}", config["name"].as_str().ok_or("no name")?);
        send(
            &client,
            &call,
            &json!({"stream_name": "S", "config": config, "action": "create"}),
        )
        .await?;
    }
    // The stream's task has proposed what it can before it takes the second of these requests.
    for _ in 0..2 {
        ask(&client, "STREAM.INFO.S", &json!({})).await?;
    }
    disk.resume()?;
    let mut codes = Vec::new();
    for _ in configs {
        let response: Value = serde_json::from_slice(&responses.next().await.ok_or("no response")?.payload)?;
        codes.push(response["error"]["err_code"].as_u64().unwrap_or(0));
    }
    codes.sort_unstable();
    Ok((codes, disk.syncs() - before))
}

fn workers(count: usize) -> Vec<Value> {
    let threshold = LIMIT.as_nanos();
    (0..count)
        .map(|n| json!({"name": format!("c{n}"), "ack_policy": "explicit", "inactive_threshold": threshold}))
        .collect()
}

#[test]
fn independent_consumer_creations_share_syncs() -> Outcome {
    run_within(LIMIT, async {
        let (codes, syncs) = create_consumers_at_once(json!({"name": "S"}), &workers(20)).await?;
        assert_eq!(codes, [0; 20]);
        assert!(syncs <= 2, "{syncs}");
        Ok(())
    })
}

#[test]
fn concurrent_consumer_creations_respect_names_limits_and_filters() -> Outcome {
    run_within(LIMIT, async {
        let twins = [workers(2), workers(2)].concat();
        for (stream, configs, expected) in [
            (json!({"name": "S"}), twins, [0, 0, 10148, 10148]),
            (
                json!({"name": "S", "max_consumers": 3}),
                workers(4),
                [0, 0, 0, 10026],
            ),
            (
                json!({"name": "S", "retention": "workqueue"}),
                workers(4),
                [0, 10099, 10099, 10099],
            ),
        ] {
            assert_eq!(create_consumers_at_once(stream, &configs).await?.0, expected);
        }
        Ok(())
    })
}

#[test]
fn pipelined_requests_see_the_result_of_earlier_ones() -> Outcome {
    run_within(LIMIT, async {
        let server = Server::start().await?;
        let client = server.client().await?;
        let on = |name: &str| json!({"name": name, "subjects": ["shared"]}).to_string();
        let calls = [
            ("STREAM.CREATE.A", on("A")),
            ("STREAM.CREATE.B", on("B")),
            ("STREAM.DELETE.A", String::new()),
            ("STREAM.CREATE.B", on("B")),
            ("STREAM.NAMES", String::new()),
            ("STREAM.CREATE.C", json!({"name": "C"}).to_string()),
            ("STREAM.PURGE.C", String::new()),
            ("STREAM.DELETE.B", String::new()),
            ("STREAM.DELETE.B", String::new()),
        ];
        let answers = try_join_all(calls.iter().map(|(call, body)| api(&client, call, body))).await?;
        let codes: Vec<u64> = answers
            .iter()
            .map(|a| a["error"]["err_code"].as_u64().unwrap_or(0))
            .collect();
        assert_eq!(codes, [0, 10065, 0, 0, 0, 0, 0, 0, 10059]);
        assert_eq!(answers[4]["streams"], json!(["B"]));
        Ok(())
    })
}

#[test]
fn an_orderly_stop_keeps_unconfirmed_acks() -> Outcome {
    run_within(LIMIT, async {
        let mut server = Server::start().await?;
        let client = server.client().await?;
        ask(&client, "STREAM.CREATE.S", &json!({"name": "S"})).await?;
        let consumer = json!({"stream_name": "S", "config": {"durable_name": "c", "ack_policy": "explicit"}});
        ask(&client, "CONSUMER.CREATE.S.c", &consumer).await?;
        client.request("S", "x".into()).await?;
        let mut pulled = client.subscribe("responses").await?;
        send(&client, "CONSUMER.MSG.NEXT.S.c", &json!({"batch": 1})).await?;
        let message = pulled.next().await.ok_or("no message")?;
        client
            .publish(message.reply.ok_or("no ack subject")?, "+ACK".into())
            .await?;
        settled(&client).await?;
        server.terminate().await?;
        server.restart().await?;
        let info = ask(&server.client().await?, "CONSUMER.INFO.S.c", &json!({})).await?;
        assert_eq!(info["ack_floor"]["stream_seq"], 1, "{info}");
        Ok(())
    })
}
