//! A job that a worker holds stays with that worker when its server is killed.

use async_nats::jetstream::consumer::{Consumer, pull};
use natterjack_tests::{Outcome, Server, cluster, durable, patient, run_within, sequences};
use serde_json::{Value, json};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);

async fn consumer(server: &Server) -> Outcome<Consumer<pull::Config>> {
    let jetstream = server.jetstream().await?;
    let config = || pull::Config {
        ack_wait: LIMIT,
        ..durable()
    };
    patient::retry("the consumer", || {
        jetstream.create_consumer_on_stream(config(), "S")
    })
    .await
}

/// Creates a stream with four jobs and its consumer. Returns the stream's info.
async fn create(server: &Server, replicas: usize) -> Outcome<Value> {
    let client = server.client().await?;
    let config = json!({"name": "S", "num_replicas": replicas}).to_string();
    patient::api(&client, "STREAM.CREATE.S", &config).await?;
    patient::fill(&server.jetstream().await?, "S", 1..=4).await?;
    consumer(server).await?;
    patient::api(&client, "STREAM.INFO.S", "").await
}

/// Checks that `server` hands out only the last two jobs, and accepts the acks of the `held` ones.
async fn continues(server: &Server, held: &[async_nats::jetstream::Message]) -> Outcome {
    let next = patient::take(&consumer(server).await?, 2).await?;
    assert_eq!(sequences(&next)?, [3, 4]);
    let client = server.client().await?;
    for job in held {
        patient::acknowledge(&client, job, "+ACK").await?;
    }
    let info = patient::api(&client, "CONSUMER.INFO.S.worker", "").await?;
    assert_eq!(
        (&info["ack_floor"]["stream_seq"], &info["num_ack_pending"]),
        (&json!(2), &json!(2))
    );
    Ok(())
}

#[test]
fn the_next_leader_knows_the_held_jobs() -> Outcome {
    run_within(LIMIT, async {
        let mut servers = cluster(3, "").await?;
        let info = create(&servers[0], 3).await?;
        let leader = (0..3).find(|n| info["cluster"]["leader"] == format!("n{}", n + 1));
        let leader = leader.ok_or("no leader")?;
        let other = (leader + 1) % 3;
        let held = patient::take(&consumer(&servers[other]).await?, 2).await?;
        servers[leader].kill().await?;
        continues(&servers[other], &held).await
    })
}

#[test]
fn a_restarted_server_knows_the_held_jobs() -> Outcome {
    run_within(LIMIT, async {
        let mut server = Server::start().await?;
        create(&server, 1).await?;
        let held = patient::take(&consumer(&server).await?, 2).await?;
        server.kill().await?;
        server.restart().await?;
        continues(&server, &held).await
    })
}
