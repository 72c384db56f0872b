//! Findings about consumers.

use async_nats::{Client, Message};
use futures_util::StreamExt as _;
use natterjack_findings::rules;
use natterjack_jsapi::extensions::LOOK_AHEAD;
use natterjack_tests::{Outcome, Server, cli_binary, eventually, finish};
use serde_json::{Value, json};

use super::{LIMIT, add_consumer, add_stream, page, read, repeat, request, run, see, see_nothing, start};

const SECOND: u64 = 1_000_000_000;

/// A server with the stream S of `count` messages.
async fn filled(count: usize) -> Outcome<(Server, Client)> {
    let server = start().await?;
    let client = server.client().await?;
    add_stream(&client, "S", json!({"storage": "memory"})).await?;
    repeat(&server, "PUB S 0\r\n\r\n", count).await?;
    Ok((server, client))
}

async fn pull(client: &Client, consumer: &str, count: usize) -> Outcome<Vec<Message>> {
    let inbox = client.new_inbox();
    let messages = client.subscribe(inbox.clone()).await?;
    let subject = format!("$JS.API.CONSUMER.MSG.NEXT.S.{consumer}");
    client
        .publish_with_reply(subject, inbox, count.to_string().into())
        .await?;
    Ok(messages.take(count).collect().await)
}

async fn answer(client: &Client, messages: Vec<Message>, text: &'static str) -> Outcome {
    for message in messages {
        client
            .request(message.reply.ok_or("no ack subject")?, text.into())
            .await?;
    }
    Ok(())
}

fn with_settings(settings: &[(&str, &str)]) -> Value {
    let metadata = settings
        .iter()
        .map(|(name, value)| (format!("natterjack.{name}"), json!(value)));
    json!({"metadata": metadata.collect::<Value>()})
}

#[test]
#[ignore = "slow"]
fn clients_are_missing_or_stuck() -> Outcome {
    run(async {
        let (server, client) = filled(3).await?;
        for (name, config) in [
            ("dead", json!({"ack_wait": SECOND})),
            ("push", json!({"deliver_subject": "nobody"})),
            (
                "limited",
                json!({"max_ack_pending": 1, "ack_wait": 3600 * SECOND}),
            ),
            ("picky", json!({"max_batch": 1})),
            ("paused", json!({"pause_until": "2200-01-01T00:00:00Z"})),
        ] {
            add_consumer(&client, "S", name, config).await?;
        }
        // This worker dies with the last messages in its hands.
        pull(&client, "dead", 3).await?;
        pull(&client, "limited", 1).await?;
        client
            .request("$JS.API.CONSUMER.MSG.NEXT.S.picky", "2".into())
            .await?;
        see(&server, rules::CONSUMER_STALLED, "picky").await?;
        see(&server, rules::NOBODY_PULLS, "dead").await?;
        see(&server, rules::NO_SUBSCRIBER, "push").await?;
        see(&server, rules::MAX_ACK_PENDING, "limited").await?;
        see(&server, rules::CONSUMER_PAUSED, "paused").await?;
        assert_eq!(
            read(&server, "/findingz").await?["findings"]
                .as_array()
                .map(Vec::len),
            Some(5)
        );
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_backlog_is_reported_until_a_worker_takes_it() -> Outcome {
    run(async {
        let (server, client) = filled(3).await?;
        add_consumer(&client, "S", "C", json!({"ack_wait": 3600 * SECOND})).await?;
        see(&server, rules::NOBODY_PULLS, "C").await?;
        // A worker that is busy with a message does not pull.
        pull(&client, "C", 1).await?;
        see_nothing(&server).await
    })
}

#[test]
#[ignore = "slow"]
fn messages_keep_failing() -> Outcome {
    run(async {
        let (server, client) = filled(101).await?;
        add_consumer(
            &client,
            "S",
            "C",
            json!({"max_deliver": 2, "ack_wait": 3600 * SECOND}),
        )
        .await?;
        answer(&client, pull(&client, "C", 101).await?, "-NAK").await?;
        let again = pull(&client, "C", 101).await?;
        see(&server, rules::REDELIVERIES, "C").await?;
        answer(&client, again, "-NAK").await?;
        // The next pull finds that the messages have had their last attempt.
        let _waiting = client.subscribe("worker").await?;
        client
            .publish_with_reply("$JS.API.CONSUMER.MSG.NEXT.S.C", "worker", "1".into())
            .await?;
        see(&server, rules::GIVEN_UP, "C").await?;
        let row = eventually("all messages given up", LIMIT, || async {
            let row = read(&server, "/ui/api/consumers").await?["rows"][0].take();
            Ok((row["given_up"] == 101).then_some(row))
        })
        .await?;
        assert_eq!(row["state"], "failing");
        assert_eq!(
            read(&server, "/findingz").await?["findings"]
                .as_array()
                .map(Vec::len),
            Some(1)
        );
        request(&client, "CONSUMER.RESET.S.C", &json!({"seq": 102})).await?;
        see_nothing(&server).await
    })
}

#[test]
#[ignore = "slow"]
fn messages_become_dead_letters() -> Outcome {
    run(async {
        let (server, client) = filled(2).await?;
        let settings = [
            ("dead_letter", "DEAD"),
            ("order_by", "subject"),
            ("on_dead_letter", "block"),
        ];
        add_consumer(&client, "S", "C", with_settings(&settings)).await?;
        answer(&client, pull(&client, "C", 1).await?, "+TERM").await?;
        see(&server, rules::DEAD_LETTERS_STUCK, "C").await?;
        add_stream(&client, "DEAD", json!({})).await?;
        see(&server, rules::DEAD_LETTERS, "C").await?;
        see(&server, rules::BLOCKED_KEYS, "C").await?;
        let args = [
            "consumer",
            "redrive",
            "S",
            "C",
            "--all",
            "--force",
            "--server",
            server.url(),
        ];
        let redriven = finish(&cli_binary()?, &args).await?;
        assert!(redriven.status.success(), "{}", redriven.stderr);
        for _ in 0..2 {
            answer(&client, pull(&client, "C", 1).await?, "+ACK").await?;
        }
        see_nothing(&server).await
    })
}

#[test]
#[ignore = "slow"]
fn one_key_fills_the_look_ahead() -> Outcome {
    run(async {
        let (server, client) = filled(0).await?;
        let mut config = with_settings(&[("order_by", "header:K")]);
        (config["deliver_subject"], config["ack_wait"]) = ("worker".into(), (3600 * SECOND).into());
        let _worker = client.subscribe("worker").await?;
        add_consumer(&client, "S", "C", config).await?;
        repeat(
            &server,
            "HPUB S 18 18\r\nNATS/1.0\r\nK: k\r\n\r\n\r\n",
            LOOK_AHEAD + 10,
        )
        .await?;
        see(&server, rules::LOOK_AHEAD, "C").await
    })
}

#[test]
#[ignore = "slow"]
fn a_million_messages_are_pending() -> Outcome {
    run(async {
        let (server, client) = filled(1_000_001).await?;
        add_consumer(&client, "S", "C", json!({})).await?;
        see(&server, rules::LARGE_BACKLOG, "C").await
    })
}

#[test]
fn an_ephemeral_consumer_has_no_series_under_its_name() -> Outcome {
    run(async {
        let (server, client) = filled(1).await?;
        let config = json!({"ack_policy": "explicit", "inactive_threshold": 3600 * SECOND, "pause_until": "2200-01-01T00:00:00Z"});
        let info = request(
            &client,
            "CONSUMER.CREATE.S",
            &json!({"stream_name": "S", "config": config}),
        )
        .await?;
        let name = info["name"].as_str().ok_or("no name")?;
        let (_, metrics) = page(&server, "/metrics").await?;
        assert!(!metrics.contains(name), "{metrics}");
        assert!(
            metrics
                .contains("\nnatterjack_finding{finding=\"consumer_paused\",account=\"A\",stream=\"S\"} 1\n"),
            "{metrics}"
        );
        let (_, metrics) = page(&server, "/metrics?consumers=all").await?;
        for start in [
            "natterjack_consumer_pending_messages{",
            "jetstream_consumer_num_pending{",
        ] {
            assert!(
                metrics
                    .lines()
                    .any(|line| line.starts_with(start) && line.contains(name)),
                "{metrics}"
            );
        }
        Ok(())
    })
}
