//! Tiered storage on SeaweedFS, behind a proxy that delays and counts the requests.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use natterjack_launcher::{HttpProxy, Seaweed};
use serde_json::{Value, json};

use super::{CONFIG, Client, POLL_INTERVAL, Run, float, replicas, wait_until_quiet};
use crate::cases::ready::when_ready;
use crate::meter::{Meter, Sample};
use crate::server::Server;

const REQUEST_DELAY: Duration = Duration::from_millis(30);
const MESSAGE_BYTES: usize = 1024;
/// Messages of the cold stream: 2 GB.
const MESSAGES: usize = 1_953_125;
const LOCAL_BYTES: usize = 16 << 20;
const PULL_BATCH: usize = 2000;
const GETS: usize = 50;
const ROUNDS: usize = 3;
const IDLE_TIME: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(600);

struct Bucket {
    proxy: HttpProxy,
    _weed: Seaweed,
    config: String,
    is_replicated: bool,
}

impl Bucket {
    /// Replaces the scenario's `server`, which has started before the bucket's port was known.
    fn replace(server: Server, run: &Run, cache_size: &str) -> Result<(Self, Server)> {
        let is_replicated = server.is_clustered();
        drop(server);
        let weed = Seaweed::start()?;
        let proxy = HttpProxy::start(weed.port(), REQUEST_DELAY)?;
        let keys = Seaweed::tier_keys(proxy.port(), "bench");
        let tier = format!("{keys}, upload_interval: \"5s\", cache_size: {cache_size}");
        let bucket = Self {
            config: format!("{CONFIG}jetstream {{ tiers {{ cold {{ {tier} }} }} }}\n"),
            proxy,
            _weed: weed,
            is_replicated,
        };
        let server = bucket.empty_servers(run)?;
        Ok((bucket, server))
    }

    fn empty_servers(&self, run: &Run) -> Result<Server> {
        Server::start_for_scenario(&run.ours, self.is_replicated, &self.config)
    }

    /// The requests and the downloaded bytes since the last call.
    fn take_traffic(&self) -> (f64, f64) {
        let traffic = self.proxy.take_traffic();
        (wide(traffic.total()), wide(traffic.bytes_down))
    }
}

#[expect(clippy::cast_precision_loss, reason = "figures have a few digits")]
const fn wide(count: u64) -> f64 {
    count as f64
}

fn gigabytes(messages: usize) -> f64 {
    float(messages) * float(MESSAGE_BYTES) / 1e9
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(0.0)
}

fn connect(server: &Server, name: &str) -> Result<Client> {
    let client = Client::connect(server, "main", name)?;
    client.wire.use_long_timeout()?;
    Ok(client)
}

fn config(stream: &str, replicas: usize, has_tier: bool) -> String {
    let mut config = json!({"name": stream, "subjects": [format!("{stream}.*")], "num_replicas": replicas});
    if has_tier {
        config["metadata"] =
            json!({"natterjack.tier": "cold", "natterjack.local_bytes": LOCAL_BYTES.to_string()});
    }
    config.to_string()
}

fn create(server: &Server, stream: &str, replicas: usize, has_tier: bool) -> Result<Client> {
    let (mut client, config) = (connect(server, "main")?, config(stream, replicas, has_tier));
    let subject = format!("$JS.API.STREAM.CREATE.{stream}");
    when_ready(server, || client.time(&subject, &config).map(drop))?;
    Ok(client)
}

/// Publishes `count` messages on 100 subjects with `depth` in flight, and returns the latency of each.
fn publish(client: &mut Client, stream: &str, count: usize, depth: usize) -> Result<Vec<Duration>> {
    let payload = "x".repeat(MESSAGE_BYTES);
    let requests: Vec<String> = (0..100)
        .map(|n| client.encode(&format!("{stream}.{n}"), &payload))
        .collect();
    let (mut sent, mut waits, mut out) = (Vec::with_capacity(count), Vec::with_capacity(count), Vec::new());
    while waits.len() < count {
        let now = Instant::now();
        while sent.len() < count.min(waits.len() + depth) {
            out.extend_from_slice(requests[sent.len() % 100].as_bytes());
            sent.push(now);
        }
        client.wire.send(&out)?;
        out.clear();
        loop {
            client.wire.message(|_, ack| {
                let is_stored = ack.starts_with(b"{\"stream\"");
                ensure!(is_stored, "refused: {}", String::from_utf8_lossy(ack));
                Ok(())
            })??;
            waits.push(sent[waits.len()].elapsed());
            if !client.wire.has_unread() || waits.len() == sent.len() {
                break;
            }
        }
    }
    Ok(waits)
}

/// Repeats an API call until its response is as `is_wanted`, and returns that.
fn poll(client: &mut Client, call: &str, is_wanted: impl Fn(&Value) -> bool) -> Result<Value> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let response = client.try_request(&format!("$JS.API.{call}"), "")?;
        if is_wanted(&response) {
            return Ok(response);
        }
        ensure!(Instant::now() < deadline, "{call} stays at {response}");
        sleep(POLL_INTERVAL);
    }
}

/// Waits until `stream` is saved and within its local limit. Returns the number of cold messages.
fn await_offloaded(client: &mut Client, stream: &str) -> Result<usize> {
    let status = poll(client, &format!("STREAM.TIER.{stream}"), |status| {
        // Each offloaded message counts 8 bytes.
        let stubs = status["first_local_seq"].as_u64().unwrap_or(0) * 8;
        let is_small = status["local_bytes"]
            .as_u64()
            .is_some_and(|bytes| bytes <= 2 * LOCAL_BYTES as u64 + stubs);
        is_small && status["saved_seq"] == status["last_seq"] && status["unsaved_age"] == 0
    })?;
    let first_local = status["first_local_seq"].as_u64().context("no first_local_seq")?;
    Ok(first_local.saturating_sub(1).try_into()?)
}

/// Reads the first `count` messages through a new consumer with two open pulls, or fewer once `stop` is set. Returns their number.
fn replay(client: &mut Client, stream: &str, count: usize, stop: &AtomicBool) -> Result<usize> {
    let consumer = json!({"stream_name": stream, "config": {"name": "C", "ack_policy": "none", "num_replicas": 1, "mem_storage": true}});
    client.time(
        &format!("$JS.API.CONSUMER.CREATE.{stream}.C"),
        &consumer.to_string(),
    )?;
    let (pull, mut asked, mut received) = (format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.C"), 0, 0);
    loop {
        while asked < count && asked - received <= PULL_BATCH && !stop.load(Ordering::Relaxed) {
            let batch = PULL_BATCH.min(count - asked);
            client
                .wire
                .send(client.encode(&pull, &batch.to_string()).as_bytes())?;
            asked += batch;
        }
        if received == asked {
            break;
        }
        client.wire.message(|_, body| {
            ensure!(
                body.len() == MESSAGE_BYTES,
                "a pull has ended with {}",
                String::from_utf8_lossy(body)
            );
            Ok(())
        })??;
        received += 1;
    }
    client.time(&format!("$JS.API.CONSUMER.DELETE.{stream}.C"), "")?;
    Ok(received)
}

/// Returns the seconds that a get of message `seq` takes.
fn get(client: &mut Client, seq: usize) -> Result<f64> {
    client.time("$JS.API.STREAM.MSG.GET.COLD", &json!({"seq": seq}).to_string())
}

/// Publishes to a new stream, while a client replays the first messages of the stream `beside` again and again.
fn publish_once(
    server: &Server,
    has_tier: bool,
    beside: Option<(&str, usize)>,
    count: usize,
    depth: usize,
) -> Result<(Sample, f64)> {
    let (mut client, stop) = (
        create(server, "HOT", replicas(server), has_tier)?,
        AtomicBool::new(false),
    );
    let measured = std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let (mut client, since, mut read) = (connect(server, "reader")?, Instant::now(), 0);
            while let Some((stream, count)) = beside.filter(|_| !stop.load(Ordering::Relaxed)) {
                read += replay(&mut client, stream, count, &stop)?;
            }
            anyhow::Ok(gigabytes(read) * 1000.0 / since.elapsed().as_secs_f64())
        });
        let meter = Meter::start(server);
        let sample =
            publish(&mut client, "HOT", count, depth).map(|waits| meter.stop(count as u64).with_waits(waits));
        stop.store(true, Ordering::Relaxed);
        anyhow::Ok((
            sample?,
            reader.join().map_err(|_| anyhow!("the reader has panicked"))??,
        ))
    })?;
    client.time("$JS.API.STREAM.DELETE.HOT", "")?;
    // The next run must not pay for this deletion.
    wait_until_quiet(|| server.cpu_us(), 50_000.0, POLL_INTERVAL * 10, TIMEOUT / 60);
    Ok(measured)
}

/// Compares publishing with a tier and without, alone and beside a replay.
pub(super) fn publishing(server: Server, run: &mut Run) -> Result<()> {
    // With the default cache, repeated replays would not be cold.
    let (_bucket, server) = Bucket::replace(server, run, "64MB")?;
    let stored = run.scaled(MESSAGES / 4).max(4 * LOCAL_BYTES / MESSAGE_BYTES);
    publish(
        &mut create(&server, "LOCAL", replicas(&server), false)?,
        "LOCAL",
        stored,
        1024,
    )?;
    let mut client = create(&server, "COLD", replicas(&server), true)?;
    publish(&mut client, "COLD", stored, 1024)?;
    let cold = await_offloaded(&mut client, "COLD")?;
    drop(client);
    let variants = [
        ("no tier", false, None),
        ("saving", true, None),
        ("no tier, beside a local replay", false, Some(("LOCAL", cold))),
        ("saving, beside a cold replay", true, Some(("COLD", cold))),
    ];
    for (depth, count) in [(16, run.scaled(MESSAGES / 24)), (256, run.scaled(MESSAGES / 8))] {
        let mut samples: [Vec<(Sample, f64)>; 4] = Default::default();
        for _ in 0..ROUNDS {
            for ((_, has_tier, beside), samples) in variants.iter().zip(&mut samples) {
                samples.push(publish_once(&server, *has_tier, *beside, count, depth)?);
            }
        }
        let rate = |n: usize| median(samples[n].iter().map(|(sample, _)| sample.rate));
        let p99 = |n: usize| median(samples[n].iter().map(|(sample, _)| sample.p99_us));
        for (n, (name, has_tier, beside)) in variants.into_iter().enumerate() {
            let mut record =
                |figure, value| run.record(format!("{depth} in flight, {name}: {figure}"), value);
            record("messages/s", rate(n));
            record("p99 µs", p99(n));
            if beside.is_some() {
                record(
                    "MB/s replayed",
                    median(samples[n].iter().map(|(_, replayed)| *replayed)),
                );
            } else {
                record(
                    "server CPU µs/message",
                    median(samples[n].iter().map(|(sample, _)| sample.cpu_us)),
                );
            }
            if has_tier {
                record("rate relative to no tier", rate(n) / rate(n - 1));
                record("p99 relative to no tier", p99(n) / p99(n - 1));
            }
        }
    }
    Ok(())
}

/// The disk space of the files below `folder`, without the journal, whose size does not depend on the stream's.
fn disk_bytes(folder: &Path) -> u64 {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let sizes = entries
        .filter(|entry| entry.file_name() != "journal")
        .map(|entry| match entry.metadata() {
            Ok(file) if !file.is_dir() => file.blocks() * 512,
            _ => disk_bytes(&entry.path()),
        });
    sizes.sum()
}

/// Restores the stream on an empty server, where all messages are cold and nothing of the load remains. Returns that server
/// with its least memory after a restart, and its disk space, in bytes.
fn footprint(server: Server, bucket: &Bucket, run: &Run) -> Result<(Server, f64, f64)> {
    drop(server);
    let mut server = bucket.empty_servers(run)?;
    let disk = |server: &Server| wide(disk_bytes(&server.folders()[0].join("store")));
    connect(&server, "main")?.time("$JS.API.TIER.RESTORE", r#"{"tier":"cold"}"#)?;
    wait_until_quiet(|| -disk(&server), 1.0, Duration::from_secs(6), TIMEOUT);
    let mut memory = f64::INFINITY;
    for _ in 0..ROUNDS {
        server.terminate()?;
        server = server.kill_and_start()?;
        await_offloaded(&mut connect(&server, "main")?, "COLD")?;
        wait_until_quiet(|| server.cpu_us(), 20_000.0, Duration::from_secs(2), TIMEOUT / 60);
        memory = memory.min(server.private_mib() * 1_048_576.0);
    }
    let disk = disk(&server);
    Ok((server, memory, disk))
}

/// Saves a stream on one server, leaves it idle, reads it, and restores it.
pub(super) fn cold(server: Server, run: &mut Run) -> Result<()> {
    let (bucket, server) = Bucket::replace(server, run, "1GB")?;
    let (base, added) = (8 * LOCAL_BYTES / MESSAGE_BYTES, run.scaled(MESSAGES));
    let mut client = create(&server, "COLD", 1, true)?;
    publish(&mut client, "COLD", base, 1024)?;
    await_offloaded(&mut client, "COLD")?;
    let (server, memory, disk) = footprint(server, &bucket, run)?;

    let mut client = connect(&server, "main")?;
    bucket.take_traffic();
    let since = Instant::now();
    publish(&mut client, "COLD", added, 1024)?;
    let cold = await_offloaded(&mut client, "COLD")?;
    run.record("cold GB", gigabytes(cold));
    run.record("seconds to publish and save them", since.elapsed().as_secs_f64());
    run.record(
        "requests per GB to save",
        bucket.take_traffic().0 / gigabytes(added),
    );
    sleep(IDLE_TIME);
    run.record(
        format!("requests in {IDLE_TIME:?} of idling"),
        bucket.take_traffic().0,
    );
    let (server, more_memory, more_disk) = footprint(server, &bucket, run)?;
    run.record("KiB of memory before", memory / 1024.0);
    run.record("KiB of memory after", more_memory / 1024.0);
    run.record(
        "KiB of memory per cold GB",
        (more_memory - memory) / 1024.0 / gigabytes(added),
    );
    run.record(
        "MB of disk per cold GB",
        (more_disk - disk) / 1e6 / gigabytes(added),
    );

    let mut client = connect(&server, "main")?;
    bucket.take_traffic();
    let gets = (0..GETS).rev().map(|n| get(&mut client, 1 + n * cold / GETS));
    let seconds = gets.collect::<Result<Vec<f64>>>()?;
    run.record("requests for a cold get", bucket.take_traffic().0 / float(GETS));
    run.record("median ms for a cold get", median(seconds.into_iter()) * 1000.0);
    let since = Instant::now();
    replay(&mut client, "COLD", cold, &AtomicBool::new(false))?;
    run.record(
        "cold replay, MB/s",
        gigabytes(cold) * 1000.0 / since.elapsed().as_secs_f64(),
    );
    run.record(
        "requests per GB to replay",
        bucket.take_traffic().0 / gigabytes(cold),
    );
    drop(server);
    restore(&bucket, run, cold)
}

/// Bytes that have crossed the loopback interface, from any process.
fn loopback_bytes() -> Result<f64> {
    let table = std::fs::read_to_string("/proc/net/dev")?;
    let row = table
        .lines()
        .find_map(|line| line.trim_start().strip_prefix("lo:"));
    let bytes = row.and_then(|row| row.split_whitespace().next());
    Ok(bytes.context("no loopback interface")?.parse()?)
}

/// Runs `work`, and records its time and what it transfers for each of `replicas`.
fn record_transfer(
    name: &str,
    bucket: &Bucket,
    run: &mut Run,
    cold: usize,
    replicas: usize,
    work: impl FnOnce() -> Result<()>,
) -> Result<()> {
    bucket.take_traffic();
    let (before, since) = (loopback_bytes()?, Instant::now());
    work()?;
    let (seconds, (requests, downloaded)) = (since.elapsed().as_secs_f64(), bucket.take_traffic());
    // The proxy makes a download cross loopback twice.
    let megabytes = (loopback_bytes()? - before - downloaded) / 1e6 / float(replicas);
    for (figure, value) in [
        ("seconds until it serves", seconds),
        ("seconds per cold GB", seconds / gigabytes(cold)),
        ("MB transferred per replica", megabytes),
        (
            "the same, in % of the cold data",
            megabytes / 10.0 / gigabytes(cold),
        ),
        ("MB from the bucket", downloaded / 1e6),
        ("requests", requests),
    ] {
        run.record(format!("{name}: {figure}"), value);
    }
    Ok(())
}

/// Restores the stream on empty servers.
fn restore(bucket: &Bucket, run: &mut Run, cold: usize) -> Result<()> {
    let server = bucket.empty_servers(run)?;
    let mut client = connect(&server, "main")?;
    record_transfer("restore", bucket, run, cold, replicas(&server), || {
        when_ready(&server, || {
            client
                .time("$JS.API.TIER.RESTORE", r#"{"tier":"cold"}"#)
                .map(drop)
        })?;
        when_ready(&server, || get(&mut client, cold / 2).map(drop))
    })
}

/// Scales a cold stream from one replica to three, and then restores it.
pub(super) fn replicate(server: Server, run: &mut Run) -> Result<()> {
    let (bucket, server) = Bucket::replace(server, run, "1GB")?;
    let mut client = create(&server, "COLD", 1, true)?;
    publish(
        &mut client,
        "COLD",
        run.scaled(MESSAGES).max(4 * LOCAL_BYTES / MESSAGE_BYTES),
        1024,
    )?;
    let cold = await_offloaded(&mut client, "COLD")?;
    wait_until_quiet(|| server.disk_bytes(), 1.0, Duration::from_secs(5), TIMEOUT / 10);
    run.record("cold GB", gigabytes(cold));
    record_transfer("two new replicas", &bucket, run, cold, 2, || {
        client.time("$JS.API.STREAM.UPDATE.COLD", &config("COLD", 3, true))?;
        let info = poll(&mut client, "STREAM.INFO.COLD", |info| {
            let group = &info["cluster"];
            group.get("desired").is_none() && (0..2).all(|n| group["replicas"][n]["current"] == true)
        })?;
        when_ready(&server, || {
            client.time("$JS.API.STREAM.LEADER.STEPDOWN.COLD", "").map(drop)
        })?;
        poll(&mut client, "STREAM.INFO.COLD", |now| {
            let leader = &now["cluster"]["leader"];
            leader.as_str().is_some_and(|name| !name.is_empty()) && *leader != info["cluster"]["leader"]
        })?;
        when_ready(&server, || get(&mut client, cold / 2).map(drop))
    })?;
    // The restore needs a head with three replicas.
    await_offloaded(&mut client, "COLD")?;
    drop(server);
    restore(&bucket, run, cold)
}
