//! Loads in the shapes that applications have: clients that wait for each reply, steady rates, large payloads. Each runs on one
//! server, and on three with three replicas.

mod buckets;
mod client;
pub(super) mod ordering;
mod paced;
mod streams;

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use serde_json::{Value, json};

use self::client::Client;
use super::ready::when_ready;
use super::{Case, Clock, Load, jetstream, replicated};
use crate::meter::{Meter, Sample};
use crate::server::Server;

/// Longest pause between the set-up and the measurement.
const SETTLE: Duration = Duration::from_secs(1);
/// Publishes in flight while a stream is filled.
const FILL_DEPTH: u64 = 256;
/// Bytes stored after which a case with large payloads stops, so that a long run does not fill the disk.
const STORED_BYTES_MAX: usize = 2 << 30;

macro_rules! on_one_and_three {
    ($($name:literal => $run:expr,)*) => {
        &[
            $(jetstream(concat!("shapes/r1/", $name), $run),)*
            $(replicated(concat!("shapes/r3/", $name), $run),)*
        ]
    };
}

pub(super) const CASES: &[Case] = on_one_and_three! {
    "pub/1client" => |s, l| streams::publish(s, l, 1, 1),
    "pub/8clients" => |s, l| streams::publish(s, l, 8, 1),
    "pub/64clients" => |s, l| streams::publish(s, l, 64, 1),
    "pub/24streams" => |s, l| streams::publish(s, l, 24, 24),
    "pub/64streams" => |s, l| streams::publish(s, l, 64, 64),
    "pub/64k" => streams::publish_large,
    "paced/1k" => |s, l| paced::deliver(s, l, 1_000),
    "paced/10k" => |s, l| paced::deliver(s, l, 10_000),
    "object" => buckets::objects,
    "kv/watch" => buckets::watch,
    "kv/mixed" => buckets::gets_and_puts,
    "create_stream" => streams::create_and_delete,
    "work_queue" => streams::work_queue,
    "idle" => |s, l| paced::deliver(s, l, 10),
};

/// Connects `count` clients, spread over the servers.
fn spread(server: &Server, count: usize) -> Result<Vec<Client>> {
    (0..count).map(|id| Client::connect(server, id, id)).collect()
}

/// Connects `count` clients to the first server, as the tasks of one application.
fn together(server: &Server, count: usize) -> Result<Vec<Client>> {
    (0..count).map(|id| Client::connect(server, 0, id)).collect()
}

/// The configuration of a file stream on `<name>.>` with a replica on every server, overridden by the fields of `more`.
fn stream_config(server: &Server, name: &str, more: &Value) -> String {
    let replicas = if server.is_clustered() { 3 } else { 1 };
    let mut config = json!({
        "name": name,
        "subjects": [format!("{name}.>")],
        "storage": "file",
        "num_replicas": replicas,
    });
    for (field, value) in more.as_object().into_iter().flatten() {
        config[field] = value.clone();
    }
    config.to_string()
}

fn create_stream(server: &Server, client: &mut Client, name: &str, more: &Value) -> Result<()> {
    let config = stream_config(server, name, more);
    when_ready(server, || client.api(&format!("STREAM.CREATE.{name}"), &config))
}

/// Creates the pull consumer `C` of stream `S`.
fn create_consumer(server: &Server, client: &mut Client) -> Result<()> {
    let request = r#"{"stream_name":"S","config":{"durable_name":"C","ack_policy":"explicit"}}"#;
    when_ready(server, || client.api("CONSUMER.CREATE.S.C", request))
}

/// Lets the servers finish the background work of the set-up, then starts measuring.
fn settled<'a>(server: &'a Server, load: &Load) -> Meter<'a> {
    std::thread::sleep(SETTLE.min(load.span));
    Meter::start(server)
}

/// Runs `step` on a thread for each client, one call at a time, until the time is up or the client has made `steps_max` calls.
/// `step` also receives the number of the call. Call 0 is not measured: it shows that the client's server knows the stream.
fn closed_loop(
    server: &Server,
    load: &Load,
    mut clients: Vec<Client>,
    steps_max: usize,
    step: impl Fn(&mut Client, usize) -> Result<()> + Sync,
) -> Result<Sample> {
    for client in &mut clients {
        when_ready(server, || step(client, 0))?;
    }
    let (meter, clock) = (settled(server, load), Clock::new(load));
    let repeat = |client: &mut Client| {
        let mut waits = Vec::new();
        for n in (1..steps_max).take_while(|_| !clock.is_over()) {
            let since = Instant::now();
            step(client, n)?;
            waits.push(since.elapsed());
        }
        anyhow::Ok(waits)
    };
    let waits = std::thread::scope(|scope| {
        let threads: Vec<_> = clients
            .iter_mut()
            .map(|client| scope.spawn(|| repeat(client)))
            .collect();
        threads.into_iter().map(join).collect::<Result<Vec<_>>>()
    })?;
    let sample = meter.stop(waits.iter().map(|of_client| of_client.len() as u64).sum());
    Ok(sample.with_waits(waits.concat()))
}

fn join<T>(thread: std::thread::ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread
        .join()
        .map_err(|_| anyhow!("a thread of the load panicked"))?
}

/// Maps `n` to a number that looks random (the finalizer of SplitMix64).
const fn scramble(n: u64) -> u64 {
    let n = (n ^ (n >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let n = (n ^ (n >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    n ^ (n >> 31)
}

/// A payload that does not compress.
fn noise(size: usize) -> Vec<u8> {
    (1..).flat_map(|n| scramble(n).to_le_bytes()).take(size).collect()
}
