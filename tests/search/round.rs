//! Plays steps on fresh servers, and shortens the steps that lead to a finding.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::bystander::Bystander;
use crate::finding::{Checked, Finding};
use crate::generate::SET_UP;
use crate::peer::Peer;
use crate::servers::Servers;
use crate::step::{Action, Step};
use crate::streams;
use crate::tenant::{API_TIMEOUT, Tenant, Verdict};

/// Steps between two checks of the bystander and of storage.
const CHECK_INTERVAL: usize = 25;
/// Time for timers, such as those of schedules and sources, to fire after the last step.
const TIMER_WAIT: Duration = Duration::from_millis(1100);

/// Processor time that one step may cost a server. Unlike the time on the clock, it does not depend on the machine's load.
const PROCESSOR_TIME_MAX: Duration = Duration::from_secs(4);

/// The servers to search.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    pub(crate) program: PathBuf,
    /// nats-server, to compare with.
    pub(crate) peer: Option<PathBuf>,
    pub(crate) servers: usize,
}

/// What happened in a round.
#[derive(Debug, Default)]
pub(crate) struct Played {
    /// Each with the number of steps that had begun.
    pub(crate) findings: Vec<(Finding, usize)>,
    /// The answer to each step other than a restart, with its call.
    pub(crate) verdicts: Vec<(&'static str, Verdict)>,
    /// An item for each step.
    pub(crate) transcript: Vec<String>,
}

#[derive(Debug)]
struct Round {
    servers: Servers,
    tenant: Tenant,
    bystander: Bystander,
    peer: Option<Peer>,
    played: Played,
}

impl Target {
    /// Plays `steps` up to the first fault. A difference from nats-server does not end the round.
    ///
    /// # Errors
    /// The servers do not start.
    pub(crate) fn play(&self, steps: &[Step]) -> Checked<Played> {
        let mut round = Round {
            servers: Servers::start(&self.program, self.servers, true)?,
            tenant: Tenant::default(),
            bystander: Bystander::default(),
            peer: self
                .peer
                .as_ref()
                .map(|peer| Peer::start(peer, self.servers))
                .transpose()?,
            played: Played::default(),
        };
        round.connect()?;
        if let Err(symptom) = round.run(steps) {
            // A server that is aborting closes its routes and connections first. Its end explains them.
            std::thread::sleep(TIMER_WAIT);
            let is_cause = |cause: &Finding| {
                cause.title.starts_with("panic") || cause.title.starts_with("a server ends")
            };
            let finding = round
                .servers
                .check_processes()
                .err()
                .filter(is_cause)
                .unwrap_or(symptom);
            round
                .played
                .findings
                .push((finding, round.tenant.transcript.len()));
        }
        round.played.transcript = round.tenant.transcript;
        Ok(round.played)
    }

    /// Replays `steps` with parts removed for up to `limit`, and returns the transcript of the shortest replay that
    /// finds `title` again.
    pub(crate) fn shorten(&self, steps: &[Step], title: &str, limit: Duration) -> Option<Vec<String>> {
        let deadline = Instant::now() + limit;
        let mut transcript = None;
        let mut attempt = |mut candidate: Vec<Step>, steps: &mut Vec<Step>| {
            let mut played = (Instant::now() < deadline).then(|| self.play(&candidate).ok())??;
            let (_, count) = played
                .findings
                .iter()
                .find(|(finding, _)| finding.title == title)?;
            candidate.truncate(*count);
            played.transcript.truncate(*count);
            (*steps, transcript) = (candidate, Some(played.transcript));
            Some(())
        };
        let mut steps = steps.to_vec();
        // Most faults need only the latest steps on one stream.
        for candidate in likely_causes(&steps) {
            if attempt(candidate, &mut steps).is_some() {
                break;
            }
        }
        let mut size = steps.len().div_ceil(2);
        while size > 0 && Instant::now() < deadline {
            let mut start = 0;
            while start < steps.len() {
                let mut candidate = steps.clone();
                candidate.drain(start..steps.len().min(start + size));
                if candidate.is_empty() || attempt(candidate, &mut steps).is_none() {
                    start += size;
                }
            }
            size = if size == 1 { 0 } else { size.div_ceil(2) };
        }
        transcript
    }
}

/// The last steps alone. Then, for the streams that were used last: the steps since the stream was last deleted, and then all its steps.
fn likely_causes(steps: &[Step]) -> Vec<Vec<Step>> {
    let mut streams: Vec<usize> = steps.iter().rev().map(|step| step.stream).collect();
    streams.dedup();
    let mut candidates = vec![steps[steps.len().saturating_sub(3)..].to_vec()];
    for stream in streams.into_iter().take(2) {
        let is_restart = |step: &Step| matches!(step.action, Action::Restart { .. });
        let own: Vec<Step> = steps
            .iter()
            .filter(|step| step.stream == stream || is_restart(step))
            .cloned()
            .collect();
        if let Some(at) = own
            .iter()
            .rposition(|step| step.call == SET_UP && step.deletes_stream())
        {
            candidates.push(own[at + 1..].to_vec());
        }
        candidates.push(own);
    }
    candidates
}

impl Round {
    fn connect(&mut self) -> Checked {
        self.tenant.connect(&self.servers)?;
        self.bystander.connect(&self.servers)
    }

    fn run(&mut self, steps: &[Step]) -> Checked {
        for (count, step) in (1..).zip(steps) {
            if let Action::Restart { kill } = step.action {
                self.restart(kill)?;
                continue;
            }
            let verdict = self.perform(step)?;
            match self.peer.as_mut().map(|peer| peer.compare(step, &verdict)) {
                Some(Ok(difference)) => self
                    .played
                    .findings
                    .extend(difference.map(|found| (found, count))),
                Some(Err(_)) | None => self.peer = None,
            }
            self.played.verdicts.push((step.call, verdict));
            if count % CHECK_INTERVAL == 0 || matches!(step.action, Action::Restore { .. }) {
                streams::check_storage(&self.servers)?;
                self.bystander.check(&self.servers)?;
            }
        }
        if !matches!(
            steps.last().map(|step| &step.action),
            Some(Action::Restart { .. })
        ) {
            // Nothing shows which timers are pending.
            std::thread::sleep(TIMER_WAIT);
            self.settle()?;
        }
        self.servers.check_log_lines()?;
        self.servers.check_stores_are_private()?;
        self.servers.check_processes()
    }

    fn perform(&mut self, step: &Step) -> Checked<Verdict> {
        let (start, before) = (Instant::now(), self.servers.processor_time());
        let verdict = self.tenant.perform(&self.servers, step)?;
        if verdict == Verdict::Unanswered && start.elapsed() >= API_TIMEOUT {
            streams::wait_for_answer(&self.servers, step.stream)?;
        }
        self.servers.check_processes()?;
        self.tenant.check_listeners()?;
        let used = self.servers.processor_time().saturating_sub(before);
        if used > PROCESSOR_TIME_MAX {
            return Err(Finding::new(
                format!("{} keeps a server busy", step.call),
                format!("{used:?} of processor time"),
            ));
        }
        Ok(verdict)
    }

    fn settle(&mut self) -> Checked<streams::Streams> {
        self.bystander.check(&self.servers)?;
        self.tenant.check_listeners()?;
        streams::settle(&self.servers)
    }

    fn restart(&mut self, kill: bool) -> Checked {
        // nats-server is not restarted, so it keeps what we lose with memory streams.
        self.peer = None;
        let how = if kill { "kill" } else { "stop" };
        self.tenant
            .transcript
            .push(format!("check, {how} and start the servers"));
        let before = self.settle()?;
        self.servers.restart(kill)?;
        self.connect()?;
        streams::check_kept(&before, &streams::settle(&self.servers)?)
    }
}
