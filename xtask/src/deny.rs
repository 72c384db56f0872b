//! Checks dependencies against `deny.toml`. Advisories are not checked, since that needs a remote database.

use anyhow::Result;

use crate::outcome::Outcome;
use crate::workspace::Workspace;
use crate::{cargo, child};

const VERSION: &str = "0.20.2";

pub(crate) fn run(workspace: &Workspace) -> Result<Outcome> {
    let program = cargo::tool(workspace, "cargo-deny", VERSION)?;
    let arguments = ["check", "bans", "licenses", "sources"];
    let success = child::run(&mut child::command(workspace, program, &arguments))?;
    Ok(Outcome::of_step(success))
}
