//! `doctor`: finds current and impending problems, and prints the cause and a remedy for each. Read-only.
//!
//! `snapshot` collects the data and records what it could not get. The checks are pure functions of the snapshot, and a
//! check passes only if its data is complete. Those that the console and the alerts share are in `natterjack-findings`.

mod cluster;
mod consumers;
mod remedy;
mod report;
mod server;
mod shared;
mod snapshot;
mod streams;
mod tiers;

use std::process::ExitCode;

use crate::session::Session;
use crate::view::output::log;
use remedy::Remedy;
use snapshot::{Gap, Snapshot, Source};

/// Something that a check found.
#[derive(Debug, Default, PartialEq, Eq)]
struct Finding {
    /// The affected server, stream or consumer.
    subject: String,
    cause: String,
    /// Arguments for the remedy's command: the stream and consumer names.
    names: Vec<String>,
    /// The account of the stream, if it is not the user's.
    account: String,
}

impl Finding {
    fn new(subject: impl Into<String>, cause: impl Into<String>) -> Self {
        Self {
            subject: subject.into(),
            cause: cause.into(),
            ..Self::default()
        }
    }

    /// A finding about a stream, or with two `names` about its consumer.
    fn of_asset(account: &str, names: &[&str], cause: String) -> Self {
        let kind = if names.len() == 1 { "stream" } else { "consumer" };
        let mut subject = format!("{kind} {}", names.join(" > "));
        if !account.is_empty() {
            subject += &format!(" of account {account}");
        }
        Self {
            subject,
            cause,
            names: names.iter().map(|name| (*name).to_owned()).collect(),
            account: account.to_owned(),
        }
    }
}

/// Returns `text` if `condition` holds.
fn cause_if(condition: bool, text: &str) -> Option<String> {
    condition.then(|| text.to_owned())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Level {
    /// Something is wrong, or soon will be. Sets the exit code.
    Problem,
    /// A setting that is risky but may be intended. Shown only with `--all`.
    Hint,
}

#[derive(Debug, Clone, Copy)]
struct Check {
    name: &'static str,
    level: Level,
    /// The data that the check inspects.
    source: Source,
    remedy: Remedy,
    find: fn(&Snapshot) -> Vec<Finding>,
}

/// The result of one check.
#[derive(Debug)]
struct Outcome<'a> {
    name: &'static str,
    level: Level,
    remedy: Remedy,
    /// The id of its rule, if it is a shared one.
    rule: Option<&'static str>,
    findings: Vec<Finding>,
    gap: Option<&'a Gap>,
}

impl Outcome<'_> {
    /// The findings that set the exit code.
    fn problems(&self) -> &[Finding] {
        match self.level {
            Level::Problem => &self.findings,
            Level::Hint => &[],
        }
    }

    const fn is_skipped(&self) -> bool {
        self.findings.is_empty() && matches!(self.gap, Some(Gap::Missing(_)))
    }
}

/// Runs all checks, with causes before their effects.
fn examine(snapshot: &Snapshot) -> Vec<Outcome<'_>> {
    let outcome = |check: &Check| Outcome {
        name: check.name,
        level: check.level,
        remedy: check.remedy,
        rule: None,
        findings: (check.find)(snapshot),
        gap: snapshot.gaps.get(&check.source),
    };
    let first = cluster::CHECKS.iter().chain(tiers::CHECKS).map(outcome);
    let last = [server::CHECKS, streams::CHECKS, consumers::CHECKS]
        .into_iter()
        .flatten();
    first
        .chain(shared::examine(snapshot))
        .chain(last.map(outcome))
        .collect()
}

/// Whether so few checks could run that the absence of findings means little.
fn is_inconclusive(outcomes: &[Outcome<'_>]) -> bool {
    outcomes.iter().filter(|outcome| outcome.is_skipped()).count() * 2 > outcomes.len()
}

/// Prints the report.
pub(crate) async fn run(session: &Session) -> anyhow::Result<ExitCode> {
    let snapshot = Box::pin(Snapshot::collect(session)).await?;
    let outcomes = examine(&snapshot);
    let report = report::Report {
        outcomes: &outcomes,
        is_system_user: snapshot.info.acc_is_sys,
        shows_all: session.args.is_on("all"),
    };
    if session.out.json {
        session.out.json(&report.to_json())?;
        report.gaps().iter().for_each(log);
    } else {
        session.out.styled(&report.render())?;
    }
    let is_healthy = outcomes.iter().all(|outcome| outcome.problems().is_empty());
    Ok(if is_healthy && !is_inconclusive(&outcomes) {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

#[cfg(test)]
mod tests;
