//! Measures thousands of streams: creation, occasional publishes, idle load and restart.

use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::json;

use super::{Client, POLL_INTERVAL, Run, create_busy, float, longest_during, replicas, wait_until_quiet};
use crate::server::Server;

/// Requests in flight.
const DEPTH: usize = 32;
pub(super) const CONSUMERS_PER_STREAM: usize = 10;
const MINUTE: Duration = Duration::from_secs(60);
/// How long an idle server is watched.
const IDLE: Duration = Duration::from_secs(20);
/// How long after a restart its CPU time is still counted.
const SETTLING: Duration = Duration::from_secs(3);

/// The numbers of streams and of consumers.
pub(super) fn counts(server: &Server, run: &Run) -> (usize, usize) {
    if server.is_clustered() {
        (run.scaled(3_000), run.scaled(3_000) * CONSUMERS_PER_STREAM)
    } else {
        (run.scaled(10_000), 0)
    }
}

pub(super) fn create_streams(client: &mut Client, server: &Server, numbers: Range<usize>) -> Result<()> {
    let request = |n| {
        let config = json!({"name": format!("S{n}"), "subjects": [format!("quiet.{n}")], "num_replicas": replicas(server)});
        (format!("$JS.API.STREAM.CREATE.S{n}"), config.to_string())
    };
    client.send_all(DEPTH, numbers.map(request))
}

pub(super) fn create_consumers(client: &mut Client, numbers: impl Iterator<Item = usize>) -> Result<()> {
    let request = |n| {
        let (stream, name) = (format!("S{}", n / CONSUMERS_PER_STREAM), format!("C{n}"));
        let config =
            json!({"stream_name": stream, "config": {"durable_name": name, "ack_policy": "explicit"}});
        (
            format!("$JS.API.CONSUMER.CREATE.{stream}.{name}"),
            config.to_string(),
        )
    };
    client.send_all(DEPTH, numbers.map(request))
}

fn publish_once(client: &mut Client, numbers: Range<usize>) -> Result<()> {
    client.send_all(DEPTH, numbers.map(|n| (format!("quiet.{n}"), "x".to_owned())))
}

/// Creates `count` of `what`, and records the CPU time of one in the first and in the last tenth.
fn create_in_tenths(
    server: &Server,
    run: &mut Run,
    what: &str,
    count: usize,
    mut create: impl FnMut(Range<usize>) -> Result<()>,
) -> Result<()> {
    for tenth in 0..10 {
        let (numbers, before) = (count * tenth / 10..count * (tenth + 1) / 10, server.cpu_us());
        create(numbers.clone())?;
        let cpu_ms = (server.cpu_us() - before) / 1e3 / float(numbers.len() * replicas(server));
        match tenth {
            0 => run.record(format!("CPU ms per server for one of the first {what}"), cpu_ms),
            9 => run.record(format!("CPU ms per server for one of the last {what}"), cpu_ms),
            _ => {}
        }
    }
    Ok(())
}

pub(super) fn many(server: Server, run: &mut Run) -> Result<()> {
    let (server, (streams, consumers)) = (&server, counts(&server, run));
    create_busy(server, "main")?;
    let (mut client, descriptors) = (Client::connect(server, "main", "main")?, server.descriptors());
    create_in_tenths(server, run, "streams", streams, |numbers| {
        create_streams(&mut client, server, numbers)
    })?;
    if consumers > 0 {
        create_in_tenths(server, run, "consumers", consumers, |numbers| {
            create_consumers(&mut client, numbers)
        })?;
    }
    publish_once(&mut client, 0..streams)?;
    run.record("seconds for account info", client.time("$JS.API.INFO", "")?);
    run.record(
        "seconds for a page of streams",
        client.time("$JS.API.STREAM.LIST", "")?,
    );

    let (mut busy, message) = (Client::connect(server, "main", "busy")?, "x".repeat(50 * 1024));
    let trickle = || {
        let start = Instant::now();
        // The checkpoints of the first minute fall due in the second.
        for tenth_second in 0..1200 {
            let part = |n: usize| streams * n / 600;
            publish_once(
                &mut client,
                part(tenth_second % 600)..part(tenth_second % 600 + 1),
            )?;
            sleep((POLL_INTERVAL * u32::try_from(tenth_second)?).saturating_sub(start.elapsed()));
        }
        Ok(())
    };
    let longest = longest_during(Duration::from_millis(10), || busy.time("busy", &message), trickle)?;
    run.record("seconds for the busy stream's longest ack", longest);

    // The last checkpoints are due a minute after the last messages.
    sleep(MINUTE);
    let late = wait_until_quiet(|| server.disk_bytes(), 1.0, Duration::from_secs(5), MINUTE * 3);
    run.record("seconds of writes after that minute", late);
    let (cpu_us, disk_bytes) = (server.cpu_us(), server.disk_bytes());
    sleep(IDLE);
    let cores = (server.cpu_us() - cpu_us) / 1e6 / IDLE.as_secs_f64() / float(replicas(server));
    run.record("idle: per cent of a core per server", cores * 100.0);
    run.record("idle: bytes written", server.disk_bytes() - disk_bytes);
    run.record(
        "idle: added descriptors",
        float(server.descriptors().saturating_sub(descriptors)),
    );
    run.record("peak MiB", server.peak_mib());
    Ok(())
}

/// Kills all servers with a tenth of the streams, and again with all. Each stream has a message that is not in a checkpoint.
pub(super) fn restart(mut server: Server, run: &mut Run) -> Result<()> {
    let (streams, consumers) = counts(&server, run);
    create_busy(&server, "main")?;
    for (from, to, share) in [(0, 1, "a tenth"), (1, 10, "all")] {
        let mut client = Client::connect(&server, "main", "main")?;
        create_streams(&mut client, &server, streams * from / 10..streams * to / 10)?;
        create_consumers(&mut client, consumers * from / 10..consumers * to / 10)?;
        publish_once(&mut client, 0..streams * to / 10)?;
        let since = Instant::now();
        server = server.kill_and_start()?;
        while !server.is_healthy() {
            ensure!(since.elapsed() < MINUTE * 5, "the servers are not healthy");
            sleep(POLL_INTERVAL * 2);
        }
        run.record(
            format!("seconds until healthy with {share} of the streams"),
            since.elapsed().as_secs_f64(),
        );
        // Replayed messages go to their segments a second later, which a short start would otherwise leave out.
        sleep(SETTLING);
        run.record(
            format!("CPU seconds per server with {share} of the streams"),
            server.cpu_us() / 1e6 / float(replicas(&server)),
        );
    }
    Ok(())
}
