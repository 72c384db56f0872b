//! Measures how long official clients pause when leaders change, while the server that they are connected to stays up.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use natterjack_tests::Outcome;
use rustix::process::Signal;

use crate::environment::production::slowdown;
use crate::faults::{Fault, inject};
use crate::load::Load;
use crate::probes::{self, Figures, LANGUAGES, Probe, ROLES};
use crate::say;
use crate::servers::Cluster;

/// The server of the clients.
const HOME: usize = 0;
/// Probes need a replica on every server.
const SERVERS: usize = 3;
/// Time after which the official clients report a publish without an answer as failed.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);
/// The roles that write.
const WRITERS: [&str; 2] = ["publish", "put"];

/// A way in which leaders change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    /// Each stream and durable consumer is asked to step down.
    StepDown,
    /// The server that leads them all gets this signal, and starts again.
    Restart(Signal),
}

/// The time by which messages that are in flight now have arrived. Later ones show that a role has resumed.
fn after_in_flight() -> Instant {
    Instant::now() + Duration::from_millis(500) * slowdown()
}

async fn writers_resume(probes: &[Probe]) -> Outcome {
    let since = after_in_flight();
    try_join_all(probes.iter().map(|probe| probe.resumes(&WRITERS, since))).await?;
    Ok(())
}

/// Applies `change` to leaders on server `n`, and returns the figures of each language by role.
async fn measure(
    cluster: &mut Cluster,
    languages: &[&'static str],
    change: Change,
    n: usize,
) -> Outcome<Vec<BTreeMap<String, Figures>>> {
    let probes = languages
        .iter()
        .map(|language| Probe::start(cluster, language, HOME, n));
    let probes = try_join_all(probes).await?;
    probes.iter().for_each(Probe::reset);
    match change {
        Change::StepDown => {
            let js = cluster.jetstream().await?;
            try_join_all(probes.iter().map(|probe| probe.step_down(&js))).await?;
        }
        Change::Restart(signal) => {
            cluster.signal(n, signal)?;
            // The pause must end by an election, not by the server's return.
            writers_resume(&probes).await?;
            cluster.start(n)?;
            cluster.await_health(n).await?;
        }
    }
    let since = after_in_flight();
    writers_resume(&probes).await?;
    // Some clients never resume with any server, which is a result too.
    let _shown_as_stalled = join_all(probes.iter().map(|probe| probe.resumes(&ROLES, since))).await;
    let timed_out = since + PUBLISH_TIMEOUT;
    try_join_all(probes.iter().map(|probe| probe.resumes(&WRITERS, timed_out))).await?;
    Ok(probes.iter().map(|probe| probe.figures(since)).collect())
}

/// Applies `change` to each server but the clients' own, and prints a table of the longest pauses.
pub(crate) async fn run(cluster: &mut Cluster, change: Change) -> Outcome<String> {
    let (languages, missing): (Vec<_>, Vec<_>) =
        LANGUAGES.iter().partition(|name| probes::command(name).is_some());
    if languages.is_empty() || cluster.nodes.len() != SERVERS {
        return Ok("left out: it takes three servers, and Go, Python or Node.js".into());
    }
    if !missing.is_empty() {
        say(&format!("left out, since not installed: {}", missing.join(", ")));
    }
    cluster.start_all().await?;
    let mut worst = vec![BTreeMap::<String, Figures>::new(); languages.len()];
    for n in HOME + 1..SERVERS {
        for (worst, figures) in worst
            .iter_mut()
            .zip(measure(cluster, &languages, change, n).await?)
        {
            for (role, figures) in figures {
                worst.entry(role).or_default().add(&figures);
            }
        }
    }
    say(&format!("| client | {} |", ROLES.join(" | ")));
    let mut pulls = Vec::new();
    for (language, worst) in languages.iter().zip(&worst) {
        let cell = |role: &str| worst.get(role).cloned().unwrap_or_default().to_string();
        say(&format!("| {language} | {} |", ROLES.map(cell).join(" | ")));
        pulls.push(format!("{language} {}", cell("pull")));
    }
    Ok(format!("longest pause of pull consumers: {}", pulls.join("; ")))
}

/// The pauses that faults caused to the driver's publishers and, in the production set-up, to a Go pull consumer.
#[derive(Debug, Default)]
pub(crate) struct Pauses {
    publishers: Vec<String>,
    consumer: Vec<String>,
}

impl Pauses {
    /// Applies `fault` to server `n`, which leads the consumer and its stream while the client is connected to another.
    pub(crate) async fn inject(
        &mut self,
        cluster: &mut Cluster,
        load: &Load,
        fault: Fault,
        n: usize,
    ) -> Outcome {
        let mut probe = None;
        if cluster.production.is_some() {
            if probes::command("go").is_some() && cluster.nodes.len() == SERVERS {
                probe = Some(Probe::start(cluster, "go", (n + 1) % SERVERS, n).await?);
            } else {
                say("left out: the consumer's pause takes Go and three servers");
            }
        }
        let gap = inject(cluster, load, fault, n).await?;
        self.publishers.push(format!("{gap:.1} s"));
        if let Some(probe) = probe {
            let since = after_in_flight();
            probe.resumes(&["pull"], since).await?;
            self.consumer
                .extend(probe.figures(since).get("pull").map(Figures::to_string));
        }
        Ok(())
    }
}

impl std::fmt::Display for Pauses {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "publishers paused {}", self.publishers.join(" and "))?;
        if !self.consumer.is_empty() {
            write!(f, "; the Go consumer {}", self.consumer.join(" and "))?;
        }
        Ok(())
    }
}
