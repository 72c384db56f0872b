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
const GENERATOR: &str = "natterjack-benches";
const SERVER: &str = "natterjack-server";
const CLI: &str = "natterjack";

/// Builds the programs and runs the cases. With `--ours`, measures that server instead of building one.
pub(crate) fn bench(workspace: &Workspace, arguments: &Arguments) -> Result<Outcome> {
    if arguments.given == [STORE] {
        let store = ["bench", "-p", "natterjack-store", "--bench", "ratio"];
        return Ok(Outcome::of_step(run(&mut command(workspace, "cargo", &store))?));
    }
    let needs_server = !arguments.given.iter().any(|word| word.starts_with("--ours"));
    let ours = needs_server.then_some([SERVER, CLI]).into_iter().flatten();
    let folder = build(workspace, [GENERATOR, "minimal-server"].into_iter().chain(ours))?;
    let mut generator = command(workspace, folder.join(GENERATOR), &[]);
    if needs_server {
        generator.arg("--ours").arg(folder.join(SERVER));
    }
    generator
        .args(&arguments.given)
        // Paths in the arguments are relative to the caller's directory.
        .current_dir(std::env::current_dir()?);
    Ok(Outcome::of_step(run(&mut generator)?))
}

/// Builds the load generator, and returns its path.
pub(crate) fn generator(workspace: &Workspace) -> Result<PathBuf> {
    Ok(build(workspace, [GENERATOR])?.join(GENERATOR))
}

/// Makes release builds of `programs`, and returns their folder.
fn build<'a>(workspace: &Workspace, programs: impl IntoIterator<Item = &'a str>) -> Result<PathBuf> {
    // With all three packages selected, their programs share the builds of all dependencies.
    let mut build = command(
        workspace,
        "cargo",
        &[
            "build",
            "--release",
            "-p",
            SERVER,
            "-p",
            "natterjack-cli",
            "-p",
            GENERATOR,
        ],
    );
    build.args(programs.into_iter().flat_map(|program| ["--bin", program]));
    ensure!(run(&mut build)?, "the release build failed");
    Ok(std::path::absolute(workspace.target().join("release"))?)
}
