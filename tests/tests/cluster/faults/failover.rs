//! Mirrors, sources, TTLs, schedules, counters and atomic batches go on when the leader of their stream is killed.

use std::time::Duration;

use async_nats::Client;
use futures_util::StreamExt as _;
use natterjack_tests::{Outcome, api, cluster, eventually, patient, run_within, within};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(120);
const SOON: Duration = Duration::from_secs(30);
/// Time after which a request to the API is repeated.
const ANSWER: Duration = Duration::from_secs(1);
const STREAMS: [&str; 4] = ["S", "COUNTER", "MIRROR", "SOURCED"];

/// Repeats a request until its answer `fits`.
async fn ask_until(client: &Client, call: &str, body: &str, fits: impl Fn(&Value) -> bool) -> Outcome<Value> {
    eventually(call, SOON, || async {
        let answer = within(call, ANSWER, api(client, call, body)).await;
        Ok(answer.ok().filter(&fits))
    })
    .await
}

/// Waits until the numbers of messages by subject in `stream` fit.
async fn holds(client: &Client, stream: &str, fits: impl Fn(&Value) -> bool) -> Outcome {
    let call = format!("STREAM.INFO.{stream}");
    let fits = |info: &Value| fits(&info["state"]["subjects"]);
    ask_until(client, &call, r#"{"subjects_filter":">"}"#, fits).await?;
    Ok(())
}

/// Publishes one message. The ack is `null` for a message inside a batch.
async fn publish(client: &Client, subject: &'static str, headers: &[(&str, &str)]) -> Outcome<Value> {
    let ack = patient::publish(client, subject, headers, "".into()).await?;
    Ok(serde_json::from_slice(&ack).unwrap_or_default())
}

/// Publishes message `n` of a batch of two.
async fn batch(client: &Client, id: &str, n: &str) -> Outcome<Value> {
    let mut headers = vec![("Nats-Batch-Id", id), ("Nats-Batch-Sequence", n)];
    if n == "2" {
        headers.push(("Nats-Batch-Commit", "1"));
    }
    publish(client, "s.batch", &headers).await
}

/// Creates the streams with three replicas.
async fn create_streams(client: &Client) -> Outcome {
    let configs = [
        json!({"subjects": ["s.>"], "allow_msg_ttl": true, "allow_msg_schedules": true, "allow_atomic": true}),
        json!({"subjects": ["n"], "allow_msg_counter": true}),
        json!({"mirror": {"name": "S"}}),
        json!({"sources": [{"name": "S"}]}),
    ];
    for (name, mut config) in STREAMS.into_iter().zip(configs) {
        config["name"] = name.into();
        config["num_replicas"] = 3.into();
        let is_made = |answer: &Value| answer.get("config").is_some();
        ask_until(
            client,
            &format!("STREAM.CREATE.{name}"),
            &config.to_string(),
            is_made,
        )
        .await?;
    }
    Ok(())
}

/// Has n3 lead all streams.
async fn lead_from_n3(client: &Client) -> Outcome {
    for name in STREAMS {
        let call = format!("STREAM.LEADER.STEPDOWN.{name}");
        let preferred = r#"{"placement":{"preferred":"n3"}}"#;
        let leads = |answer: &Value| {
            let refusal = answer["error"]["description"].as_str();
            refusal.is_some_and(|text| text.contains("is already leader"))
        };
        ask_until(client, &call, preferred, leads).await?;
    }
    Ok(())
}

#[test]
fn stream_features_survive_a_kill_of_the_leader() -> Outcome {
    run_within(LIMIT, async {
        let mut servers = cluster(3, "").await?;
        let client = servers[0].client().await?;
        create_streams(&client).await?;
        lead_from_n3(&client).await?;
        batch(&client, "whole", "1").await?;
        assert_eq!(batch(&client, "whole", "2").await?["count"], 2);
        for copy in ["MIRROR", "SOURCED"] {
            holds(&client, copy, |subjects| subjects["s.batch"] == 2).await?;
        }
        // An election may have moved a stream while the copies were awaited.
        lead_from_n3(&client).await?;
        batch(&client, "cut", "1").await?;
        assert_eq!(publish(&client, "n", &[("Nats-Incr", "+5")]).await?["val"], "5");
        assert_eq!(publish(&client, "s.ttl", &[("Nats-TTL", "2s")]).await?["seq"], 3);
        let schedule = [("Nats-Schedule", "@every 1s"), ("Nats-Schedule-Target", "s.due")];
        assert_eq!(publish(&client, "s.plan", &schedule).await?["seq"], 4);

        servers[2].kill().await?;
        for name in STREAMS {
            let is_led = |info: &Value| matches!(info["cluster"]["leader"].as_str(), Some("n1" | "n2"));
            ask_until(&client, &format!("STREAM.INFO.{name}"), "", is_led).await?;
        }
        // The open batch was only in the old leader's memory.
        assert_eq!(batch(&client, "cut", "2").await?["error"]["err_code"], 10176);
        batch(&client, "later", "1").await?;
        assert_eq!(batch(&client, "later", "2").await?["count"], 2);
        assert_eq!(publish(&client, "n", &[("Nats-Incr", "+2")]).await?["val"], "7");
        let goes_on = |subjects: &Value| subjects["s.batch"] == 4 && subjects["s.due"].as_u64() >= Some(3);
        holds(&client, "S", |subjects| {
            goes_on(subjects) && subjects.get("s.ttl").is_none()
        })
        .await?;
        for copy in ["MIRROR", "SOURCED"] {
            holds(&client, copy, goes_on).await?;
        }
        Ok(())
    })
}

#[test]
fn a_fast_batch_continues_after_a_step_down() -> Outcome {
    run_within(LIMIT, async {
        let servers = cluster(3, "").await?;
        let client = servers[0].client().await?;
        api(
            &client,
            "STREAM.CREATE.S",
            r#"{"name":"S","num_replicas":3,"allow_batched":true}"#,
        )
        .await?;
        let mut answers = client.subscribe("loader.>").await?;
        let mut next_answer = async || -> Outcome<Value> {
            let answer = answers.next().await;
            Ok(serde_json::from_slice(&answer.ok_or("no answer")?.payload)?)
        };
        let send = |number: u64, operation: u8| {
            client.publish_with_reply(
                "S",
                format!("loader.dump.50.fail.{number}.{operation}.$FI"),
                "row".into(),
            )
        };
        send(1, 0).await?;
        send(2, 1).await?;
        assert_eq!(next_answer().await?["seq"], 0);
        api(&client, "STREAM.LEADER.STEPDOWN.S", "").await?;
        assert_eq!(next_answer().await?["seq"], 2);
        send(3, 2).await?;
        let end = next_answer().await?;
        assert_eq!((&end["count"], &end["seq"]), (&3.into(), &3.into()), "{end}");
        Ok(())
    })
}
