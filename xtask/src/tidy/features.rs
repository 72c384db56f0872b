//! Checks that the two programs and the tests build their common dependencies with the same features, and so only once.

use std::collections::BTreeSet;

use anyhow::Result;

use super::Finding;
use crate::cargo::WORKSPACE;
use crate::child;
use crate::workspace::Workspace;

pub(super) fn check(workspace: &Workspace) -> Result<Vec<Finding>> {
    let all = builds(workspace, &WORKSPACE, "normal,build,dev")?;
    let mut findings = Vec::new();
    for program in ["natterjack-server", "natterjack-cli"] {
        for build in builds(workspace, &["-p", program], "normal,build")?.difference(&all) {
            let text = format!("the tests need other features than {program}, which builds {build}");
            findings.push(Finding::new("features", "crates/features/Cargo.toml", 1, text));
        }
    }
    Ok(findings)
}

/// Each package that `packages` need, with its features.
fn builds(workspace: &Workspace, packages: &[&str], edges: &str) -> Result<BTreeSet<String>> {
    let arguments = ["tree", "--prefix=none", "--format={p} [{f}]", "--edges", edges];
    let tree = child::output(child::command(workspace, "cargo", &arguments).args(packages))?;
    Ok(tree
        .lines()
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect())
}
