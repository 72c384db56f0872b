//! Prepares the pause probes, and passes their command lines to the driver of the cluster test.

use std::process::Command;

use anyhow::Result;

use super::folder;
use super::languages::{PROBE, build_go, install_node};
use crate::report::say;
use crate::venv;
use crate::workspace::Workspace;

/// Prepares the Go probe, and with `all` those in Python and JavaScript too. A missing runtime is reported.
pub(crate) fn prepare(workspace: &Workspace, driver: &mut Command, all: bool) -> Result<()> {
    let go = build_go(workspace, &format!("./{PROBE}"), PROBE)?;
    let mut probes = vec![("GO", go.map(|program| program.display().to_string()))];
    if all {
        let script = folder(workspace, "python").join(format!("{PROBE}.py"));
        let python = venv::ensure(workspace)?;
        probes.push((
            "PYTHON",
            python.map(|venv| format!("{}/bin/python\n{}", venv.display(), script.display())),
        ));
        let node = install_node(workspace, "node")?;
        probes.push((
            "NODE",
            node.map(|folder| format!("node\n{}/{PROBE}.mjs", folder.display())),
        ));
    }
    for (language, line) in probes {
        match line {
            Ok(line) => {
                driver.env(format!("NATTERJACK_PROBE_{language}"), line);
            }
            Err(why) => say(format_args!("a pause probe is left out: {why}")),
        }
    }
    Ok(())
}
