//! Compares our client with async-nats, on the same server and workload. Equal rates mean that the server is the bottleneck.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result};
use futures_util::StreamExt;
use natterjack_client::jetstream::ConsumeOptions;
use natterjack_client::jetstream::consumer::{AckPolicy, ConsumerConfig};
use natterjack_client::jetstream::stream::{Storage, StreamConfig};
use natterjack_client::{Client, JetStream};
use tokio::runtime::Runtime;

use super::request::responder;
use super::{Clock, Load};
use crate::meter::{Meter, Sample};
use crate::server::Server;

/// Payload of all messages, bytes.
const SIZE: usize = 128;
/// Messages between two reads of the clock.
const ROUND: u64 = 1_000;
/// Requests in flight.
const DEPTH: usize = 64;
/// Messages in the stream that is consumed.
const STORED: u64 = 200_000;
/// Messages in flight to a consumer.
const IN_FLIGHT: usize = 500;

fn ours(server: &Server) -> Result<(Runtime, Client)> {
    let runtime = Runtime::new()?;
    let client = runtime.block_on(natterjack_client::connect(format!("nats://{}", server.address)))?;
    Ok((runtime, client))
}

fn theirs(server: &Server) -> Result<(Runtime, async_nats::Client)> {
    let runtime = Runtime::new()?;
    let client = runtime.block_on(async_nats::connect(format!("nats://{}", server.address)))?;
    Ok((runtime, client))
}

/// Publishes with our client until the time is up, then flushes.
pub(super) fn publish_ours(server: &Server, load: &Load) -> Result<Sample> {
    let (runtime, client) = ours(server)?;
    let payload = vec![b'x'; SIZE];
    let (meter, clock, mut count) = (Meter::start(server), Clock::new(load), 0);
    runtime.block_on(async {
        while !clock.is_over() {
            for _ in 0..ROUND {
                client.publish("bench.client", &payload).await?;
            }
            count += ROUND;
        }
        anyhow::Ok(client.flush().await?)
    })?;
    Ok(meter.stop(count))
}

/// The same with async-nats.
pub(super) fn publish_theirs(server: &Server, load: &Load) -> Result<Sample> {
    let (runtime, client) = theirs(server)?;
    let payload = bytes::Bytes::from(vec![b'x'; SIZE]);
    let (meter, clock, mut count) = (Meter::start(server), Clock::new(load), 0);
    runtime.block_on(async {
        while !clock.is_over() {
            for _ in 0..ROUND {
                client.publish("bench.client", payload.clone()).await?;
            }
            count += ROUND;
        }
        anyhow::Ok(client.flush().await?)
    })?;
    Ok(meter.stop(count))
}

/// Runs `ask` in one task per request in flight, until the time is up.
fn requests<F, Fut>(server: &Server, load: &Load, runtime: &Runtime, ask: F) -> Result<Sample>
where
    F: Fn() -> Fut + Clone + Send + 'static,
    Fut: Future<Output = Result<()>> + Send,
{
    let clock = Arc::new(Clock::new(load));
    let count = Arc::new(AtomicU64::new(0));
    let meter = Meter::start(server);
    runtime.block_on(async {
        let mut tasks = tokio::task::JoinSet::new();
        for _ in 0..DEPTH {
            let (clock, count, ask) = (Arc::clone(&clock), Arc::clone(&count), ask.clone());
            tasks.spawn(async move {
                while !clock.is_over() {
                    ask().await?;
                    count.fetch_add(1, Ordering::Relaxed);
                }
                anyhow::Ok(())
            });
        }
        while let Some(done) = tasks.join_next().await {
            done??;
        }
        anyhow::Ok(())
    })?;
    Ok(meter.stop(count.load(Ordering::Relaxed)))
}

/// Concurrent requests with our client.
pub(super) fn request_ours(server: &Server, load: &Load) -> Result<Sample> {
    responder(server)?;
    let (runtime, client) = ours(server)?;
    requests(server, load, &runtime, move || {
        let client = client.clone();
        async move { Ok(client.request("bench.ask", [b'x'; SIZE]).await.map(drop)?) }
    })
}

/// Concurrent requests with async-nats.
pub(super) fn request_theirs(server: &Server, load: &Load) -> Result<Sample> {
    responder(server)?;
    let (runtime, client) = theirs(server)?;
    let payload = bytes::Bytes::from(vec![b'x'; SIZE]);
    requests(server, load, &runtime, move || {
        let (client, payload) = (client.clone(), payload.clone());
        async move { Ok(client.request("bench.ask", payload).await.map(drop)?) }
    })
}

/// A stream with messages and a consumer that needs no acknowledgements.
async fn fill(client: Client) -> Result<JetStream> {
    let js = JetStream::new(client);
    let stream = StreamConfig {
        name: "CLIENT".into(),
        subjects: vec!["bench.client".into()],
        storage: Storage::Memory,
        ..StreamConfig::default()
    };
    js.create_stream(&stream).await?;
    for _ in 0..STORED {
        js.send_publish(
            "bench.client",
            natterjack_client::jetstream::PublishMessage::build().payload(vec![b'x'; SIZE]),
        )
        .await?;
    }
    js.wait_for_acks().await;
    let consumer = ConsumerConfig {
        durable_name: "C".into(),
        ack_policy: AckPolicy::None,
        ..ConsumerConfig::default()
    };
    js.create_consumer("CLIENT", &consumer).await?;
    Ok(js)
}

/// Reads a stream with our client.
pub(super) fn consume_ours(server: &Server, _load: &Load) -> Result<Sample> {
    let (runtime, client) = ours(server)?;
    let js = runtime.block_on(fill(client))?;
    let options = ConsumeOptions {
        max_messages: IN_FLIGHT,
        ..ConsumeOptions::default()
    };
    let meter = Meter::start(server);
    runtime.block_on(async {
        let mut messages = js.pull_consumer("CLIENT", "C")?.messages(options)?;
        for _ in 0..STORED {
            messages.next().await.context("closed")??;
        }
        anyhow::Ok(())
    })?;
    Ok(meter.stop(STORED))
}

/// Reads a stream with async-nats.
pub(super) fn consume_theirs(server: &Server, _load: &Load) -> Result<Sample> {
    let (filling, client) = ours(server)?;
    drop(filling.block_on(fill(client))?);
    let (runtime, client) = theirs(server)?;
    // The context starts a task.
    let js = runtime.block_on(async { async_nats::jetstream::new(client) });
    let meter = Meter::start(server);
    runtime.block_on(async {
        let consumer: async_nats::jetstream::consumer::PullConsumer =
            js.get_consumer_from_stream("C", "CLIENT").await?;
        let mut messages = consumer
            .stream()
            .max_messages_per_batch(IN_FLIGHT)
            .messages()
            .await?;
        for _ in 0..STORED {
            messages.next().await.context("closed")??;
        }
        anyhow::Ok(())
    })?;
    Ok(meter.stop(STORED))
}
