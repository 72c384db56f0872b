//! `cargo xtask bench`: makes release builds of the server and the load generator, then compares the server with nats-server.

use anyhow::Result;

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

/// Builds both programs and runs the cases.
pub(crate) fn bench(workspace: &Workspace, arguments: &Arguments) -> Result<Outcome> {
    if arguments.given == [STORE] {
        let store = ["bench", "-p", "natterjack-store", "--bench", "ratio"];
        return Ok(Outcome::of_step(run(&mut command(workspace, "cargo", &store))?));
    }
    let build = [
        "build",
        "--release",
        "-p",
        "natterjack-server",
        "-p",
        "natterjack-benches",
        "--bins",
    ];
    if !run(&mut command(workspace, "cargo", &build))? {
        return Ok(Outcome::of_step(false));
    }
    let folder = std::path::absolute(workspace.target().join("release"))?;
    let mut generator = command(workspace, folder.join("natterjack-benches"), &[]);
    generator
        .arg("--ours")
        .arg(folder.join("natterjack-server"))
        .args(&arguments.given)
        // Paths in the arguments are relative to the caller's directory.
        .current_dir(std::env::current_dir()?);
    Ok(Outcome::of_step(run(&mut generator)?))
}
