//! Development tasks of the workspace: `cargo xtask <command>`.

mod baseline;
mod bench;
mod cargo;
mod checks;
mod child;
mod clients;
mod cluster;
mod codegen;
mod conformance;
mod cross;
mod deny;
mod dist;
mod examples;
mod failures;
mod fuzz;
mod outcome;
mod package;
mod report;
mod sim;
mod suite;
mod tidy;
mod venv;
mod workspace;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

use crate::outcome::Outcome;
use crate::workspace::Workspace;

/// Development tasks of the workspace.
#[derive(Debug, Parser)]
#[command(bin_name = "cargo xtask")]
struct Arguments {
    #[command(subcommand)]
    command: Task,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Check the house rules that no other tool checks
    Tidy,
    /// Formatting of every package
    Fmt,
    /// Lints of all targets; warnings are errors
    Clippy {
        /// Each published crate alone instead, as its users build it
        #[arg(long)]
        alone: bool,
    },
    /// Build the examples of the libraries' READMEs, each in an empty project
    Examples,
    /// Check that what the docs of 84b40c44 show still works
    #[command(subcommand)]
    Baseline(baseline::Task),
    /// Pack the published crates, and check their archives outside the checkout
    Package {
        /// Also install the programs from the archives, and run the README's first message
        #[arg(long)]
        install: bool,
    },
    /// Dependencies: bans, licences and sources
    Deny,
    /// The `#[test]` functions of the workspace, or some of them
    Unit(suite::Arguments),
    /// The programs in tests/clients against our server
    Clients(clients::Arguments),
    /// The transcripts in tests/conformance against our server and nats-server
    Conformance(conformance::Arguments),
    /// Speed of our server beside nats-server
    Bench(bench::Arguments),
    /// Write the generated sources again
    Codegen {
        /// Only say whether they are up to date
        #[arg(long)]
        check: bool,
    },
    /// Clusters of real servers under load and faults; `--list` names the scenarios
    ClusterTest(cluster::Arguments),
    /// Simulated clusters under faults by seed; `--seed 7 --trace` replays one
    Sim(sim::Arguments),
    /// Search for inputs that crash or stall the parsers or the API
    #[command(subcommand)]
    Fuzz(fuzz::Search),
    /// Tarball, Debian package and container folder, below `target/dist`
    Dist(dist::Arguments),
    /// Type-check server, CLI and libraries for macOS and for musl, both on aarch64
    Cross {
        /// Link for aarch64 and for musl instead, and run the first message and the store's tests
        #[arg(long)]
        run: bool,
    },
    /// The tests that need only Rust
    Test,
    /// Lints, the simulation, conformance, cluster scenarios and the manual
    Verify {
        /// Also the official clients, long crash tests, the upgrade, installing, mutants and other systems
        #[arg(long)]
        full: bool,
    },
}

fn main() -> ExitCode {
    match run(&Arguments::parse().command) {
        Ok(outcome) if outcome.is_success() => ExitCode::SUCCESS,
        Ok(_) => ExitCode::FAILURE,
        Err(error) => {
            report::say(format_args!("error: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

fn run(task: &Task) -> anyhow::Result<Outcome> {
    let workspace = Workspace::find()?;
    let outcome = match task {
        Task::Tidy => tidy::run(&workspace)?,
        Task::Fmt => cargo::fmt(&workspace)?,
        Task::Clippy { alone: false } => cargo::clippy(&workspace)?,
        Task::Clippy { alone: true } => cargo::clippy_alone(&workspace)?,
        Task::Examples => examples::run(&workspace)?,
        Task::Baseline(task) => baseline::run(&workspace, task)?,
        Task::Package { install } => package::run(&workspace, *install)?,
        Task::Deny => deny::run(&workspace)?,
        Task::Unit(arguments) => suite::run(&workspace, arguments)?,
        Task::Clients(arguments) => clients::run(&workspace, arguments)?,
        Task::Conformance(arguments) => conformance::run(&workspace, arguments)?,
        Task::Bench(arguments) => bench::bench(&workspace, arguments)?,
        Task::Codegen { check } => codegen::run(&workspace, *check)?,
        Task::ClusterTest(arguments) => cluster::test(&workspace, arguments)?,
        Task::Sim(arguments) => sim::run_seeds(&workspace, arguments)?,
        Task::Fuzz(search) => fuzz::run(&workspace, search)?,
        Task::Dist(arguments) => dist::run_all(&workspace, arguments)?,
        Task::Cross { run: true } => cross::linked::run(&workspace)?,
        Task::Cross { run: false } => cross::run(&workspace, &[cross::MACOS, cross::MUSL])?,
        Task::Test => return Ok(checks::test(&workspace)),
        Task::Verify { full } => return Ok(checks::verify(&workspace, *full)),
    };
    if let Some(why) = &outcome.skipped {
        report::say(format_args!("SKIPPED: {why}"));
    }
    Ok(outcome)
}
