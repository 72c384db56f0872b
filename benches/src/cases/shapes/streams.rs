//! Publishers that wait for their acks, a work queue, and short-lived streams.

use std::iter::repeat_n;

use anyhow::Result;
use serde_json::{Value, json};

use super::client::Client;
use super::{
    FILL_DEPTH, STORED_BYTES_MAX, closed_loop, create_consumer, create_stream, noise, settled, spread,
    stream_config, together, when_ready,
};
use crate::cases::{Clock, Load};
use crate::meter::Sample;
use crate::server::Server;

/// Payload of publishes and of jobs.
const SIZE: usize = 512;
const LARGE_SIZE: usize = 64 * 1024;
/// Large messages in flight.
const LARGE_DEPTH: u64 = 16;
const WORKERS: usize = 16;
/// Jobs in the work queue for each millisecond of the run.
const JOBS_PER_MS: usize = 50;
/// Clients that create and delete streams.
const CREATORS: usize = 4;

/// `clients` publish to `streams`, each with a message id and one publish in flight.
pub(super) fn publish(server: &Server, load: &Load, clients: usize, streams: usize) -> Result<Sample> {
    let mut clients = spread(server, clients)?;
    let mut subjects = Vec::new();
    for client in clients.iter_mut().take(streams) {
        let name = format!("S{}", client.id);
        create_stream(server, client, &name, &Value::Null)?;
        subjects.push(format!("{name}.a"));
    }
    let body = noise(SIZE);
    closed_loop(server, load, clients, usize::MAX, |client, n| {
        let header = format!("Nats-Msg-Id: {}-{n}", client.id);
        client.request(&subjects[client.id % streams], &header, &body)
    })
}

/// One client publishes large messages.
pub(super) fn publish_large(server: &Server, load: &Load) -> Result<Sample> {
    let (mut client, body) = (Client::connect(server, 0, 0)?, noise(LARGE_SIZE));
    create_stream(server, &mut client, "S", &Value::Null)?;
    when_ready(server, || client.request("S.a", "", &body))?;
    let (meter, clock) = (settled(server, load), Clock::new(load));
    let subjects = repeat_n("S.a", STORED_BYTES_MAX / LARGE_SIZE).take_while(|_| !clock.is_over());
    Ok(meter.stop(client.publish_all(subjects, &body, LARGE_DEPTH)?))
}

/// Workers pull one job at a time from a filled work queue, and wait until their ack is confirmed.
pub(super) fn work_queue(server: &Server, load: &Load) -> Result<Sample> {
    let (mut workers, body) = (spread(server, WORKERS)?, noise(SIZE));
    let jobs = usize::try_from(load.span.as_millis())? * JOBS_PER_MS;
    let first = &mut workers[0];
    create_stream(server, first, "S", &json!({"retention": "workqueue"}))?;
    create_consumer(server, first)?;
    when_ready(server, || first.request("S.a", "", &body))?;
    first.publish_all(repeat_n("S.a", jobs), &body, FILL_DEPTH)?;
    closed_loop(server, load, workers, jobs / WORKERS, |worker, _| {
        worker.pull(1)?;
        worker.next_confirmed()
    })
}

/// Creates a stream and deletes it again; the pair counts as one operation.
pub(super) fn create_and_delete(server: &Server, load: &Load) -> Result<Sample> {
    let clients = together(server, CREATORS)?;
    closed_loop(server, load, clients, usize::MAX, |client, n| {
        let name = format!("S{}_{n}", client.id);
        let config = stream_config(server, &name, &Value::Null);
        client.api(&format!("STREAM.CREATE.{name}"), &config)?;
        client.api(&format!("STREAM.DELETE.{name}"), "")
    })
}
