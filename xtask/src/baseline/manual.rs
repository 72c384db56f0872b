//! Runs the shell examples of the baseline's manual with this checkout's programs. The runner is the baseline's too.

use anyhow::Result;

use super::unpack;
use crate::outcome::Outcome;
use crate::workspace::Workspace;
use crate::{cargo, child, clients, venv};

const RUNNER: &str = "tests/clients/python/test_manual.py";

/// Runs the pages whose paths end with one of `wanted`, or all.
pub(crate) fn run(workspace: &Workspace, wanted: &[String]) -> Result<Outcome> {
    let source = unpack(workspace)?;
    let (environment, nats_server) = match (venv::ensure(workspace)?, venv::nats_server(workspace)?) {
        (Ok(environment), Ok(nats_server)) => (environment, nats_server),
        (Err(why), _) | (_, Err(why)) => return Ok(Outcome::skipped(why)),
    };
    let server = std::path::absolute(cargo::server(workspace)?)?;
    cargo::build(workspace, "natterjack")?;
    let mut runner = child::command(workspace, environment.join("bin/python"), &[]);
    runner.arg(source.path().join(RUNNER));
    // Without names, the runner would also check the baseline's links and itself.
    if wanted.is_empty() {
        runner.arg(".md");
    }
    runner
        .args(wanted)
        .env("NATTERJACK_SERVER", server)
        .env("NATS_PEER", nats_server);
    clients::counted(&mut runner)
}
