//! `bench`: benchmarks modeled on the official `nats` CLI. Each client has its own thread and connection, and all start
//! together.

mod consume;
mod core;
mod publish;
mod stats;

use std::borrow::Cow;
use std::sync::Barrier;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use natterjack_changes::Impact;
use natterjack_client::{Client, HeaderBlock};
use natterjack_jsapi::Nanos;
use natterjack_jsapi::stream::{StreamConfig, StreamInfo};
use serde_json::{Value, json};

use crate::files;
use crate::input::values::to_f64;
use crate::messaging::publish::SLEEP_FLAG;
use crate::session::{Session, sleep};
use crate::typed::lenient;
use crate::view::output::log;
use crate::view::progress::{Progress, Unit};
use crate::view::{human, outln};
use crate::{permissions, preview};
use stats::Stats;

/// Largest `max_payload` that a server can have.
const PAYLOAD_MAX: i64 = 64 * 1024 * 1024;
/// Maximum number of clients; each is a thread.
const CLIENTS_MAX: u64 = 1024;
/// A client updates the progress bar once per this many messages.
const PROGRESS_BATCH: u64 = 256;

/// The default names of the stream, the bucket's stream and the consumer.
const OWN_NAMES: [&str; 3] = ["benchstream", "KV_benchbucket", "nats-bench"];
/// The description of what a benchmark creates. A name alone does not tell that from a user's own.
const DESCRIPTION: &str = "Created by natterjack bench";

/// Shared by all clients of a benchmark.
#[derive(Debug)]
struct Bench<'a> {
    session: &'a Session,
    path: &'a str,
    payload: Vec<u8>,
    headers: HeaderBlock,
    clients: u64,
    messages: u64,
    /// If nonzero, run for this long instead of for a number of messages.
    duration: Duration,
    /// Messages per second per client; 0 is unlimited.
    rate: f64,
    sleep: Duration,
    progress: Progress,
    failed: AtomicU64,
    /// Only in multi-subject mode.
    subjects: Option<Subjects>,
}

/// How messages are spread over subjects.
#[derive(Debug)]
struct Subjects {
    /// Maximum number of subjects; 0 is unlimited.
    max: u64,
    random: bool,
}

/// One benchmark client.
#[derive(Debug)]
struct Worker<'a> {
    bench: &'a Bench<'a>,
    client: Client,
    index: u64,
    count: u64,
    /// Number of messages assigned to the clients before this one.
    offset: u64,
    stats: Stats,
    unreported: u64,
}

/// Name of a benchmark in its results.
fn title(path: &str) -> &'static str {
    match path.trim_start_matches("bench ") {
        "pub" => "Core NATS publisher",
        "sub" => "Core NATS subscriber",
        "service request" => "Core NATS service requester",
        "service serve" => "Core NATS service server",
        "js pub sync" => "JetStream synchronous publisher",
        "js pub async" => "JetStream asynchronous publisher",
        "js pub atomic" => "JetStream atomic batch publisher",
        "js pub fast" => "JetStream fast batch publisher",
        "js ordered" => "JetStream ordered ephemeral consumer",
        "js consume" => "JetStream durable consumer (callback)",
        "js fetch" => "JetStream durable consumer (fetch)",
        "js get sync" => "JetStream synchronous getter",
        "js get batch" => "JetStream batched direct getter",
        "kv put" => "JetStream KV putter",
        _ => "JetStream KV getter",
    }
}

/// Runs the benchmark `path`.
pub(crate) async fn run(session: &Session, path: &str) -> anyhow::Result<()> {
    let bench = Bench::new(session, path)?;
    let (clients, size, messages) = (bench.clients, bench.payload.len() as u64, bench.messages);
    let size_text = human::bytes(size);
    let count = human::count(messages.into());
    log(format_args!(
        "Starting {} benchmark [clients={clients}, msg-size={size_text}, msgs={count}]",
        title(path)
    ));
    prepare(session, path).await?;
    let barrier = Barrier::new(usize::try_from(clients)?);
    let results: Vec<anyhow::Result<Stats>> = std::thread::scope(|scope| {
        let (bench, barrier) = (&bench, &barrier);
        let threads: Vec<_> = (0..clients)
            .map(|index| scope.spawn(move || client(bench, barrier, index)))
            .collect();
        threads
            .into_iter()
            .map(|thread| {
                thread
                    .join()
                    .unwrap_or_else(|_| Err(anyhow!("a benchmark client panicked")))
            })
            .collect()
    });
    let results: Vec<Stats> = results.into_iter().collect::<anyhow::Result<_>>()?;
    bench.progress.finish();
    if session.out.json {
        return session.out.json(&stats::to_json(&results, size));
    }
    session
        .out
        .line(format_args!("\n{}", stats::report(title(path), &results, size)))?;
    if let Some(file) = session.args.non_empty("csv") {
        files::write(file, stats::csv(&results, size))?;
        outln!(session, "Saved metric data in csv file {file}")?;
    }
    Ok(())
}

/// Connects one client, runs the benchmark and returns its statistics.
fn client(bench: &Bench<'_>, barrier: &Barrier, index: u64) -> anyhow::Result<Stats> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let connected = bench.session.connect().await;
        if connected.is_err() {
            bench.failed.fetch_add(1, Ordering::Relaxed);
        }
        // Clients that failed wait at the barrier too, or the others would never start.
        barrier.wait();
        let client = connected?;
        if bench.failed.load(Ordering::Relaxed) > 0 {
            bail!("not all clients could connect");
        }
        let share = |index: u64| index * bench.messages / bench.clients;
        let (offset, count) = (share(index), share(index + 1) - share(index));
        let stats = Stats::new()?;
        let mut worker = Worker {
            bench,
            client,
            index,
            count,
            offset,
            stats,
            unreported: 0,
        };
        let run = async {
            let done = Box::pin(worker.run()).await;
            worker.client.close().await;
            done
        };
        // The command's own guard cannot act while its thread waits for the clients.
        let done = permissions::guard(bench.path, run).await;
        bench.progress.add(worker.unreported);
        done.map(|()| worker.stats)
    })
}

/// Creates or purges the stream, bucket or consumer that the benchmark uses.
async fn prepare(session: &Session, path: &str) -> anyhow::Result<()> {
    let args = &session.args;
    if path.starts_with("bench js ") {
        publish::prepare_stream(session).await?;
    }
    if path == "bench kv put" {
        publish::prepare_bucket(session).await?;
    }
    if matches!(path, "bench js consume" | "bench js fetch") {
        consume::prepare(session).await?;
    }
    if args.is_on("purge") && path.starts_with("bench js ") {
        purge(session, stream(session)?).await?;
    }
    Ok(())
}

async fn purge(session: &Session, stream: &str) -> anyhow::Result<()> {
    let impact = preview::purge(session, stream, &json!({})).await?;
    let info = crate::stream::info(session, stream).await?;
    confirm(session, &format!("purge stream {stream}"), &info, &impact)?;
    session
        .api(&format!("STREAM.PURGE.{stream}"), &Value::Null)
        .await
        .map(drop)
}

/// The configuration in `info`. Streams and consumers have the same fields for a name and a description.
fn shared_settings(info: &Value) -> StreamConfig {
    lenient::<StreamInfo>(info).config
}

/// Whether a benchmark created the stream or consumer with this `info`.
fn is_created_by_bench(info: &Value) -> bool {
    shared_settings(info).description == DESCRIPTION
}

/// Whether the stream or consumer with this `info` is the benchmarks' own, which they reuse without asking.
fn is_own(info: &Value) -> bool {
    is_created_by_bench(info) && OWN_NAMES.contains(&shared_settings(info).name.as_str())
}

/// Asks before data of the stream or consumer with this `info` is lost, unless that is the benchmarks' own.
fn confirm(session: &Session, what: &str, info: &Value, impact: &Impact) -> anyhow::Result<()> {
    if impact.is_harmless() {
        Ok(())
    } else if is_own(info) {
        preview::announce(session, impact)
    } else {
        preview::confirm(session, what, impact)
    }
}

impl<'a> Bench<'a> {
    fn new(session: &'a Session, path: &'a str) -> anyhow::Result<Self> {
        let args = &session.args;
        let payload = match args.non_empty("payload") {
            Some(file) => std::fs::read(file).with_context(|| file.to_owned())?,
            None => vec![b'x'; size(session, 128)?],
        };
        let clients = args.count("clients")?.unwrap_or(1);
        if !(1..=CLIENTS_MAX).contains(&clients) {
            bail!("--clients {clients}: must be between 1 and {CLIENTS_MAX}");
        }
        let time = |flag| {
            args.duration(flag)
                .map(|time| Duration::from_nanos(time.map_or(0, Nanos::as_u64)))
        };
        let max = args.count("multisubjectmax")?.unwrap_or(0);
        let random = args.is_on("multisubjectrandomize");
        let subjects = args.is_on("multisubject").then_some(Subjects { max, random });
        let duration = time("duration")?;
        let throughput = args.count("throughput")?.unwrap_or(0);
        let messages = if duration.is_zero() || throughput == 0 {
            args.count("msgs")?.unwrap_or(100_000)
        } else {
            u64::try_from(duration.as_millis() * u128::from(throughput) / 1000)?
        };
        let messages = messages.max(clients);
        Ok(Self {
            session,
            path,
            payload,
            headers: args.headers()?,
            clients,
            messages,
            duration,
            rate: to_f64(throughput) / to_f64(clients),
            sleep: time(SLEEP_FLAG)?,
            progress: Progress::new(args.switch("progress") != Some(false), messages, Unit::Messages),
            failed: AtomicU64::new(0),
            subjects,
        })
    }
}

impl Worker<'_> {
    async fn run(&mut self) -> anyhow::Result<()> {
        match self.bench.path.trim_start_matches("bench ") {
            "pub" => self.publish().await,
            "sub" => self.subscribe().await,
            "service request" => self.request().await,
            "service serve" => self.serve().await,
            "js pub sync" => self.publish_sync().await,
            "js pub async" => self.publish_async().await,
            "js pub atomic" => self.publish_atomic().await,
            "js pub fast" => self.publish_fast().await,
            "js ordered" => self.ordered().await,
            "js consume" | "js fetch" => self.durable().await,
            "js get sync" => self.get().await,
            "js get batch" => self.get_batch().await,
            "kv put" => self.kv_put().await,
            "kv get" => self.kv_get().await,
            path => bail!("bench {path} is not implemented"),
        }
    }

    /// Whether to continue after `done` messages. Sleeps first, as `--sleep` and `--throughput` require.
    async fn should_continue(&self, done: u64) -> bool {
        let bench = self.bench;
        if done > 0 && !bench.sleep.is_zero() {
            sleep(bench.sleep).await;
        }
        if bench.rate > 0.0 {
            let due = Duration::from_secs_f64(to_f64(done) / bench.rate);
            sleep(due.saturating_sub(self.stats.elapsed())).await;
        }
        if bench.duration.is_zero() || bench.rate > 0.0 {
            done < self.count
        } else {
            self.stats.elapsed() < bench.duration
        }
    }

    /// Adds messages to the progress bar, in batches.
    fn add_progress(&mut self, more: u64) {
        self.unreported += more;
        if self.unreported >= PROGRESS_BATCH {
            self.bench.progress.add(std::mem::take(&mut self.unreported));
        }
    }

    /// The subject of message `number`, with a numeric suffix in multi-subject mode.
    fn subject<'b>(&self, base: &'b str, number: u64) -> Cow<'b, str> {
        let Some(subjects) = &self.bench.subjects else {
            return Cow::Borrowed(base);
        };
        let number = if subjects.random {
            rand::random()
        } else {
            self.offset + number
        };
        let number = if subjects.max > 0 {
            number % subjects.max
        } else {
            number
        };
        Cow::Owned(format!("{base}.{number}"))
    }

    fn start_clock(&mut self) -> Instant {
        self.stats.begin()
    }
}

/// The payload size from `--size`, or `default`.
pub(crate) fn size(session: &Session, default: i64) -> anyhow::Result<usize> {
    let size = session.args.size("size")?.unwrap_or(default).max(0);
    if size > PAYLOAD_MAX {
        bail!("--size {size}: no server accepts more than {PAYLOAD_MAX} bytes");
    }
    Ok(usize::try_from(size)?)
}

/// The stream of the benchmark.
fn stream(session: &Session) -> anyhow::Result<&str> {
    session.args.require("stream")
}

/// Direct get request for `count` messages starting at `seq`.
fn batch_request(seq: u64, count: u64, filter: &str) -> Value {
    json!({"seq": seq, "batch": count, "next_by_subj": filter})
}
