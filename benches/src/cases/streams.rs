//! Costs that must not grow with the number of streams or subjects.

use std::time::Instant;

use anyhow::Result;

use super::jetstream::{api, fill, in_flight, with_stream};
use super::{Clock, Load};
use crate::meter::{Meter, Sample};
use crate::server::Server;
use crate::wire::Wire;

/// Requests in flight while streams are created.
const TOGETHER: usize = 20;

/// Creates `count` streams. The rate is streams per second.
pub(super) fn create(server: &Server, count: usize) -> Result<Sample> {
    let mut wire = Wire::connect(server.address)?;
    wire.send(b"SUB inbox.> 1\r\n")?;
    let meter = Meter::start(server);
    let mut numbers = 0..count;
    let done = in_flight(&mut wire, TOGETHER, |out| {
        let Some(n) = numbers.next() else { return false };
        let body = format!("{{\"name\":\"S{n}\"}}");
        let head = format!("PUB $JS.API.STREAM.CREATE.S{n} inbox.api {}", body.len());
        out.extend_from_slice(format!("{head}\r\n{body}\r\n").as_bytes());
        true
    })?;
    Ok(meter.stop(done))
}

/// Stops a server with `count` streams. The latency is the time until it exits.
pub(super) fn stop(server: &Server, count: usize) -> Result<Sample> {
    create(server, count)?;
    let since = Instant::now();
    server.terminate()?;
    Ok(Sample::default().with_waits(vec![since.elapsed()]))
}

/// Starts a server with `count` streams. The latency is the time until the first reply about the last stream.
pub(super) fn start(server: &Server, count: usize) -> Result<Sample> {
    stop(server, count)?;
    let since = Instant::now();
    let again = server.kill_and_start()?;
    let mut wire = Wire::connect(again.address)?;
    wire.send(b"SUB inbox.> 1\r\n")?;
    api(&mut wire, &format!("STREAM.INFO.S{}", count - 1), "")?;
    let sample = Meter::of_whole_life(&again, since).stop(count as u64);
    Ok(sample.with_waits(vec![since.elapsed()]))
}

/// Asks for the last message of a filter with an early wildcard, which matches a hundred of many subjects.
pub(super) fn wildcard(server: &Server, load: &Load) -> Result<Sample> {
    let mut wire = with_stream(server, "\"subjects\":[\"k.>\"]")?;
    fill(&mut wire, load.subjects, |n| {
        format!("k.{}.{}.a", n % 100, n / 100)
    })?;
    let (meter, clock) = (Meter::start(server), Clock::new(load));
    let mut waits = Vec::new();
    while !clock.is_over() {
        let since = Instant::now();
        api(
            &mut wire,
            "STREAM.MSG.GET.BENCH",
            "{\"last_by_subj\":\"k.*.11.a\"}",
        )?;
        waits.push(since.elapsed());
    }
    Ok(meter.stop(waits.len() as u64).with_waits(waits))
}
