//! Work that grows with the stored messages: removing millions at once, and verifying them in the background.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Result;
use serde_json::{Value, json};

use super::{Client, POLL_INTERVAL, Run, create_busy, float, longest_during, replicas, wait_until_quiet};
use crate::server::Server;

const MIB: f64 = 1_048_576.0;
const LIMIT: Duration = Duration::from_secs(120);
const QUIET: Duration = Duration::from_secs(5);

fn files(folder: &Path) -> Vec<(PathBuf, u64)> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let found = entries.flat_map(|entry| match entry.metadata() {
        Ok(metadata) if !metadata.is_dir() => vec![(entry.path(), metadata.len())],
        _ => files(&entry.path()),
    });
    found.collect()
}

/// The files of all servers that hold messages: our segments, or nats-server's blocks.
fn message_files(server: &Server) -> impl Iterator<Item = (PathBuf, u64)> {
    let all = server.folders().into_iter().flat_map(|folder| files(&folder));
    all.filter(|(path, _)| path.extension().is_some_and(|end| end == "dat" || end == "blk"))
}

/// Size of those files on one server.
fn stored_mib(server: &Server) -> f64 {
    let kib = message_files(server).map(|(_, len)| len >> 10).sum::<u64>();
    float(usize::try_from(kib).unwrap_or(usize::MAX)) / 1024.0 / float(replicas(server))
}

/// Takes those files out of the page cache, so that reading them counts as disk I/O.
#[cfg_attr(
    not(target_os = "linux"),
    expect(unused_variables, reason = "only Linux counts the I/O")
)]
fn evict(server: &Server) {
    #[cfg(target_os = "linux")]
    for file in message_files(server).filter_map(|(path, _)| File::open(path).ok()) {
        let _best_effort = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
    }
}

fn config(server: &Server, limits: &Value) -> String {
    let mut config = json!({"name": "LARGE", "subjects": ["large.>"], "num_replicas": replicas(server)});
    for (key, value) in limits.as_object().into_iter().flatten() {
        config[key] = value.clone();
    }
    config.to_string()
}

/// Stores `count` messages of `size` bytes on 100 subjects in turn, of which 60 start with `large.most`.
fn fill(server: &Server, run: &mut Run, count: usize, size: usize) -> Result<Client> {
    create_busy(server, "main")?;
    let mut client = Client::connect(server, "main", "main")?;
    client.wire.use_long_timeout()?;
    client.time("$JS.API.STREAM.CREATE.LARGE", &config(server, &json!({})))?;
    let consumer = json!({"stream_name": "LARGE", "config": {"durable_name": "C", "ack_policy": "explicit"}});
    client.time("$JS.API.CONSUMER.CREATE.LARGE.C", &consumer.to_string())?;
    let subject = |n: usize| format!("large.{}.{}", if n % 100 < 60 { "most" } else { "rest" }, n % 100);
    let payload = "x".repeat(size);
    client.send_all(2000, (0..count).map(|n| (subject(n), payload.clone())))?;
    wait_until_quiet(|| server.disk_bytes(), MIB, QUIET, LIMIT);
    run.record(
        format!("bytes written per server for a message of {size} B"),
        server.disk_bytes() / float(count * replicas(server)),
    );
    Ok(client)
}

/// Removes messages from a stream with a consumer in four ways, while a client publishes to it.
pub(super) fn remove(server: Server, run: &mut Run) -> Result<()> {
    let (server, count) = (&server, run.scaled(20_000_000));
    let mut client = fill(server, run, count, 64)?;
    let mut publisher = Client::connect(server, "main", "publisher")?;
    publisher.wire.use_long_timeout()?;
    for (name, call, body) in [
        (
            "purge of 1 %",
            "PURGE",
            json!({"filter": "large.rest.99"}).to_string(),
        ),
        (
            "max_msgs of 70 %",
            "UPDATE",
            config(server, &json!({"max_msgs": count * 7 / 10})),
        ),
        (
            "purge of 60 %",
            "PURGE",
            json!({"filter": "large.most.>"}).to_string(),
        ),
        (
            "max_msgs_per_subject of 1000",
            "UPDATE",
            config(server, &json!({"max_msgs_per_subject": 1000})),
        ),
    ] {
        evict(server);
        let (memory, stored, mut peak) = (server.private_mib(), stored_mib(server), 0.0_f64);
        let (mut took, mut read, mut freeing) = (0.0, server.read_bytes(), 0.0);
        let publish = || {
            peak = peak.max(server.private_mib() - memory);
            publisher.time("large.new", "x")
        };
        let longest = longest_during(POLL_INTERVAL / 10, publish, || {
            took = client.time(&format!("$JS.API.STREAM.{call}.LARGE"), &body)?;
            read = server.read_bytes() - read;
            freeing = wait_until_quiet(|| -stored_mib(server), 1.0, QUIET * 2, LIMIT);
            Ok(())
        })?;
        run.record(format!("{name}: seconds"), took);
        run.record(
            format!("{name}: MiB read from disk"),
            read / MIB / float(replicas(server)),
        );
        run.record(format!("{name}: added MiB of memory"), peak);
        run.record(format!("{name}: seconds for the longest ack"), longest);
        run.record(
            format!("{name}: MiB freed"),
            (stored - stored_mib(server)).max(0.0),
        );
        run.record(format!("{name}: seconds until they are free"), freeing);
    }
    Ok(())
}

/// Restarts a server three times: with unchanged files, with touched ones, and once these are verified.
pub(super) fn verify(mut server: Server, run: &mut Run) -> Result<()> {
    let count = run.scaled(2_000_000);
    fill(&server, run, count, 512)?;
    run.record("MiB stored", stored_mib(&server));
    for (name, touches) in [
        ("first start", false),
        ("start with touched files", true),
        ("next start", false),
    ] {
        server.terminate()?;
        for (path, _) in message_files(&server).filter(|_| touches) {
            File::open(path)?.set_modified(SystemTime::now())?;
        }
        sleep(POLL_INTERVAL);
        evict(&server);
        let since = Instant::now();
        server = server.kill_and_start()?;
        let seconds =
            since.elapsed().as_secs_f64() + wait_until_quiet(|| server.read_bytes(), MIB, QUIET, LIMIT);
        run.record(format!("{name}: MiB read"), server.read_bytes() / MIB);
        run.record(format!("{name}: seconds of reading"), seconds);
    }
    Ok(())
}
