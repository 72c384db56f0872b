//! A stream with three replicas goes on without its leader: what was acknowledged is on every server, and publishing is
//! interrupted for a moment only.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::stream::Config;
use data_encoding::BASE64;
use futures_util::StreamExt as _;
use natterjack_tests::patient::{acknowledge, api, retry, store, take};
use natterjack_tests::{Outcome, Server, cluster, eventually, run_within, sequences, settled, within};
use rustix::process::Signal;
use serde_json::{Value, json};

/// Three servers start, elect and serve, on a busy machine.
const LIMIT: Duration = Duration::from_secs(180);
/// Between the loss of a leader and the next acknowledgement.
const FAILOVER: Duration = Duration::from_secs(2);
/// Failovers that must be that quick.
const QUICK: usize = 2;
/// Most kills for them: a stall of the machine makes any one failover slow.
const KILLS_MAX: usize = 4;
/// A publisher asks again after this long.
const ANSWER: Duration = Duration::from_millis(100);
/// A server that comes back has what it missed within this time.
const SOON: Duration = Duration::from_secs(40);

/// Which of `servers` leads the stream.
async fn leader(servers: &[Server], through: &Server) -> Outcome<usize> {
    let client = through.client().await?;
    let named = |info: &Value| {
        let name = info.pointer("/cluster/leader")?.as_str()?.strip_prefix('n')?;
        name.parse::<usize>().ok()?.checked_sub(1)
    };
    let found = eventually("a leader", SOON, || async {
        let info: Outcome<Value> = within("an answer", FAILOVER, api(&client, "STREAM.INFO.S", "")).await;
        Ok(info.ok().as_ref().and_then(named))
    });
    Ok(found.await?.min(servers.len() - 1))
}

/// Publishes `body` until that is acknowledged, as one message however often it is sent. Gives its sequence.
async fn publish(through: &Server, body: u64) -> Outcome<u64> {
    let jetstream = through.jetstream().await?;
    eventually("an acknowledgement", SOON, || async {
        let message = PublishMessage::build()
            .message_id(format!("body-{body}"))
            .payload(body.to_string().into());
        let sent = jetstream.send_publish("S", message).await?;
        let told = tokio::time::timeout(ANSWER, async { sent.await }).await;
        Ok(told.ok().and_then(Result::ok).map(|ack| ack.sequence))
    })
    .await
}

/// Stores `bodies` as decimal text, and gives them by their acknowledged sequences.
async fn fill(through: &Server, bodies: RangeInclusive<u64>) -> Outcome<BTreeMap<u64, u64>> {
    let payloads = bodies.clone().map(|body| body.to_string().into()).collect();
    let stored = store(&through.jetstream().await?, "S", payloads).await?;
    Ok(stored.into_iter().zip(bodies).collect())
}

/// Waits until `server` itself has as many messages as were acknowledged.
async fn has_all(server: &Server, last: u64) -> Outcome {
    eventually("all messages", SOON, || async {
        let page = server.page("/jsz?streams=true").await?;
        let (_, page) = page.split_once("\r\n\r\n").ok_or("no head")?;
        let page: Value = serde_json::from_str(page)?;
        let state = page.pointer("/account_details/0/stream_detail/0/state");
        let is_whole = |state: &&Value| state["messages"] == last && state["last_seq"] == last;
        Ok(state.filter(is_whole).map(drop))
    })
    .await
}

/// Reads every message from the server that leads, each where it was acknowledged.
async fn reads_all(through: &Server, bodies: &BTreeMap<u64, u64>) -> Outcome {
    let client = through.client().await?;
    for (seq, body) in bodies {
        let found = api(&client, "STREAM.MSG.GET.S", &json!({"seq": seq}).to_string()).await?;
        let data = BASE64.encode(body.to_string().as_bytes());
        assert_eq!(found["message"]["data"], data, "message {seq}: {found}");
    }
    Ok(())
}

#[test]
#[ignore = "slow"]
fn a_stream_goes_on_when_its_leader_is_killed() -> Outcome {
    run_within(LIMIT, async {
        let mut servers = cluster(3, "").await?;
        let config = Config {
            name: "S".to_owned(),
            num_replicas: 3,
            ..Config::default()
        };
        let jetstream = servers[0].jetstream().await?;
        let stream = retry("the stream", || jetstream.create_stream(config.clone())).await?;
        let durable = pull::Config {
            durable_name: Some("c".to_owned()),
            ..pull::Config::default()
        };
        retry("the consumer", || stream.create_consumer(durable.clone())).await?;
        let mut bodies = fill(&servers[0], 1..=1000).await?;
        let mut last = 1000;
        let mut taken = 0;
        let mut times: Vec<Duration> = Vec::new();
        while times.iter().filter(|took| **took < FAILOVER).count() < QUICK {
            assert!(times.len() < KILLS_MAX, "nobody took a message for {times:?}");
            let gone = leader(&servers, &servers[0]).await?;
            let other = (gone + 1) % servers.len();
            servers[gone].kill().await?;
            let since = Instant::now();
            bodies.insert(publish(&servers[other], last + 1).await?, last + 1);
            times.push(since.elapsed());
            bodies.extend(fill(&servers[other], last + 2..=last + 100).await?);
            last += 100;
            assert!(
                bodies.keys().copied().eq(1..=last),
                "each has a sequence of its own"
            );
            let client = servers[other].client().await?;
            let through = async_nats::jetstream::new(client.clone());
            let consumer = retry("the consumer", || through.get_consumer_from_stream("c", "S")).await?;
            let messages = take(&consumer, 20).await?;
            let expected: Vec<u64> = (taken + 1..=taken + 20).collect();
            assert_eq!(sequences(&messages)?, expected);
            for message in &messages {
                acknowledge(&client, message, "+ACK").await?;
            }
            taken += 20;
            // A follower until just now.
            reads_all(&servers[other], &bodies).await?;
            servers[gone].restart().await?;
            for server in &servers {
                has_all(server, last).await?;
            }
        }
        Ok(())
    })
}

#[test]
fn a_suspended_leader_answers_no_get_with_an_old_message() -> Outcome {
    run_within(LIMIT, async {
        let servers = cluster(3, "").await?;
        let config = r#"{"name": "S", "num_replicas": 3}"#;
        api(&servers[0].client().await?, "STREAM.CREATE.S", config).await?;
        publish(&servers[0], 0).await?;
        for round in 1..=3 {
            let old = leader(&servers, &servers[0]).await?;
            let client = servers[old].client().await?;
            let inbox = client.new_inbox();
            let mut answers = client.subscribe(inbox.clone()).await?;
            settled(&client).await?;
            servers[old].signal(Signal::STOP)?;
            let last = publish(&servers[(old + 1) % servers.len()], round).await?;
            let ask = || async {
                let request = r#"{"last_by_subj": "S"}"#.into();
                let sent = client.publish_with_reply("$JS.API.STREAM.MSG.GET.S", inbox.clone(), request);
                sent.await?;
                Outcome::Ok(client.flush().await?)
            };
            // The first request waits in the socket, and is read before the server hears of its successor.
            ask().await?;
            servers[old].signal(Signal::CONT)?;
            let message = loop {
                let Ok(answer) = tokio::time::timeout(ANSWER, answers.next()).await else {
                    ask().await?;
                    continue;
                };
                let answer: Value = serde_json::from_slice(&answer.ok_or("no subscription")?.payload)?;
                // A server without a leader refuses the request.
                if answer["error"]["err_code"] != 10008 {
                    break answer;
                }
            };
            assert_eq!(message["message"]["seq"], last, "{message}");
        }
        Ok(())
    })
}
