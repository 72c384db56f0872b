//! Builds the test programs and lists their tests.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::Selection;
use super::targets::{self, Target};
use crate::cargo::WORKSPACE;
use crate::child;
use crate::workspace::Workspace;

/// Packages whose integration tests start servers.
const START_SERVERS: &[&str] = &["tests", "crates/cli", "crates/client"];

/// Packages whose tests all count as slow, so that `test` need not build them: the simulation, the load generator, and the two
/// layers whose unit tests compile and run raft groups of their own.
const SLOW_PACKAGES: [(&str, &str); 4] = [
    ("natterjack-sim", "crates/sim"),
    ("natterjack-benches", "benches"),
    ("natterjack-jetstream-server", "crates/jetstream-server"),
    ("natterjack-peers", "crates/peers"),
];
/// The same for single programs: clusters under faults, crashes at every write, and the searches with real servers.
const SLOW_PROGRAMS: [&str; 5] = ["api-search", "carry", "cluster", "crash", "search"];

/// A test executable.
#[derive(Debug, Clone)]
pub(super) struct Program {
    path: PathBuf,
    /// The directory of its package.
    package: PathBuf,
}

impl Program {
    /// A command with the working directory and variables that `cargo test` would set.
    pub(super) fn command(&self) -> Command {
        let mut command = Command::new(&self.path);
        command.current_dir(&self.package);
        command
            .env("CARGO_MANIFEST_DIR", &self.package)
            .env("RUST_BACKTRACE", "0")
            // The programs are built already.
            .env_remove("CARGO");
        command
    }

    fn list(&self, options: &[&str]) -> Result<Vec<String>> {
        let output = child::output(self.command().arg("--list").args(options))?;
        let names = output.lines().filter_map(|line| line.strip_suffix(": test"));
        Ok(names.map(str::to_owned).collect())
    }

    /// The harness prints the reason for an `#[ignore]` only when it is asked to run the test.
    fn ignore_reason(&self, name: &str) -> Result<String> {
        let output = child::output(self.command().args(["--exact", name]))?;
        let reason = output.lines().find_map(|line| line.split_once(" ... ignored"));
        let (_, reason) = reason.with_context(|| format!("{name} was not ignored:\n{output}"))?;
        Ok(reason.trim_start_matches(", ").to_owned())
    }
}

/// One `#[test]` function.
#[derive(Debug, Clone)]
pub(super) struct Test {
    pub(super) program: Program,
    /// Its path within the program.
    pub(super) name: String,
    /// The program's target name and `name`, separated by a space.
    pub(super) label: String,
    /// The reason in its `#[ignore]`.
    pub(super) ignored: Option<String>,
    pub(super) starts_servers: bool,
}

/// Cargo's arguments for all test programs that `selection` needs.
pub(super) fn all_programs(workspace: &Workspace, selection: Selection) -> Result<Vec<String>> {
    let mut arguments: Vec<String> = WORKSPACE.map(String::from).into();
    if selection != Selection::Default {
        arguments.push("--tests".into());
        return Ok(arguments);
    }
    arguments.extend(SLOW_PACKAGES.map(|(name, _)| format!("--exclude={name}")));
    let is_quick = |target: &Target| {
        SLOW_PACKAGES.iter().all(|(name, _)| *name != target.package)
            && !SLOW_PROGRAMS.contains(&&*target.name)
    };
    let quick = targets::all(workspace)?.into_iter().filter(is_quick);
    arguments.extend(quick.map(|target| target.option()).collect::<BTreeSet<_>>());
    Ok(arguments)
}

/// Builds the test programs that cargo's `arguments` select, and returns their tests, sorted by label.
pub(super) fn tests(workspace: &Workspace, arguments: &[impl AsRef<OsStr>]) -> Result<Vec<Test>> {
    let format = "--message-format=json-render-diagnostics";
    let mut build = child::command(workspace, "cargo", &["test", "--no-run", format]);
    build.args(arguments);
    let output = build
        .stderr(Stdio::inherit())
        .output()
        .context("cannot run cargo")?;
    ensure!(output.status.success(), "the tests do not build");
    let mut tests = Vec::new();
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        let artifact: Value = serde_json::from_str(line).unwrap_or_default();
        if artifact["profile"]["test"] == true {
            tests.extend(tests_of(workspace, &artifact)?);
        }
    }
    ensure!(!tests.is_empty(), "cargo reported no test programs");
    tests.sort_by(|a, b| a.label.cmp(&b.label));
    Ok(tests)
}

/// Lists the tests of the program in one of cargo's `compiler-artifact` messages.
fn tests_of(workspace: &Workspace, artifact: &Value) -> Result<Vec<Test>> {
    let text = |pointer: &str| {
        let text = artifact.pointer(pointer).and_then(Value::as_str);
        text.with_context(|| format!("no {pointer} in {artifact}"))
    };
    let package = Path::new(text("/manifest_path")?).with_file_name("");
    let starts_servers = text("/target/kind/0")? == "test"
        && START_SERVERS
            .iter()
            .any(|path| workspace.root.join(path) == package);
    let is_slow = SLOW_PROGRAMS.contains(&text("/target/name")?)
        || SLOW_PACKAGES
            .iter()
            .any(|(_, path)| workspace.root.join(path) == package);
    let slow = is_slow.then(|| "slow".to_owned());
    let program = Program {
        path: text("/executable")?.into(),
        package,
    };
    let ignored = program.list(&["--ignored"])?;
    let describe = |name: String| {
        Ok(Test {
            program: program.clone(),
            label: format!("{} {name}", text("/target/name")?),
            ignored: ignored
                .contains(&name)
                .then(|| program.ignore_reason(&name))
                .transpose()?
                .or_else(|| slow.clone()),
            starts_servers,
            name,
        })
    };
    program.list(&[])?.into_iter().map(describe).collect()
}
