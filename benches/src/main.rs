//! The command line of the load generator: which servers, which cases, how long.

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use natterjack_benches::{
    Case, Load, Program, Row, Run, SCENARIOS, Sample, Scenario, Server, SyncDelay, all_cases, figure_lines,
    json, table,
};

/// Compares two NATS servers under the same load.
#[derive(Debug, Parser)]
struct Arguments {
    /// Our server.
    #[arg(long)]
    ours: PathBuf,
    /// The nats-server to compare with.
    #[arg(long)]
    peer: Option<PathBuf>,
    /// The mosquitto that also runs the `scale/mqtt/r1/…` scenarios.
    #[arg(long)]
    mosquitto: Option<PathBuf>,
    /// Run nats-server with `sync_interval: always`, in the cases that do not set an interval.
    #[arg(long, requires = "peer")]
    peer_sync_always: bool,
    /// Delay every sync of both servers by this time, such as 1ms or 500us. Needs strace.
    #[arg(long, value_name = "TIME", value_parser = SyncDelay::parse)]
    sync_delay: Option<SyncDelay>,
    /// Shut the servers down after each case instead of killing them, so that instrumented builds write their profiles.
    #[arg(long)]
    shut_down: bool,
    /// Seconds of load in each case.
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Times each case runs on each server; medians are shown.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Distinct subjects of the case `js_subjects`, messages of the cases `reopen` and of a blocked key, and at most the keys of `shapes`.
    #[arg(long, default_value_t = 1_000_000)]
    subjects: usize,
    /// Size of the `scale/…` and `tier/…` scenarios, in per cent.
    #[arg(long, default_value_t = 100)]
    percent: usize,
    /// Write the figures here as well.
    #[arg(long)]
    json: Option<PathBuf>,
    /// Prefixes of the cases to run; all but `scale/…` and `tier/…` if none is given.
    cases: Vec<String>,
}

fn say(text: &str) {
    let mut out = std::io::stdout().lock();
    let _nobody_reads = writeln!(out, "{text}");
    let _nobody_reads = out.flush();
}

/// Returns the cases that start with one of `prefixes`, or all if there is none. A prefix without a case is an error.
fn select(prefixes: &[String]) -> Result<Vec<&'static Case>> {
    for prefix in prefixes {
        let mut names = all_cases()
            .map(|case| case.name)
            .chain(SCENARIOS.iter().map(|scenario| scenario.name));
        let is_known = names.any(|name| name.starts_with(prefix));
        ensure!(is_known, "no case starts with \"{prefix}\"");
    }
    let is_wanted =
        |case: &&Case| prefixes.is_empty() || prefixes.iter().any(|prefix| case.name.starts_with(prefix));
    Ok(all_cases().filter(is_wanted).collect())
}

fn run(program: &Program, case: &Case, load: &Load) -> Result<Sample> {
    let server = if case.is_replicated {
        Server::start_three(program, case.config)?
    } else {
        Server::start(program, case.jetstream, case.config)?
    };
    (case.run)(&server, load)
        .with_context(|| format!("{} on {}\n{}", case.name, program.path.display(), server.log()))
}

/// Runs `scenario` once on each server, and prints its figures. nats-server may fail to finish.
fn compare(scenario: &Scenario, ours: &Program, peer: Option<&Program>, arguments: &Arguments) -> Result<()> {
    let run = |program, mosquitto| {
        let mut run = Run {
            percent: arguments.percent,
            ours: ours.clone(),
            peer: peer.cloned(),
            mosquitto,
            figures: Vec::new(),
        };
        let server = Server::start_for_scenario(program, scenario.is_replicated, scenario.config);
        let outcome = server.and_then(|server| (scenario.run)(server, &mut run));
        (run.figures, outcome)
    };
    let (figures, outcome) = run(ours, arguments.mosquitto.clone());
    let compared = peer.filter(|_| !scenario.is_ours_only);
    let (peer_figures, peer_outcome) = compared.map_or_else(|| (Vec::new(), Ok(())), |peer| run(peer, None));
    say(&figure_lines(scenario.name, &figures, &peer_figures));
    if let Err(error) = peer_outcome {
        say(&format!("nats-server got no further: {error:#}\n"));
    }
    outcome.context(scenario.name)
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    // The workspace enables two providers, so rustls cannot choose one by itself.
    drop(rustls::crypto::aws_lc_rs::default_provider().install_default());
    let load = Load {
        span: Duration::from_secs_f64(arguments.seconds.clamp(0.05, 600.0)),
        subjects: arguments.subjects,
    };
    if let Some(delay) = arguments.sync_delay {
        delay.check()?;
    }
    let program = |path: &PathBuf, syncs_always| Program {
        path: path.clone(),
        sync_delay: arguments.sync_delay,
        syncs_always,
        shuts_down: arguments.shut_down,
    };
    let ours = program(&arguments.ours, false);
    let peer = arguments.peer.as_ref();
    let peer = peer.map(|path| program(path, arguments.peer_sync_always));
    let mut rows = Vec::new();
    for case in select(&arguments.cases)? {
        let mut row = Row::new(case.name);
        for _ in 0..arguments.rounds.max(1) {
            row.ours.push(run(&ours, case, &load)?);
            if let Some(peer) = peer.as_ref().filter(|_| !case.is_ours_only) {
                row.peer.push(run(peer, case, &load)?);
            }
        }
        say(&row.line());
        rows.push(row);
    }
    if !rows.is_empty() {
        say(&format!("\n{}", table(&rows)));
    }
    for scenario in SCENARIOS {
        if arguments
            .cases
            .iter()
            .any(|prefix| scenario.name.starts_with(prefix))
        {
            compare(scenario, &ours, peer.as_ref(), &arguments)?;
        }
    }
    if let Some(path) = &arguments.json {
        std::fs::write(path, json(&rows).to_string())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelt_case_is_an_error() {
        let count = |prefixes: [&str; 2]| select(&prefixes.map(str::to_owned)).map(|cases| cases.len());
        assert_eq!(count(["disk/1x", "disk/1x4k"]).unwrap(), 2);
        let error = count(["disk/", "shape/"]).unwrap_err();
        assert_eq!(error.to_string(), "no case starts with \"shape/\"");
    }
}
