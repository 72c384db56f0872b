//! `cargo xtask fuzz`: the searches with real servers, and libFuzzer on the parsers in `tests/fuzz`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};

use crate::child::{self, command};
use crate::outcome::Outcome;
use crate::report::say;
use crate::workspace::Workspace;
use crate::{cluster, venv};

/// The instrumentation that libFuzzer reads. It needs no nightly compiler.
const RUSTFLAGS: &str = "--cfg fuzzing -Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=3 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares";
/// The program writes `seeds` and `dictionary` into its working directory. New inputs go into the first folder.
const LIBFUZZER_ARGUMENTS: &[&str] = &[
    "corpus",
    "seeds",
    "-dict=dictionary",
    "-max_len=32768",
    "-timeout=10",
    "-rss_limit_mb=2048",
    "-print_final_stats=1",
];

/// What to search.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Search {
    /// Seeded random requests against real servers
    #[command(disable_help_flag = true)]
    Api {
        /// Options of the search; `--help` lists them
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        given: Vec<String>,
    },
    /// Random deployments that are backed up, restored, migrated, imported and exported under faults
    #[command(disable_help_flag = true)]
    Carry {
        /// Options of the search; `--help` lists them
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        given: Vec<String>,
    },
    /// Coverage-guided fuzzing of the parsers
    Parsers {
        /// Time per target, such as 30s, 10m or 1h
        #[arg(long, default_value = "10m", value_parser = seconds)]
        time: u32,
        /// All by default
        targets: Vec<String>,
    },
}

pub(crate) fn run(workspace: &Workspace, search: &Search) -> Result<Outcome> {
    match search {
        Search::Api { given } => with_servers(
            workspace,
            "api-search",
            given,
            given.iter().any(|word| word == "--peer"),
        ),
        Search::Carry { given } => {
            crate::cargo::build(workspace, "natterjack")?;
            with_servers(workspace, "carry-search", given, true)
        }
        Search::Parsers { time, targets } => parsers(workspace, *time, targets),
    }
}

fn with_servers(
    workspace: &Workspace,
    program: &'static str,
    given: &[String],
    has_peer: bool,
) -> Result<Outcome> {
    let mut search = cluster::driver(workspace, program)?;
    if has_peer {
        let peer = venv::nats_server(workspace)?.map_err(|why| anyhow!("no nats-server: {why}"))?;
        search.env("NATS_PEER", std::path::absolute(peer)?);
    }
    Ok(Outcome::of_step(child::run(search.args(given))?))
}

fn parsers(workspace: &Workspace, seconds: u32, wanted: &[String]) -> Result<Outcome> {
    let program = build(workspace)?;
    let listed = child::output(command(workspace, &program, &[]).env_remove("FUZZ_TARGET"))?;
    let all: Vec<&str> = listed.lines().collect();
    for name in wanted {
        ensure!(
            all.contains(&name.as_str()),
            "no target {name}; there are {}",
            all.join(", ")
        );
    }
    let mut outcome = Outcome::default();
    for name in all {
        if wanted.is_empty() || wanted.iter().any(|one| one == name) {
            let is_clean = fuzz(workspace, &program, name, seconds)?;
            outcome.passed += u64::from(is_clean);
            outcome.failed += u64::from(!is_clean);
        }
    }
    say(format_args!(
        "{} passed, {} failed",
        outcome.passed, outcome.failed
    ));
    Ok(outcome)
}

/// Builds the instrumented program. With an explicit `--target`, the flags spare build scripts and macros.
fn build(workspace: &Workspace) -> Result<PathBuf> {
    let host = child::output(&mut command(workspace, "rustc", &["--print", "host-tuple"]))?;
    let (host, folder) = (host.trim(), workspace.target().join("fuzz"));
    let arguments = [
        "build",
        "-q",
        "-p",
        "natterjack-fuzz",
        "--profile",
        "fuzz",
        "--target",
        host,
    ];
    let mut build = command(workspace, "cargo", &arguments);
    build.env("CARGO_TARGET_DIR", &folder).env("RUSTFLAGS", RUSTFLAGS);
    ensure!(child::run(&mut build)?, "the fuzz targets do not build");
    Ok(folder.join(host).join("fuzz/natterjack-fuzz"))
}

/// Runs one target until its time is up or it has a finding. Returns whether it had none.
fn fuzz(workspace: &Workspace, program: &Path, name: &str, seconds: u32) -> Result<bool> {
    let folder = workspace.target().join("fuzz/work").join(name);
    fs::create_dir_all(folder.join("corpus"))?;
    let log_path = folder.join("log");
    let log = File::create(&log_path)?;
    let is_clean = child::run(
        command(workspace, program, LIBFUZZER_ARGUMENTS)
            .arg(format!("-max_total_time={seconds}"))
            .env("FUZZ_TARGET", name)
            .current_dir(&folder)
            .stdout(log.try_clone()?)
            .stderr(log),
    )?;
    let log = fs::read(&log_path).with_context(|| log_path.display().to_string())?;
    let log = String::from_utf8_lossy(&log);
    let last = |label| last_word_after(&log, label).unwrap_or("?");
    let (executions, edges) = (last("stat::number_of_executed_units:"), last(" cov: "));
    let verdict = if is_clean { "no finding" } else { "FAILED" };
    say(format_args!(
        "{name}: {executions} executions, {edges} edges, {verdict}"
    ));
    if !is_clean {
        let is_cause = |line: &&str| line.contains("panicked at") || line.contains("ERROR: libFuzzer");
        for line in log.lines().skip_while(|line| !is_cause(line)).take(2) {
            say(format_args!("  {line}"));
        }
        if let Some(input) = last_word_after(&log, "Test unit written to ./") {
            say(format_args!("  input: {}", folder.join(input).display()));
        }
        say(format_args!("  log: {}", log_path.display()));
    }
    Ok(is_clean)
}

fn last_word_after<'a>(log: &'a str, label: &str) -> Option<&'a str> {
    log.rsplit_once(label)?.1.split_whitespace().next()
}

/// Parses a time. Zero is refused, since libFuzzer would run forever.
fn seconds(text: &str) -> Result<u32, String> {
    let with_unit = |(unit, seconds)| text.strip_suffix(unit)?.parse::<u32>().ok()?.checked_mul(seconds);
    let seconds = [('s', 1), ('m', 60), ('h', 3600)].into_iter().find_map(with_unit);
    seconds
        .filter(|seconds| *seconds > 0)
        .ok_or_else(|| "expected a time such as 30s, 10m or 1h".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_need_a_unit_and_are_positive() {
        assert_eq!(["30s", "10m", "1h"].map(seconds), [Ok(30), Ok(600), Ok(3600)]);
        assert!(
            ["10", "0s", "-1s", "m", "4294967295h"]
                .map(seconds)
                .iter()
                .all(Result::is_err)
        );
    }
}
