//! `cargo xtask cluster-test`: builds the server and the driver, then lets the driver try clusters of real servers.

use anyhow::Result;

use crate::cargo::{build, counted, server};
use crate::child::command;
use crate::clients::probes;
use crate::outcome::Outcome;
use crate::workspace::Workspace;

/// Arguments of the driver.
#[derive(Debug, Default, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Arguments {
    /// Options as the driver has them: `--help` lists them, `--list` the scenarios
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    given: Vec<String>,
}

/// Builds both programs and runs the scenarios.
pub(crate) fn test(workspace: &Workspace, arguments: &Arguments) -> Result<Outcome> {
    let server = server(workspace)?;
    build(workspace, "cluster-test")?;
    let driver = std::path::absolute(workspace.server().with_file_name("cluster-test"))?;
    let mut driver = command(workspace, driver, &[]);
    driver
        .args(&arguments.given)
        .env("NATTERJACK_SERVER", std::path::absolute(server)?)
        // Paths mean what they mean where this was called.
        .current_dir(std::env::current_dir()?);
    let needs_all = |word: &String| word.contains("pauses-") || word == "all" || word == "--scenario=all";
    probes::prepare(workspace, &mut driver, arguments.given.iter().any(needs_all))?;
    counted(&mut driver)
}
