//! `cargo xtask bench`: makes release builds of the server and the load generator, then compares the server with nats-server.

use std::path::PathBuf;

use anyhow::{Result, ensure};

use crate::child::{command, run};
use crate::outcome::Outcome;
use crate::workspace::Workspace;

/// Arguments of the load generator.
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Arguments {
    /// Options and cases of the load generator (`--help` lists them); `store` alone compares the store with the bare disk
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    given: Vec<String>,
}

/// The case that measures the store beside the bare disk, without any server.
const STORE: &str = "store";

/// Builds the programs and runs the cases. With `--ours`, measures that server instead of building one.
pub(crate) fn bench(workspace: &Workspace, arguments: &Arguments) -> Result<Outcome> {
    if arguments.given == [STORE] {
        let store = ["bench", "-p", "natterjack-store", "--bench", "ratio"];
        return Ok(Outcome::of_step(run(&mut command(workspace, "cargo", &store))?));
    }
    let mut generator = command(workspace, generator(workspace)?, &[]);
    if !arguments.given.iter().any(|word| word.starts_with("--ours")) {
        build(workspace, "minimal-server")?;
        generator
            .arg("--ours")
            .arg(build(workspace, "natterjack-server")?);
    }
    generator
        .args(&arguments.given)
        // Paths in the arguments are relative to the caller's directory.
        .current_dir(std::env::current_dir()?);
    Ok(Outcome::of_step(run(&mut generator)?))
}

/// Builds the load generator, and returns its path.
pub(crate) fn generator(workspace: &Workspace) -> Result<PathBuf> {
    build(workspace, "natterjack-benches")
}

/// Makes a release build of `program`, and returns its path.
fn build(workspace: &Workspace, program: &str) -> Result<PathBuf> {
    // With both packages selected, their programs share the builds of all dependencies.
    let packages = ["-p", "natterjack-server", "-p", "natterjack-benches"];
    let mut build = command(workspace, "cargo", &["build", "--release", "--bin", program]);
    ensure!(run(build.args(packages))?, "{program} cannot be built");
    Ok(std::path::absolute(
        workspace.target().join("release").join(program),
    )?)
}
