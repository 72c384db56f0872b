//! Scenarios with thousands of streams, large removals, overload, MQTT fleets, a migration and tiers. Each takes minutes, and yields several figures.

mod migrate;
mod mqtt;
mod overload;
mod storage;
mod streams;
mod tier;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use serde_json::{Value, json};

use super::jetstream::api;
use super::ready::when_ready;
use crate::program::Program;
use crate::server::Server;
use crate::wire::Wire;

/// Two accounts. Clients without a login are in the first.
const CONFIG: &str = "http: \"127.0.0.1:-1\"
no_auth_user: main
accounts {
  MAIN { jetstream: enabled, users: [ { user: main, password: main } ] }
  OTHER { jetstream: enabled, users: [ { user: other, password: other } ] }
}
";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// One scenario.
#[derive(Debug, Clone, Copy)]
pub struct Scenario {
    /// Its name.
    pub name: &'static str,
    /// Whether it needs a cluster of three.
    pub is_replicated: bool,
    /// Whether nats-server has no figures of its own in it.
    pub is_ours_only: bool,
    /// Lines of the configuration of both servers.
    pub config: &'static str,
    /// Runs it. The figures from before an error remain valid.
    pub run: fn(Server, &mut Run) -> Result<()>,
}

const fn scenario(
    name: &'static str,
    is_replicated: bool,
    run: fn(Server, &mut Run) -> Result<()>,
) -> Scenario {
    Scenario {
        name,
        is_replicated,
        is_ours_only: false,
        config: CONFIG,
        run,
    }
}

const fn ours_only(
    name: &'static str,
    is_replicated: bool,
    run: fn(Server, &mut Run) -> Result<()>,
) -> Scenario {
    Scenario {
        is_ours_only: true,
        ..scenario(name, is_replicated, run)
    }
}

const fn for_mqtt(
    name: &'static str,
    is_replicated: bool,
    run: fn(Server, &mut Run) -> Result<()>,
) -> Scenario {
    Scenario {
        config: mqtt::CONFIG,
        ..scenario(name, is_replicated, run)
    }
}

/// All scenarios.
pub const SCENARIOS: &[Scenario] = &[
    scenario("scale/r1/streams", false, streams::many),
    scenario("scale/r3/streams", true, streams::many),
    scenario("scale/r1/restart", false, streams::restart),
    scenario("scale/r3/restart", true, streams::restart),
    scenario("scale/r1/remove", false, storage::remove),
    scenario("scale/r3/remove", true, storage::remove),
    scenario("scale/r1/verify", false, storage::verify),
    scenario("scale/r3/starved", true, overload::starved),
    scenario("scale/r1/flood", false, overload::flood),
    scenario("scale/r3/flood", true, overload::flood),
    ours_only("scale/r1/migrate", false, migrate::from_peer),
    ours_only("scale/r3/migrate", true, migrate::from_peer),
    ours_only("tier/r1/cold", false, tier::cold),
    ours_only("tier/r3/replicate", true, tier::replicate),
    ours_only("tier/r1/publish", false, tier::publishing),
    ours_only("tier/r3/publish", true, tier::publishing),
    for_mqtt("scale/mqtt/r1/fleet", false, mqtt::fleet),
    for_mqtt("scale/mqtt/r3/fleet", true, mqtt::fleet),
    for_mqtt("scale/mqtt/r1/subscriptions", false, mqtt::subscriptions),
    for_mqtt("scale/mqtt/r3/subscriptions", true, mqtt::subscriptions),
    for_mqtt("scale/mqtt/r1/retained", false, mqtt::retained),
    for_mqtt("scale/mqtt/r3/retained", true, mqtt::retained),
    Scenario {
        is_ours_only: true,
        ..for_mqtt("scale/mqtt/r3/group", true, mqtt::group)
    },
];

/// The size and the results of a scenario's run.
#[derive(Debug)]
pub struct Run {
    /// Streams, consumers and messages are this share of the full scenario's.
    pub percent: usize,
    /// Our server.
    pub ours: Program,
    /// The nats-server, if one was given.
    pub peer: Option<Program>,
    /// The mosquitto, if one was given.
    pub mosquitto: Option<PathBuf>,
    /// The figures so far, with their names.
    pub figures: Vec<(String, f64)>,
}

impl Run {
    fn scaled(&self, count: usize) -> usize {
        (count * self.percent / 100).max(10)
    }

    fn record(&mut self, name: impl Into<String>, value: f64) {
        self.figures.push((name.into(), value));
    }
}

fn float(count: usize) -> f64 {
    u32::try_from(count).map_or(f64::INFINITY, f64::from)
}

const fn replicas(server: &Server) -> usize {
    if server.is_clustered() { 3 } else { 1 }
}

/// A connection of `user` whose replies go to `inbox.<name>.…`, so that other connections do not receive them.
struct Client {
    wire: Wire,
    inbox: String,
}

impl Client {
    fn connect(server: &Server, user: &str, name: &str) -> Result<Self> {
        let login =
            json!({"verbose": false, "headers": true, "no_responders": true, "user": user, "pass": user});
        let mut wire = Wire::log_in(server.address, 64 * 1024, |_| Ok(login.to_string()))?;
        let inbox = format!("reply.{name}");
        wire.send(format!("SUB {inbox} 1\r\n").as_bytes())?;
        Ok(Self { wire, inbox })
    }

    fn encode(&self, subject: &str, body: &str) -> String {
        format!("PUB {subject} {} {}\r\n{body}\r\n", self.inbox, body.len())
    }

    /// Sends a request, and returns its response, which may be an error.
    fn try_request(&mut self, subject: &str, body: &str) -> Result<Value> {
        self.wire.send(self.encode(subject, body).as_bytes())?;
        let unanswered = || json!({"error": "no responders"});
        self.wire
            .message(|_, body| serde_json::from_slice(body).unwrap_or_else(|_| unanswered()))
    }

    /// Returns the seconds that a request takes. It must succeed.
    fn time(&mut self, subject: &str, body: &str) -> Result<f64> {
        let since = Instant::now();
        let response = self.try_request(subject, body)?;
        ensure!(response["error"].is_null(), "{subject}: {response}");
        Ok(since.elapsed().as_secs_f64())
    }

    /// Sends the subjects and bodies of `requests`, `depth` at a time. All must succeed.
    fn send_all(&mut self, depth: usize, mut requests: impl Iterator<Item = (String, String)>) -> Result<()> {
        let inbox = &self.inbox;
        let next = |out: &mut Vec<u8>| {
            let Some((subject, body)) = requests.next() else {
                return false;
            };
            out.extend_from_slice(format!("PUB {subject} {inbox} {}\r\n{body}\r\n", body.len()).as_bytes());
            true
        };
        super::jetstream::in_flight(&mut self.wire, depth, next).map(drop)
    }
}

/// Creates the stream `BUSY` in the account of `user`.
fn create_busy(server: &Server, user: &str) -> Result<()> {
    let mut wire = Client::connect(server, user, "setup")?.wire;
    wire.send(b"SUB inbox.api 2\r\n")?;
    let config = json!({"name": "BUSY", "subjects": ["busy"], "max_bytes": 64 << 20, "num_replicas": replicas(server)});
    when_ready(server, || {
        api(&mut wire, "STREAM.CREATE.BUSY", &config.to_string())
    })
}

/// Repeats `step` every `interval` while `work` runs. Returns the longest time that a step has reported, in seconds.
fn longest_during(
    interval: Duration,
    mut step: impl FnMut() -> Result<f64> + Send,
    work: impl FnOnce() -> Result<()>,
) -> Result<f64> {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let steps = scope.spawn(|| {
            let mut longest = 0.0_f64;
            while !is_done.load(Ordering::Relaxed) {
                let next = Instant::now() + interval;
                longest = longest.max(step()?);
                std::thread::sleep(next.saturating_duration_since(Instant::now()));
            }
            Ok(longest)
        });
        let outcome = work();
        is_done.store(true, Ordering::Relaxed);
        outcome.and(steps.join().map_err(|_| anyhow!("a client has panicked"))?)
    })
}

/// Waits until `counter` grows by less than `slack` during `quiet`, for at most `limit`. Returns the seconds until then.
fn wait_until_quiet(counter: impl Fn() -> f64, slack: f64, quiet: Duration, limit: Duration) -> f64 {
    let start = Instant::now();
    let (mut changed_at, mut last) = (start, counter());
    while changed_at.elapsed() < quiet && start.elapsed() < limit {
        std::thread::sleep(POLL_INTERVAL);
        if counter() - last >= slack {
            (changed_at, last) = (Instant::now(), counter());
        }
    }
    (changed_at - start).as_secs_f64()
}
