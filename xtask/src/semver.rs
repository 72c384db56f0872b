//! `cargo xtask semver`: checks that the library crates still offer what each release did.

use anyhow::Result;

use crate::outcome::Outcome;
use crate::workspace::Workspace;
use crate::{cargo, child};

/// Each release, with the stable crates that it added.
const RELEASES: [(&str, &str); 3] = [
    (
        "176696d",
        "proto subject conf jsapi auth store jetstream config raft client server",
    ),
    ("6d73180", "mqtt"),
    ("57f54724", "tls"),
];

pub(crate) fn run(workspace: &Workspace) -> Result<Outcome> {
    // Not pinned: it must know the format of the current rustdoc.
    let program = cargo::tool(workspace, "cargo-semver-checks", "*")?;
    let (mut total, mut packages) = (Outcome::default(), Vec::new());
    for (commit, added) in RELEASES {
        packages.extend(
            added
                .split(' ')
                .map(|name| format!("--package=natterjack-{name}")),
        );
        let arguments = ["semver-checks", "--release-type=minor", "--baseline-rev", commit];
        let is_kept = child::run(child::command(workspace, &program, &arguments).args(&packages))?;
        total.add(&Outcome::of_step(is_kept));
    }
    Ok(total)
}
