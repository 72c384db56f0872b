//! The baseline: the commit whose user docs must keep working, and whose clusters must upgrade one server at a time.
//!
//! Its files come from git's history, so nothing in the checkout can change what is promised.

mod examples;
pub(crate) mod manual;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

pub(crate) use self::examples::Examples;
use crate::child;
use crate::outcome::Outcome;
use crate::report::say;
use crate::workspace::Workspace;

const COMMIT: &str = "84b40c4453e2e8ca0320eecd75d14a67c9ebec89";
/// The commit as the docs name it.
const NAME: &str = COMMIT.split_at(8).0;

/// What `cargo xtask baseline` does.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Task {
    /// Compile and run the Rust examples of its docs with this checkout's libraries
    Examples,
    /// Run the shell examples of its manual with this checkout's programs
    Manual {
        /// Only pages whose path ends with one of these
        pages: Vec<String>,
    },
    /// Build its server unless that is cached, and print the path
    Server,
}

pub(crate) fn run(workspace: &Workspace, task: &Task) -> Result<Outcome> {
    match task {
        Task::Examples => {
            let examples = Examples::prepare(workspace)?;
            let mut total = examples.compile()?;
            total.add(&examples.run()?);
            Ok(total)
        }
        Task::Manual { pages } => manual::run(workspace, pages),
        Task::Server => {
            say(server(workspace)?.display());
            Ok(Outcome::default())
        }
    }
}

/// Unpacks the baseline's files into a temporary folder.
fn unpack(workspace: &Workspace) -> Result<TempDir> {
    let folder = TempDir::with_prefix("natterjack-baseline-")?;
    let archive = tempfile::NamedTempFile::new()?;
    let mut git = child::command(workspace, "git", &["archive", COMMIT, "--output"]);
    child::output(git.arg(archive.path())).with_context(|| {
        format!(
            "this check needs commit {NAME} in git's history; in a shallow clone, run `git fetch --unshallow`"
        )
    })?;
    child::output(
        Command::new("tar")
            .arg("-xf")
            .arg(archive.path())
            .current_dir(&folder),
    )?;
    Ok(folder)
}

/// Returns the baseline's server. The first call builds it, which takes minutes.
pub(crate) fn server(workspace: &Workspace) -> Result<PathBuf> {
    let cache = std::path::absolute(workspace.target())?
        .join("baseline")
        .join(NAME);
    let (program, build) = (cache.join("natterjack-server"), cache.join("build"));
    if program.is_file() {
        return Ok(program);
    }
    say(format_args!(
        "building the server of {NAME} into {}",
        cache.display()
    ));
    let source = unpack(workspace)?;
    use_dev_profile(workspace, &source.path().join("Cargo.toml"))?;
    // Without a repository, the build script takes the commit for the log from this file.
    let origin = source.path().join("crates/server/.cargo_vcs_info.json");
    std::fs::write(origin, format!("{{\"sha1\": \"{COMMIT}\"}}"))?;
    let arguments = [
        "build",
        "-q",
        "--locked",
        "-p",
        "natterjack-server",
        "--target-dir",
    ];
    let mut cargo = child::command(workspace, "cargo", &arguments);
    cargo
        .arg(&build)
        .env("CARGO_INCREMENTAL", "0")
        .current_dir(&source);
    ensure!(child::run(&mut cargo)?, "the server of {NAME} does not build");
    std::fs::rename(build.join("debug/natterjack-server"), &program)?;
    std::fs::remove_dir_all(build)?;
    Ok(program)
}

/// Gives `manifest` this checkout's dev profile, without optimising any of our own crates. The baseline's builds far slower.
fn use_dev_profile(workspace: &Workspace, manifest: &Path) -> Result<()> {
    let read = |path: &Path| anyhow::Ok(std::fs::read_to_string(path)?.parse::<toml::Table>()?);
    let ours = read(&workspace.root.join("Cargo.toml"))?;
    let dev = ours.get("profile").and_then(|profiles| profiles.get("dev"));
    let mut dev = dev.context("Cargo.toml has no dev profile")?.clone();
    if let Some(packages) = dev.get_mut("package").and_then(toml::Value::as_table_mut) {
        packages.retain(|name, _| !name.starts_with("natterjack-"));
    }
    let mut theirs = read(manifest)?;
    let profiles = toml::Table::from_iter([("dev".to_owned(), dev)]);
    theirs.insert("profile".to_owned(), profiles.into());
    Ok(std::fs::write(manifest, theirs.to_string())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkout_without_history_is_an_error() -> Result<()> {
        let folder = tempfile::tempdir()?;
        let root = folder.path().to_owned();
        let error = unpack(&Workspace { root }).unwrap_err().to_string();
        assert!(error.contains("needs commit 84b40c44"), "{error}");
        Ok(())
    }
}
