//! `cargo xtask sim`: builds the simulation, then runs seeds.

use std::process::Command;

use anyhow::{Result, ensure};

use crate::cargo::{self, counted};
use crate::child::{command, run};
use crate::outcome::Outcome;
use crate::workspace::Workspace;

/// Arguments of the simulation.
#[derive(Debug, Default, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Arguments {
    /// Options of the simulation; `--help` lists them
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    given: Vec<String>,
}

/// Builds the program and runs it. Without options it runs the seeds of the tests, on the libraries that these have built.
pub(crate) fn run_seeds(workspace: &Workspace, arguments: &Arguments) -> Result<Outcome> {
    if arguments.given.is_empty() {
        return counted(&mut default_seeds(workspace)?);
    }
    build_with_mutants(workspace)?;
    let program = workspace.target().join("sim/natterjack-sim");
    counted(command(workspace, program, &[]).args(&arguments.given))
}

/// Checks that the simulation detects each of its mutants.
pub(crate) fn run_mutants(workspace: &Workspace) -> Result<Outcome> {
    let given = vec!["--mutant=all".to_owned()];
    run_seeds(workspace, &Arguments { given })
}

/// Builds the command that runs the seeds of the tests.
pub(crate) fn default_seeds(workspace: &Workspace) -> Result<Command> {
    cargo::build(workspace, "natterjack-sim")?;
    Ok(command(
        workspace,
        workspace.target().join("debug/natterjack-sim"),
        &[],
    ))
}

/// Builds with optimisation and with the mutants: deliberate bugs that the simulation must find.
fn build_with_mutants(workspace: &Workspace) -> Result<()> {
    let build = ["build", "-q", "--profile", "sim", "-p", "natterjack-sim"];
    let mut build = command(workspace, "cargo", &build);
    let flags = std::env::var("RUSTFLAGS").unwrap_or_default();
    build.env("RUSTFLAGS", format!("{flags} --cfg sim").trim());
    ensure!(run(&mut build)?, "the simulation does not build");
    Ok(())
}
