//! Runs the pause probes of `tests/clients`: programs that use an unchanged official client with its defaults.
//!
//! A probe gets a server's URL, and runs until its standard input closes. It uses the stream, subject and bucket that have
//! its language's name, and the durable consumers `pull` and `push`. It writes 50 numbers a second to each without
//! waiting for answers, and prints `ROLE NUMBER` for every acknowledgement or delivery, or `ROLE failed REASON`.

use std::collections::{BTreeMap, HashSet};
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use async_nats::jetstream::{Context, kv};
use natterjack_tests::patient::retry;
use natterjack_tests::{Outcome, eventually};
use serde_json::{Value, json};

use crate::check::{RECOVERY_TIMEOUT, api};
use crate::environment::production::slowdown;
use crate::servers::Cluster;

/// Languages with a probe.
pub(crate) const LANGUAGES: [&str; 3] = ["go", "python", "node"];
/// The publisher, the writer of the bucket, and the four kinds of consumers.
pub(crate) const ROLES: [&str; 6] = ["publish", "put", "pull", "push", "ordered", "watch"];

/// The pause and counts of one role of a probe since the last [`Probe::reset`].
#[derive(Debug, Default, Clone)]
pub(crate) struct Figures {
    pub(crate) longest_pause: Duration,
    pub(crate) duplicates: usize,
    pub(crate) failures: usize,
    /// Whether it had not resumed when the measurement ended.
    pub(crate) is_stalled: bool,
}

impl Figures {
    /// The worse pause, and the sums of the counts.
    pub(crate) fn add(&mut self, other: &Self) {
        self.longest_pause = self.longest_pause.max(other.longest_pause);
        self.duplicates += other.duplicates;
        self.failures += other.failures;
        self.is_stalled |= other.is_stalled;
    }
}

impl std::fmt::Display for Figures {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let over = if self.is_stalled { "over " } else { "" };
        write!(f, "{over}{:.1} s", self.longest_pause.as_secs_f64())?;
        for (count, what) in [(self.duplicates, "twice"), (self.failures, "failed")] {
            if count > 0 {
                write!(f, ", {count} {what}")?;
            }
        }
        Ok(())
    }
}

#[derive(Debug, Default)]
struct Role {
    seen: HashSet<u64>,
    /// Arrival of the last new number.
    last: Option<Instant>,
    figures: Figures,
}

impl Role {
    fn record(&mut self, event: &str, now: Instant) {
        match event.parse() {
            Ok(number) if self.seen.insert(number) => {
                let pause = self.last.replace(now).map_or(Duration::ZERO, |last| now - last);
                self.figures.longest_pause = self.figures.longest_pause.max(pause);
            }
            Ok(_) => self.figures.duplicates += 1,
            Err(_) => self.figures.failures += 1,
        }
    }
}

type Roles = Mutex<BTreeMap<String, Role>>;

fn lock(roles: &Roles) -> MutexGuard<'_, BTreeMap<String, Role>> {
    roles.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A running probe.
#[derive(Debug)]
pub(crate) struct Probe {
    language: &'static str,
    process: Child,
    roles: Arc<Roles>,
}

/// The command line of a probe or a worker, which `cargo xtask cluster-test` passes one word a line if the language is installed.
pub(crate) fn command(language: &str) -> Option<Command> {
    let line = std::env::var(format!("NATTERJACK_PROBE_{}", language.to_uppercase())).ok()?;
    let mut words = line.lines();
    let mut command = Command::new(words.next()?);
    command.args(words);
    Some(command)
}

/// Repeats an API call until it succeeds, as it does once the cluster has the leaders that it needs.
pub(crate) async fn call(js: &Context, subject: &str, body: &Value) -> Outcome<Value> {
    eventually(subject, RECOVERY_TIMEOUT * slowdown(), || async {
        let answer = api(js, subject, body).await.ok();
        Ok(answer.filter(|answer| answer["error"].is_null()))
    })
    .await
}

/// The API subjects for the state and the step-down of each raft group of a probe.
fn groups(language: &str) -> [(String, String); 4] {
    [
        ("STREAM", language.to_owned()),
        ("STREAM", format!("KV_{language}")),
        ("CONSUMER", format!("{language}.pull")),
        ("CONSUMER", format!("{language}.push")),
    ]
    .map(|(kind, name)| {
        (
            format!("{kind}.INFO.{name}"),
            format!("{kind}.LEADER.STEPDOWN.{name}"),
        )
    })
}

/// Makes `server` the leader of a probe's streams and durable consumers.
async fn move_leaders(js: &Context, language: &str, server: &str) -> Outcome {
    let request = json!({ "placement": { "preferred": server } });
    for (info, step_down) in groups(language) {
        eventually(
            &format!("{server} leads {info}"),
            RECOVERY_TIMEOUT * slowdown(),
            || async {
                if call(js, &info, &json!({})).await?["cluster"]["leader"] == server {
                    return Ok(Some(()));
                }
                let _checked_next_time = api(js, &step_down, &request).await;
                Ok(None)
            },
        )
        .await?;
    }
    Ok(())
}

/// Creates a probe's stream, consumers and bucket, in place of those of an earlier probe.
async fn create_assets(js: &Context, name: &str) -> Outcome {
    const STREAM_NOT_FOUND: u32 = 10059;
    for stream in [name.to_owned(), format!("KV_{name}")] {
        eventually(
            "the last probe's stream is gone",
            RECOVERY_TIMEOUT * slowdown(),
            || async {
                let answer = api(js, &format!("STREAM.DELETE.{stream}"), &json!({})).await;
                let answer = answer.unwrap_or_default();
                Ok(
                    (answer["success"] == true || answer["error"]["err_code"] == STREAM_NOT_FOUND)
                        .then_some(()),
                )
            },
        )
        .await?;
    }
    let stream = json!({ "name": name, "subjects": [name], "num_replicas": 3 });
    call(js, &format!("STREAM.CREATE.{name}"), &stream).await?;
    for (consumer, subject) in [("pull", None), ("push", Some(format!("deliver.{name}")))] {
        let config =
            json!({ "durable_name": consumer, "ack_policy": "explicit", "deliver_subject": subject });
        let request = json!({ "stream_name": name, "config": config });
        call(js, &format!("CONSUMER.CREATE.{name}.{consumer}"), &request).await?;
    }
    let bucket = kv::Config {
        bucket: name.into(),
        num_replicas: 3,
        ..Default::default()
    };
    retry("the bucket", || js.create_key_value(bucket.clone())).await?;
    Ok(())
}

impl Probe {
    /// Starts the probe of `language` on server `home`, with its leaders on server `leader`, and waits until all roles work.
    pub(crate) async fn start(
        cluster: &Cluster,
        language: &'static str,
        home: usize,
        leader: usize,
    ) -> Outcome<Self> {
        let mut command = command(language).ok_or("the probe is not installed")?;
        let js = cluster.jetstream().await?;
        create_assets(&js, language).await?;
        move_leaders(&js, language, &cluster.nodes[leader].name).await?;
        command.arg(cluster.url(home));
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let output = BufReader::new(process.stdout.take().ok_or("no output")?);
        let roles = Arc::<Roles>::default();
        let shared = Arc::clone(&roles);
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                let (role, event) = line.split_once(' ').unwrap_or((&line, ""));
                let mut roles = lock(&shared);
                roles
                    .entry(role.into())
                    .or_default()
                    .record(event, Instant::now());
            }
        });
        let probe = Self {
            language,
            process,
            roles,
        };
        probe.resumes(&ROLES, Instant::now()).await?;
        probe.reset();
        Ok(probe)
    }

    /// Asks the leaders of its streams and durable consumers to step down.
    pub(crate) async fn step_down(&self, js: &Context) -> Outcome {
        for (_, step_down) in groups(self.language) {
            call(js, &step_down, &json!({})).await?;
        }
        Ok(())
    }

    /// Waits until each of `wanted` has seen a new number after `since`.
    pub(crate) async fn resumes(&self, wanted: &[&str], since: Instant) -> Outcome {
        let what = format!("the {} probe's {wanted:?} go on", self.language);
        eventually(&what, RECOVERY_TIMEOUT * slowdown(), || async {
            let roles = lock(&self.roles);
            let makes_progress = |role: &&str| roles.get(*role).is_some_and(|role| role.last > Some(since));
            Ok(wanted.iter().all(makes_progress).then_some(()))
        })
        .await
    }

    /// Starts a new measurement.
    pub(crate) fn reset(&self) {
        for role in lock(&self.roles).values_mut() {
            role.figures = Figures::default();
        }
    }

    /// Returns the figures by role. A role without a new number after `since` counts as stalled.
    pub(crate) fn figures(&self, since: Instant) -> BTreeMap<String, Figures> {
        let of_role = |(name, role): (&String, &Role)| {
            let mut figures = role.figures.clone();
            if let Some(last) = role.last.filter(|last| *last <= since) {
                figures.longest_pause = figures.longest_pause.max(last.elapsed());
                figures.is_stalled = true;
            }
            (name.clone(), figures)
        };
        lock(&self.roles).iter().map(of_role).collect()
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        let _gone = self.process.kill();
        let _gone = self.process.wait();
    }
}
