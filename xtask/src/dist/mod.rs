//! `cargo xtask dist`: builds a tarball, a Debian package and a container build context below `target/dist`. All contain the
//! same statically linked programs.

mod check;
mod debian;
mod licences;
mod manual;
mod pgo;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use rustix::fs::Mode;

pub(crate) use self::check::FirstMessage;
use crate::child::{command, output, run};
use crate::outcome::Outcome;
use crate::report::say;
use crate::workspace::Workspace;

/// Templates, below the root.
const TEMPLATES: &str = "xtask/dist";
/// Text of the Apache licence, which is the project's own, below the root.
const LICENCE: &str = "crates/server/LICENSE";
/// Shells with completions, and the names under which they look for them.
const SHELLS: [(&str, &str); 3] = [
    ("bash", "natterjack"),
    ("zsh", "_natterjack"),
    ("fish", "natterjack.fish"),
];

/// The packages that cargo builds the programs from.
pub(crate) const PACKAGES: [&str; 2] = ["natterjack-server", "natterjack-cli"];

/// Whether packages are compressed. Tests save the time.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Compression {
    On,
    #[cfg(test)]
    Off,
}

/// Programs and pages to be packed.
struct Parts {
    version: String,
    /// Such as `x86_64`.
    machine: String,
    server: PathBuf,
    tool: PathBuf,
    /// Completions, in a folder for each shell.
    completions: PathBuf,
    /// Manual pages, in a folder for each section.
    manual: PathBuf,
    licences: PathBuf,
    compression: Compression,
}

/// Options of `cargo xtask dist`.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// Also run the README's first message with each package, and with `cargo install --git`
    #[arg(long)]
    check: bool,
    /// Skip profile-guided optimisation: a quicker build of a slower server
    #[arg(long)]
    no_pgo: bool,
}

/// Builds and packs everything.
pub(crate) fn run_all(workspace: &Workspace, arguments: &Arguments) -> Result<Outcome> {
    ensure!(
        cfg!(target_os = "linux"),
        "packages are built on Linux only: use `cargo install` here"
    );
    let folder = std::path::absolute(workspace.target().join("dist"))?;
    if folder.exists() {
        std::fs::remove_dir_all(&folder)?;
    }
    let built = build(workspace, !arguments.no_pgo)?;
    let programs = ["natterjack-server", "natterjack"].map(|name| built.join(name));
    let made = pack(workspace, &folder, programs, Compression::On)?;
    for name in &made {
        say(format_args!("target/dist/{name}"));
    }
    say("target/dist/container: docker build -t natterjack target/dist/container");
    if arguments.check {
        check::packages(workspace, &folder, &made)?;
        check::install_from_git(workspace)?;
    }
    Ok(Outcome::of_step(true))
}

/// Builds the programs, and returns their folder.
fn build(workspace: &Workspace, with_pgo: bool) -> Result<PathBuf> {
    let profile = with_pgo.then(|| pgo::profile(workspace)).transpose()?;
    let option = profile.map(|profile| format!("profile-use={}", profile.display()));
    let mut build = static_build(workspace, option.as_deref())?;
    ensure!(run(build.arg("--bins"))?, "the programs cannot be built");
    Ok(build_folder(workspace)?.join(host()?).join("dist"))
}

/// Cargo's target directory. In the usual one it would build its scripts in `target/dist`, among the packages.
fn build_folder(workspace: &Workspace) -> Result<PathBuf> {
    Ok(std::path::absolute(workspace.target().join("dist-build"))?)
}

/// The command for a build in the profile `dist` with one more codegen `option`. Statically linked programs run in an empty container and
/// on any distribution.
fn static_build(workspace: &Workspace, option: Option<&str>) -> Result<Command> {
    let options = std::iter::once("target-feature=+crt-static").chain(option);
    let flags: Vec<&str> = options.flat_map(|option| ["-C", option]).collect();
    let build = ["build", "--profile=dist", "--locked", "--target", &host()?];
    let mut build = command(workspace, "cargo", &build);
    // The packages decide the features, and so the symbol names: a profile only matches a build of the same packages.
    build
        .args(PACKAGES.iter().flat_map(|package| ["-p", package]))
        .env("CARGO_TARGET_DIR", build_folder(workspace)?)
        .env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));
    Ok(build)
}

/// The target of this machine, such as `x86_64-unknown-linux-gnu`.
fn host() -> Result<String> {
    let host = output(Command::new("rustc").args(["--print", "host-tuple"]))?;
    Ok(host.trim().to_owned())
}

/// Packs the server and the CLI into `folder`. Returns the names of the archives.
fn pack(
    workspace: &Workspace,
    folder: &Path,
    programs: [PathBuf; 2],
    compression: Compression,
) -> Result<Vec<String>> {
    // Packaged files must be world-readable, whatever the umask.
    rustix::process::umask(Mode::WGRP | Mode::WOTH);
    std::fs::create_dir_all(folder)?;
    let parts = parts(workspace, folder, programs, compression)?;
    let mut made = vec![tarball(workspace, folder, &parts)?];
    made.extend(debian::package(workspace, folder, &parts)?);
    checksums(folder, &made)?;
    container(workspace, folder, &parts)?;
    for name in ["parts", "tree"] {
        std::fs::remove_dir_all(folder.join(name)).with_context(|| name.to_owned())?;
    }
    Ok(made)
}

/// Generates the completions, manual pages and licence list that go with `programs`.
fn parts(
    workspace: &Workspace,
    folder: &Path,
    programs: [PathBuf; 2],
    compression: Compression,
) -> Result<Parts> {
    let [server, tool] = programs;
    let own = folder.join("parts");
    let (completions, manual) = (own.join("completions"), own.join("man"));
    for (shell, name) in SHELLS {
        let script = output(Command::new(&tool).args(["completion", shell]))?;
        write(&completions.join(shell).join(name), script.as_bytes())?;
    }
    write_manual(&manual, &tool, &server)?;
    let licences = own.join("LICENCES.txt");
    write(&licences, licences::list(workspace)?.as_bytes())?;
    let manifest = std::fs::read_to_string(workspace.root.join("Cargo.toml"))?;
    let manifest: toml::Table = manifest.parse()?;
    let version = manifest["workspace"]["package"]["version"].as_str();
    Ok(Parts {
        version: version.context("the workspace has no version")?.to_owned(),
        machine: std::env::consts::ARCH.to_owned(),
        server,
        tool,
        completions,
        manual,
        licences,
        compression,
    })
}

/// Writes the manual pages of both programs into `folder`.
fn write_manual(folder: &Path, tool: &Path, server: &Path) -> Result<()> {
    let commands = folder.join("man1");
    std::fs::create_dir_all(&commands)?;
    output(Command::new(tool).arg("man").arg(&commands))?;
    let page = manual::page(&output(Command::new(server).arg("--help"))?);
    for name in ["natterjack-server.8", "nats-server.8"] {
        write(&folder.join("man8").join(name), page.as_bytes())?;
    }
    Ok(())
}

/// Writes a file, and the folders above it.
fn write(path: &Path, bytes: &[u8]) -> Result<()> {
    std::fs::create_dir_all(path.parent().context("no folder")?)?;
    std::fs::write(path, bytes).with_context(|| path.display().to_string())
}

/// Copies a file, and makes the folders above it. All may read the copy, and run it if it is a program.
fn copy(from: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir_all(to.parent().context("no folder")?)?;
    std::fs::copy(from, to).with_context(|| from.display().to_string())?;
    let is_program = std::fs::metadata(from)?.permissions().mode() & 0o100 != 0;
    let mode = if is_program { 0o755 } else { 0o644 };
    Ok(std::fs::set_permissions(
        to,
        std::fs::Permissions::from_mode(mode),
    )?)
}

/// Copies a folder recursively.
fn copy_all(from: &Path, to: &Path) -> Result<()> {
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_all(&entry.path(), &target)?;
        } else {
            copy(&entry.path(), &target)?;
        }
    }
    Ok(())
}

fn tarball(workspace: &Workspace, folder: &Path, parts: &Parts) -> Result<String> {
    let name = format!("natterjack-{}-{}-linux", parts.version, parts.machine);
    let tree = folder.join("tree").join(&name);
    copy(&parts.server, &tree.join("natterjack-server"))?;
    copy(&parts.tool, &tree.join("natterjack"))?;
    // Existing scripts and charts call it by this name.
    std::os::unix::fs::symlink("natterjack-server", tree.join("nats-server"))?;
    copy_all(&parts.completions, &tree.join("completions"))?;
    copy_all(&parts.manual, &tree.join("man"))?;
    copy(&parts.licences, &tree.join("LICENCES.txt"))?;
    copy(&workspace.root.join(LICENCE), &tree.join("LICENSE"))?;
    copy(&workspace.root.join("README.md"), &tree.join("README.md"))?;
    for file in ["natterjack.service", "nats.conf"] {
        copy(&workspace.root.join(TEMPLATES).join(file), &tree.join(file))?;
    }
    let suffix = if parts.compression == Compression::On {
        ".gz"
    } else {
        ""
    };
    let file = format!("{name}.tar{suffix}");
    let mut tar = command(
        workspace,
        "tar",
        &["--owner=0", "--group=0", "--sort=name", "--auto-compress", "-cf"],
    );
    tar.arg(folder.join(&file))
        .arg("-C")
        .arg(folder.join("tree"))
        .arg(&name);
    ensure!(run(&mut tar)?, "tar failed");
    Ok(file)
}

/// The folder that `docker build` is given.
fn container(workspace: &Workspace, folder: &Path, parts: &Parts) -> Result<()> {
    let context = folder.join("container");
    let template = |name: &str| workspace.root.join(TEMPLATES).join(name);
    copy(&parts.server, &context.join("natterjack-server"))?;
    copy(&parts.tool, &context.join("natterjack"))?;
    copy(&workspace.root.join(LICENCE), &context.join("LICENSE"))?;
    copy(&parts.licences, &context.join("LICENCES.txt"))?;
    copy(&template("container.conf"), &context.join("nats-server.conf"))?;
    copy(&template("Containerfile"), &context.join("Dockerfile"))
}

fn checksums(folder: &Path, files: &[String]) -> Result<()> {
    let sums = output(Command::new("sha256sum").args(files).current_dir(folder))?;
    write(&folder.join("SHA256SUMS"), sums.as_bytes())
}
