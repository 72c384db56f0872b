//! `cargo xtask cross`: type-checks the server, the CLI and the libraries for systems that the tests do not run on.
//!
//! Nothing is linked, so the C libraries are not built: their build scripts, which would need a cross compiler, are
//! replaced with the settings that their Rust code needs.

pub(crate) mod linked;

use std::path::Path;
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result};
use serde_json::Value;

use crate::child::{command, fetch, output};
use crate::outcome::Outcome;
use crate::report::say;
use crate::workspace::Workspace;

/// Covers macOS.
pub(crate) const MACOS: &str = "aarch64-apple-darwin";
/// Covers Linux on ARM, and musl.
pub(crate) const MUSL: &str = "aarch64-unknown-linux-musl";
/// Every library is a dependency of one of these.
const PACKAGES: [&str; 4] = ["-p", "natterjack-server", "-p", "natterjack-cli"];
/// Packages whose build scripts are replaced, with the `cfg`s that those would set.
const C_LIBRARIES: [(&str, &[&str]); 3] = [
    ("aws-lc-sys", &["universal", "aws_lc_has_native_private_seed"]),
    ("aws-lc-rs", &[]),
    ("libmimalloc-sys", &[]),
];

/// Checks `targets`; warnings are errors. Builds in a folder of its own, so it can run beside other cargo commands.
pub(crate) fn run(workspace: &Workspace, targets: &[&str]) -> Result<Outcome> {
    for target in targets {
        if !install(workspace, target)? {
            let why = format!("no standard library for {target}, and `rustup target add` failed");
            // Reported, but no failure even in CI: not every mirror has these targets.
            return Ok(Outcome {
                skipped: Some(why),
                ..Outcome::default()
            });
        }
    }
    let arguments = [
        "check",
        "--quiet",
        "--locked",
        "--keep-going",
        "--message-format=short",
    ];
    let mut check = command(workspace, "cargo", &arguments);
    // One invocation builds the procedural macros and build scripts once for all targets.
    check
        .args(PACKAGES)
        .args(target_arguments(workspace, targets)?)
        .env("CARGO_TARGET_DIR", workspace.target().join("cross"))
        .env("CARGO_INCREMENTAL", "0");
    let done = check.output().context("cannot run cargo")?;
    let messages = String::from_utf8_lossy(&done.stderr);
    let has_warnings = messages.lines().any(|line| line.contains(": warning"));
    let mut outcome = Outcome::of_step(done.status.success() && !has_warnings);
    for line in messages.lines() {
        say(line);
        if !outcome.is_success() {
            outcome.note(line);
        }
    }
    Ok(outcome)
}

/// Installs the standard library of `target` unless it is there. Returns whether it is now.
fn install(workspace: &Workspace, target: &str) -> Result<bool> {
    // rustup has no lock of its own.
    static RUSTUP: Mutex<()> = Mutex::new(());
    let _alone = RUSTUP.lock().unwrap_or_else(PoisonError::into_inner);
    let arguments = ["--print", "target-libdir", "--target", target];
    let folder = output(&mut command(workspace, "rustc", &arguments))?;
    let mut rustup = command(workspace, "rustup", &["target", "add", target]);
    Ok(Path::new(folder.trim()).is_dir() || fetch(&mut rustup).unwrap_or(false))
}

/// Cargo's arguments that select `targets` and replace the build scripts of [`C_LIBRARIES`]. Cargo finds those by their
/// `links` names, which change with their versions.
fn target_arguments(workspace: &Workspace, targets: &[&str]) -> Result<Vec<String>> {
    let mut metadata = command(
        workspace,
        "cargo",
        &["metadata", "--format-version=1", "--locked"],
    );
    metadata.args(targets.iter().map(|target| format!("--filter-platform={target}")));
    let metadata: Value = serde_json::from_str(&output(&mut metadata)?)?;
    let mut arguments: Vec<_> = targets
        .iter()
        .map(|target| format!("--target={target}"))
        .collect();
    for package in metadata["packages"]
        .as_array()
        .context("cargo lists no packages")?
    {
        let library = C_LIBRARIES.iter().find(|(name, _)| package["name"] == *name);
        if let Some(((_, cfgs), links)) = library.zip(package["links"].as_str()) {
            let replace = |target| format!("--config=target.{target}.{links}.rustc-cfg={cfgs:?}");
            arguments.extend(targets.iter().map(replace));
        }
    }
    Ok(arguments)
}
