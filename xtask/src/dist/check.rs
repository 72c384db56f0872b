//! Tries what users install: runs the README's first message with each package, outside the checkout.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use natterjack_launcher::Launcher;

use super::PACKAGES;
use crate::child::{command, output, run};
use crate::report::say;
use crate::workspace::Workspace;

/// Unpacks the `archives` in `folder` and tries each, and a copy of the container's files.
pub(super) fn packages(workspace: &Workspace, folder: &Path, archives: &[String]) -> Result<()> {
    let message = FirstMessage::read(workspace)?;
    for name in archives {
        let (archive, place) = (folder.join(name), tempfile::tempdir()?);
        let programs = if name.ends_with(".deb") {
            output(Command::new("dpkg-deb").arg("-x").arg(archive).arg(place.path()))?;
            place.path().join("usr/bin")
        } else {
            let mut tar = Command::new("tar");
            output(
                tar.args(["--strip-components=1", "-xf"])
                    .arg(archive)
                    .current_dir(&place),
            )?;
            place.path().to_owned()
        };
        message.run(name, &programs)?;
        let version = output(Command::new(programs.join("nats-server")).arg("-v"))?;
        ensure!(
            version.starts_with("nats-server: v"),
            "{name}: `nats-server -v` printed {version}"
        );
    }
    let place = tempfile::tempdir()?;
    super::copy_all(&folder.join("container"), place.path())?;
    message.run("container", place.path())
}

/// Installs the last commit of the checkout as `install.md` does from any git URL, and tries the programs.
pub(super) fn install_from_git(workspace: &Workspace) -> Result<()> {
    let place = tempfile::tempdir()?;
    let commit = output(&mut command(workspace, "git", &["rev-parse", "HEAD"]))?;
    let url = format!("file://{}", workspace.root.display());
    let arguments = ["install", "--locked", "--git", &url, "--rev", commit.trim()];
    let mut install = command(workspace, "cargo", &arguments);
    install.args(PACKAGES).arg("--root").arg(place.path());
    install
        .arg("--target-dir")
        .arg(std::path::absolute(workspace.target())?.join("install"));
    ensure!(run(install.current_dir(&place))?, "cargo install --git failed");
    FirstMessage::read(workspace)?.run("cargo install --git", &place.path().join("bin"))
}

/// The commands with which the README stores a message and reads it back.
pub(crate) struct FirstMessage {
    commands: Vec<String>,
    /// The body of the message.
    text: String,
}

impl FirstMessage {
    pub(crate) fn read(workspace: &Workspace) -> Result<Self> {
        let readme = std::fs::read_to_string(workspace.root.join("README.md"))?;
        Self::parse(&readme).context("README.md has no block with `$ natterjack pub … 'text'`")
    }

    /// Takes the `natterjack` commands of the first block that publishes.
    fn parse(readme: &str) -> Option<Self> {
        let mut blocks = readme.split("```").skip(1).step_by(2);
        let block = blocks.find(|block| block.contains("$ natterjack pub"))?;
        let lines = block.lines().filter_map(|line| line.strip_prefix("$ "));
        let commands: Vec<String> = lines
            .filter(|line| line.starts_with("natterjack "))
            .map(str::to_owned)
            .collect();
        let publish = commands.iter().find(|line| line.starts_with("natterjack pub"))?;
        let text = publish.rsplit('\'').nth(1)?.to_owned();
        Some(Self { commands, text })
    }

    /// Runs the commands in an empty folder, with only the folder `programs` on the path.
    pub(crate) fn run(&self, package: &str, programs: &Path) -> Result<()> {
        let mut launcher = Launcher::new(programs.join("natterjack-server"));
        launcher.runs_in_dir = true;
        let server = launcher.start().context(package.to_owned())?;
        let home = tempfile::tempdir()?;
        let mut is_read_back = false;
        for line in &self.commands {
            let mut shell = Command::new("/bin/sh");
            shell
                .args(["-c", line])
                .current_dir(&home)
                .stdin(Stdio::null())
                .env_clear();
            shell
                .env("PATH", programs)
                .env("HOME", home.path())
                .env("NATS_URL", server.url());
            let printed = output(&mut shell).context(package.to_owned())?;
            is_read_back |= !line.contains(&self.text) && printed.contains(&self.text);
        }
        ensure!(is_read_back, "{package}: no command printed {:?}", self.text);
        say(format_args!("{package}: the first message arrives"));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Compression, pack};
    use super::*;

    /// `dist --check` with the programs of the tests instead of a release build.
    #[test]
    #[cfg(target_os = "linux")]
    fn packages_run_the_first_message() -> Result<()> {
        let workspace = Workspace::find()?;
        let tool = natterjack_launcher::own_program("natterjack-cli", "natterjack")?;
        let folder = tempfile::tempdir()?;
        let programs = [natterjack_launcher::server_program()?, tool];
        let made = pack(&workspace, folder.path(), programs, Compression::Off)?;
        packages(&workspace, folder.path(), &made)
    }
}
