//! `cargo xtask cross --run`: links the programs for aarch64 and for musl, and runs the README's first message and the store's
//! tests there.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::cargo;
use crate::child::{self, command};
use crate::dist::FirstMessage;
use crate::outcome::Outcome;
use crate::report::say;
use crate::workspace::Workspace;

/// The Debian packages with the compilers and the emulator.
const PACKAGES: &str = "gcc-aarch64-linux-gnu libc6-dev-arm64-cross musl-tools qemu-user";

/// A system whose programs an x86-64 Linux can run.
struct System {
    target: &'static str,
    compiler: &'static str,
    /// The emulator's command, for another processor. It needs that processor's linker too.
    emulator: Option<&'static str>,
}

const SYSTEMS: [System; 2] = [
    System {
        target: "x86_64-unknown-linux-musl",
        compiler: "musl-gcc",
        emulator: None,
    },
    System {
        target: "aarch64-unknown-linux-gnu",
        compiler: "aarch64-linux-gnu-gcc",
        emulator: Some("qemu-aarch64 -L /usr/aarch64-linux-gnu"),
    },
];

pub(crate) fn run(workspace: &Workspace) -> Result<Outcome> {
    let mut outcome = Outcome::default();
    for system in &SYSTEMS {
        system.require_tools(workspace)?;
        system.first_message(workspace)?;
        let mut tests = system.cargo(workspace, "test");
        tests.args([
            "-p",
            "natterjack-store",
            "--lib",
            "--test=store",
            "--no-fail-fast",
        ]);
        outcome.add(&cargo::counted(&mut tests)?);
    }
    say(format_args!(
        "{} passed, {} failed",
        outcome.passed, outcome.failed
    ));
    Ok(outcome)
}

impl System {
    fn require_tools(&self, workspace: &Workspace) -> Result<()> {
        let emulator = self.emulator.and_then(|line| line.split(' ').next());
        for tool in emulator.into_iter().chain([self.compiler]) {
            let version = Command::new(tool).arg("--version").output();
            version.with_context(|| format!("{tool} is missing; on Debian, install {PACKAGES}"))?;
        }
        let target = self.target;
        ensure!(
            super::install(workspace, target)?,
            "`rustup target add {target}` failed"
        );
        Ok(())
    }

    fn cargo(&self, workspace: &Workspace, task: &str) -> Command {
        let mut cargo = command(
            workspace,
            "cargo",
            &[task, "--quiet", "--locked", "--target", self.target],
        );
        let name = self.target.replace('-', "_");
        cargo
            .env("CARGO_TARGET_DIR", workspace.target().join("cross"))
            .env("CARGO_INCREMENTAL", "0")
            .env(format!("CC_{name}"), self.compiler);
        if let Some(emulator) = self.emulator {
            let prefix = format!("CARGO_TARGET_{}", name.to_uppercase());
            cargo.env(format!("{prefix}_LINKER"), self.compiler);
            cargo.env(format!("{prefix}_RUNNER"), emulator);
        }
        cargo
    }

    fn first_message(&self, workspace: &Workspace) -> Result<()> {
        let mut build = self.cargo(workspace, "build");
        build.args(["-p", "natterjack-server", "-p", "natterjack-cli"]);
        // One message needs no optimisation.
        build.env("CARGO_PROFILE_DEV_OPT_LEVEL", "0");
        ensure!(
            child::run(&mut build)?,
            "the programs do not build for {}",
            self.target
        );
        let folder = workspace.target().join("cross").join(self.target).join("debug");
        let (built, scripts) = (std::path::absolute(folder)?, tempfile::tempdir()?);
        for name in ["natterjack-server", "natterjack"] {
            self.write_script(&built.join(name), &scripts.path().join(name))?;
        }
        FirstMessage::read(workspace)?.run(self.target, scripts.path())
    }

    /// Writes a `script` that runs `program`, also with an empty environment.
    fn write_script(&self, program: &Path, script: &Path) -> Result<()> {
        let quoted = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
        let (path, program) = (
            quoted(&std::env::var("PATH")?),
            quoted(&program.to_string_lossy()),
        );
        let emulator = self.emulator.unwrap_or_default();
        std::fs::write(
            script,
            format!("#!/bin/sh\nPATH={path}\nexec {emulator} {program} \"$@\"\n"),
        )?;
        Ok(std::fs::set_permissions(
            script,
            std::fs::Permissions::from_mode(0o755),
        )?)
    }
}
