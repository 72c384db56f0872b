//! Runs the same transcripts against our server and nats-server, and compares the answers. nats-server is the reference.

#[cfg(test)]
mod coverage;
mod differences;
mod json;
mod judge;
mod normal;
mod player;
mod server;
mod step;
mod topology;
mod topology_step;
mod transcript;
mod wire;

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use crate::cargo;
use crate::outcome::Outcome;
use crate::report::say;
use crate::venv;
use crate::workspace::Workspace;
use differences::Differences;
use judge::Judge;
use player::Answers;
use server::Server;
use transcript::Transcript;

const FOLDER: &str = "tests/conformance";
/// Files played at once. They mostly wait, so there may be more than there are cores.
const PLAYERS: usize = 4;

/// Options of `cargo xtask conformance`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct Arguments {
    /// Run only nats-server and compare it with the recorded answers
    #[arg(long, alias = "peer-only")]
    pub(crate) nats_server_only: bool,
    /// Run only our server and compare it with the recorded answers
    #[arg(long, conflicts_with_all = ["nats_server_only", "update"])]
    pub(crate) recorded: bool,
    /// Record nats-server's answers in the transcripts
    #[arg(long)]
    pub(crate) update: bool,
    /// Only cases whose `file/case` contains this
    pub(crate) filter: Option<String>,
}

/// Answers of one server in one file: number of the case, and its answers or why there are none.
type Played = Vec<(usize, Result<Answers, String>)>;

/// The answers of both servers to one file; one that was not asked has none.
struct Pair {
    theirs: Option<Played>,
    ours: Option<Played>,
}

/// The server programs to run, where available.
#[derive(Clone, Copy)]
struct Programs<'a> {
    theirs: Option<&'a Path>,
    ours: Option<&'a Path>,
}

/// Plays the transcripts and prints where the servers differ.
pub(crate) fn run(workspace: &Workspace, arguments: &Arguments) -> Result<Outcome> {
    let begin = Instant::now();
    let folder = workspace.root.join(FOLDER);
    let transcripts = load(&folder)?;
    let theirs = venv::nats_server(workspace)?;
    let wants_ours = !arguments.nats_server_only && !arguments.update;
    let ours = wants_ours.then(|| cargo::server(workspace)).transpose()?;
    if let (Err(why), None) = (&theirs, &ours) {
        return Ok(Outcome::skipped(why.clone()));
    }
    let programs = Programs {
        theirs: theirs.as_deref().ok().filter(|_| !arguments.recorded),
        ours: ours.as_deref(),
    };
    let filter = arguments.filter.as_deref();
    let pairs = play_all(&transcripts, programs, filter);
    if arguments.update {
        return update(&folder, &transcripts, &pairs);
    }
    let listed = std::fs::read_to_string(folder.join("differences.toml")).unwrap_or_default();
    let mut judge = Judge::new(Differences::parse(&listed)?);
    for (transcript, pair) in transcripts.iter().zip(&pairs) {
        let verdicts = judge.file(transcript, pair);
        judge.count(transcript, &verdicts);
    }
    let cases = judge.outcome.passed + judge.outcome.failed;
    ensure!(
        cases > 0,
        "no case has a name with {:?}",
        arguments.filter.as_deref()
    );
    if arguments.filter.is_none() && ours.is_some() {
        judge.unused_differences();
    }
    let mut outcome = judge.outcome;
    outcome.failures.iter().for_each(say);
    if let (Err(why), false) = (theirs, arguments.recorded) {
        let lone = Outcome::skipped(format!(
            "no nats-server ({why}): compared with recorded answers only"
        ));
        outcome.add(&lone);
        outcome.skipped = lone.skipped;
    }
    let Outcome { passed, failed, .. } = &outcome;
    let seconds = begin.elapsed().as_secs_f64();
    say(format_args!(
        "conformance: {passed} passed, {failed} failed in {seconds:.1} s"
    ));
    Ok(outcome)
}

/// The transcript files in `folder` and its subfolders, sorted by file name.
fn paths(folder: &Path) -> Result<Vec<PathBuf>> {
    let (mut folders, mut paths) = (vec![folder.to_owned()], Vec::new());
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).with_context(|| folder.display().to_string())? {
            let path = entry?.path();
            if path.is_dir() {
                folders.push(path);
            } else {
                paths.push(path);
            }
        }
    }
    paths.retain(|p| p.extension().is_some_and(|e| e == "txt"));
    paths.sort_by(|a, b| a.file_name().cmp(&b.file_name()));
    ensure!(!paths.is_empty(), "no transcripts in {FOLDER}");
    // Cases are named without their folder.
    for (a, b) in paths.iter().zip(paths.iter().skip(1)) {
        ensure!(
            a.file_name() != b.file_name(),
            "{} has the name of {}",
            a.display(),
            b.display()
        );
    }
    Ok(paths)
}

fn load(folder: &Path) -> Result<Vec<Transcript>> {
    paths(folder)?
        .iter()
        .map(|path| {
            let name = path.file_stem().unwrap_or_default().to_string_lossy();
            Transcript::parse(&name, &std::fs::read_to_string(path)?)
        })
        .collect()
}

/// Plays all files, several at a time; the result has one entry a file.
fn play_all(files: &[Transcript], programs: Programs<'_>, filter: Option<&str>) -> Vec<Pair> {
    let next = AtomicUsize::new(0);
    let done = Mutex::new(Vec::new());
    let work = || {
        while let Some((number, file)) =
            Some(next.fetch_add(1, Ordering::Relaxed)).and_then(|n| Some((n, files.get(n)?)))
        {
            let is_wanted = |number: usize| {
                let name = format!("{}/{}", file.name, file.cases[number].name);
                filter.is_none_or(|f| name.contains(f))
            };
            let pair = play_pair(file, programs, &is_wanted);
            if let Ok(mut done) = done.lock() {
                done.push((number, pair));
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..PLAYERS {
            scope.spawn(work);
        }
    });
    let mut done = done.into_inner().unwrap_or_default();
    done.sort_by_key(|(number, _)| *number);
    done.into_iter().map(|(_, pair)| pair).collect()
}

/// Plays the wanted cases of a file, by number, against both servers at the same time.
fn play_pair(file: &Transcript, programs: Programs<'_>, is_wanted: &(dyn Fn(usize) -> bool + Sync)) -> Pair {
    let Programs { theirs, ours } = programs;
    std::thread::scope(|scope| {
        let theirs = theirs.map(|p| scope.spawn(move || play_file(p, file, is_wanted)));
        let ours = ours.map(|p| play_file(p, file, is_wanted));
        // A player that panicked answered nothing, which the judge counts as a failure.
        let theirs = theirs.map(|p| p.join().unwrap_or_default());
        Pair { theirs, ours }
    })
}

fn play_file(program: &Path, file: &Transcript, is_wanted: &(dyn Fn(usize) -> bool + Sync)) -> Played {
    let cases = file
        .cases
        .iter()
        .enumerate()
        .filter(|(number, _)| is_wanted(*number));
    let cases: Vec<_> = cases.collect();
    if cases.is_empty() {
        return Vec::new();
    }
    let started = Server::start(program, &file.header);
    let prepared = started.and_then(|server| {
        player::prepare(&server, &file.header)?;
        Ok(server)
    });
    match prepared {
        Ok(server) => cases
            .into_iter()
            .map(|(number, case)| {
                let answers = player::play(&server, &file.header, case);
                (number, answers.map_err(|e| format!("{e:#}")))
            })
            .collect(),
        Err(error) => {
            let error = format!("{error:#}");
            cases
                .into_iter()
                .map(|(number, _)| (number, Err(error.clone())))
                .collect()
        }
    }
}

/// Writes nats-server's answers into the files.
fn update(folder: &Path, files: &[Transcript], pairs: &[Pair]) -> Result<Outcome> {
    let mut outcome = Outcome::default();
    for ((file, pair), path) in files.iter().zip(pairs).zip(paths(folder)?) {
        let mut answers = Vec::new();
        for (number, played) in pair.theirs.iter().flatten() {
            match played {
                Ok(played) => answers.push((*number, played.clone())),
                Err(why) => {
                    say(format_args!("{}/{}: {why}", file.name, file.cases[*number].name));
                    outcome.failed += 1;
                }
            }
        }
        if answers.is_empty() {
            continue;
        }
        outcome.passed += answers.len() as u64;
        std::fs::write(path, file.with_answers(&answers))?;
    }
    say(format_args!(
        "recorded: {} cases, {} failed",
        outcome.passed, outcome.failed
    ));
    Ok(outcome)
}
