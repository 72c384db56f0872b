//! Runs the programs of `tests/clients`, each written with an independent client.

mod languages;
pub(crate) mod probes;
mod rust;
mod skips;
mod upstream;
mod upstream_python;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Instant;

use anyhow::{Context as _, Result};

pub(crate) use self::languages::{check_console_types, nats_cli};
use crate::cargo;
use crate::child::{self, Priority};
use crate::failures::Failures;
use crate::outcome::Outcome;
use crate::report::say;
use crate::venv;
use crate::workspace::Workspace;

/// Options of `cargo xtask clients`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Arguments {
    /// Run them against nats-server, to check the programs themselves
    #[arg(long, alias = "peer")]
    pub(crate) nats_server: bool,
    /// Only programs whose `language/name` contains one of these; `upstream`, the clients' own test files, runs by name only
    pub(crate) filters: Vec<String>,
}

/// One program. Only the variables with the servers' paths remain to be set.
struct Program {
    /// `language/name`.
    name: String,
    command: Command,
}

/// The programs of one language, or what is missing on this machine.
type Prepared = Result<Vec<Program>, String>;

/// Runs every program of every language there is a runtime for, and counts.
pub(crate) fn run(workspace: &Workspace, arguments: &Arguments) -> Result<Outcome> {
    Preparation::start(workspace, arguments)?.run()
}

/// A background thread that installs and builds one language after another, while the programs that are already running wait
/// for their servers.
pub(crate) struct Preparation {
    languages: Receiver<(&'static str, Result<Prepared>)>,
    /// Number of languages to come.
    count: usize,
    /// Variables that name the servers to the programs.
    servers: Vec<(&'static str, PathBuf)>,
    filters: Vec<String>,
}

impl Preparation {
    /// Builds the server, and starts the thread.
    pub(crate) fn start(workspace: &Workspace, arguments: &Arguments) -> Result<Self> {
        let theirs = venv::nats_server(workspace)?;
        let server = match (&theirs, arguments.nats_server) {
            (Ok(theirs), true) => theirs.clone(),
            (Err(why), true) => anyhow::bail!("no nats-server: {why}"),
            (_, false) => cargo::server(workspace)?,
        };
        let mut servers = vec![("NATTERJACK_SERVER", server)];
        servers.extend(theirs.ok().map(|path| ("NATS_PEER", path)));
        let mut wanted = Vec::new();
        for (language, prepare) in languages::ALL {
            if is_wanted(workspace, language, arguments)? {
                wanted.push((*language, *prepare));
            }
        }
        let (count, workspace) = (wanted.len(), workspace.clone());
        let (sender, languages) = sync_channel(count);
        child::in_background(Priority::Low, move || {
            let mut prepared = wanted
                .into_iter()
                .map(|(name, prepare)| (name, prepare(&workspace)));
            let _nobody_waits = prepared.try_for_each(|language| sender.send(language).ok());
        });
        Ok(Self {
            languages,
            count,
            servers,
            filters: arguments.filters.clone(),
        })
    }

    /// Runs the programs of each language when it is ready, and counts.
    pub(crate) fn run(self) -> Result<Outcome> {
        let mut sum = Outcome::default();
        let mut missing = Vec::new();
        let is_wanted = |program: &Program| {
            self.filters.is_empty() || self.filters.iter().any(|f| program.name.contains(f))
        };
        for _ in 0..self.count {
            let (language, prepared) = self
                .languages
                .recv()
                .context("the preparation of clients panicked")?;
            match prepared? {
                Ok(programs) => {
                    for mut program in programs.into_iter().filter(is_wanted) {
                        sum.add(&run_one(&mut program, &self.servers)?);
                    }
                }
                Err(why) => missing.push(format!("{language}: {why}")),
            }
        }
        if !missing.is_empty() {
            let lone = Outcome::skipped(missing.join("; "));
            sum.add(&lone);
            sum.skipped = lone.skipped;
        }
        Ok(sum)
    }
}

/// Whether the filters leave any program of this language, so that nothing is installed for the others.
fn is_wanted(workspace: &Workspace, language: &str, arguments: &Arguments) -> Result<bool> {
    if arguments.filters.is_empty() {
        return Ok(!language.starts_with(upstream::LANGUAGE));
    }
    let mut names = languages::names(workspace, language)?.into_iter();
    Ok(names.any(|name| {
        arguments
            .filters
            .iter()
            .any(|filter| format!("{language}/{name}").contains(filter))
    }))
}

fn run_one(program: &mut Program, servers: &[(&str, PathBuf)]) -> Result<Outcome> {
    say(format_args!("clients {}", program.name));
    let begin = Instant::now();
    program.command.envs(servers.iter().cloned());
    let mut outcome = counted(&mut program.command)?;
    outcome
        .times
        .push((begin.elapsed(), format!("clients {}", program.name)));
    let seconds = begin.elapsed().as_secs_f64();
    say(format_args!("clients {} took {seconds:.1} s", program.name));
    Ok(outcome)
}

/// Runs a program, and returns its counts. Counts are lines like `3 passed, 0 failed`; a
/// program without any counts as one test.
pub(crate) fn counted(command: &mut Command) -> Result<Outcome> {
    let mut counts = Outcome::default();
    let mut counted = false;
    let mut failures = Failures::default();
    let success = child::run_watched(command, |line| {
        counted |= counts.add_line(line);
        if failures.is_failure(line) {
            counts.note(line);
        }
    })?;
    if !success && counts.is_success() {
        counts.failed = 1;
    } else if !counted {
        counts.passed = 1;
    }
    Ok(counts)
}

/// Where the programs of a language are.
fn folder(workspace: &Workspace, language: &str) -> PathBuf {
    workspace.root.join("tests/clients").join(language)
}

/// Where what a language needs is installed and built.
fn built(workspace: &Workspace, language: &str) -> PathBuf {
    workspace.target().join("clients").join(language)
}

/// The sorted stems of a folder's files with this extension.
pub(crate) fn stems(folder: &Path, ending: &str) -> Result<Vec<String>> {
    let mut stems = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if let Some(stem) = name.strip_suffix(ending) {
            stems.push(stem.to_owned());
        }
    }
    stems.sort();
    Ok(stems)
}
