//! Latency from publish to delivery at a steady rate. It counts from the time a message was due, so that a stall which holds up
//! the publisher shows in all the messages that it delays.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde_json::json;

use super::client::Client;
use super::{create_consumer, create_stream, join, noise, settled, when_ready};
use crate::cases::{Load, disk};
use crate::meter::Sample;
use crate::server::Server;

const SIZE: usize = 1024;
/// Limit of the stream, so that old messages are removed during the run.
const STREAM_BYTES: usize = 16 << 20;
/// These cases run this many times as long as others, to include rare stalls.
const SPANS: u32 = 3;
/// Unacknowledged publishes at which the publisher waits.
const PENDING_MAX: usize = 2_000;
/// Messages of one pull. The reader keeps two pulls open.
const BATCH: usize = 250;

/// The start of each payload.
struct Stamp {
    /// When the message was due, since the start of the run.
    due: Duration,
    is_last: bool,
}

impl Stamp {
    fn write(&self, body: &mut [u8]) -> Result<()> {
        body[0] = u8::from(self.is_last);
        body[1..9].copy_from_slice(&u64::try_from(self.due.as_nanos())?.to_le_bytes());
        Ok(())
    }

    fn read(body: &[u8]) -> Result<Self> {
        let [is_last, due @ ..] = *body.first_chunk::<9>().context("a delivery is too short")?;
        Ok(Self {
            due: Duration::from_nanos(u64::from_le_bytes(due)),
            is_last: is_last == 1,
        })
    }
}

/// Publishes `rate` messages a second, which a pull consumer on the next server reads and acknowledges.
pub(super) fn deliver(server: &Server, load: &Load, rate: u32) -> Result<Sample> {
    disk::wait_until_idle(load)?;
    let (mut publisher, mut reader) = (Client::connect(server, 0, 0)?, Client::connect(server, 1, 1)?);
    create_stream(server, &mut publisher, "S", &json!({"max_bytes": STREAM_BYTES}))?;
    create_consumer(server, &mut reader)?;
    when_ready(server, || publisher.request("S.a", "", b""))?;
    when_ready(server, || reader.pull(1).and_then(|()| reader.next_confirmed()))?;
    reader.pull(BATCH)?;
    reader.pull(BATCH)?;
    reader.flush()?;
    let (meter, start) = (settled(server, load), Instant::now());
    let waits = std::thread::scope(|scope| {
        let reading = scope.spawn(|| read(&mut reader, start));
        publish(&mut publisher, start, load.span * SPANS, rate)?;
        join(reading)
    })?;
    Ok(meter.stop(waits.len() as u64).with_waits(waits))
}

/// Publishes until `span` has passed. A server that cannot keep up receives fewer messages.
fn publish(client: &mut Client, start: Instant, span: Duration, rate: u32) -> Result<()> {
    let (mut body, interval) = (noise(SIZE), Duration::from_secs(1) / rate);
    let (mut due, mut pending) = (Duration::ZERO, 0);
    loop {
        due += interval;
        // Messages that are already due go out in one write.
        if due > start.elapsed() || pending == PENDING_MAX {
            client.flush()?;
            while pending == PENDING_MAX || (pending > 0 && client.has_input()?) {
                client.reply()?;
                pending -= 1;
            }
            std::thread::sleep(due.saturating_sub(start.elapsed()));
        }
        let is_last = start.elapsed() >= span;
        Stamp { due, is_last }.write(&mut body)?;
        client.queue("S.a", "", &body)?;
        pending += 1;
        if is_last {
            client.flush()?;
            return (0..pending).try_for_each(|_| client.reply());
        }
    }
}

/// Reads up to the last message, and returns the latencies.
fn read(client: &mut Client, start: Instant) -> Result<Vec<Duration>> {
    let mut waits = Vec::new();
    loop {
        let stamp = client.next_acked(Stamp::read)?;
        waits.push(start.elapsed().saturating_sub(stamp.due));
        if stamp.is_last {
            return Ok(waits);
        }
        if waits.len().is_multiple_of(BATCH) {
            client.pull(BATCH)?;
        }
    }
}
