//! `cargo xtask package`: packs the published crates, and tries their archives outside the checkout.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use crate::cargo::{self, Artifact};
use crate::child;
use crate::dist::{FirstMessage, PACKAGES};
use crate::outcome::Outcome;
use crate::report::say;
use crate::workspace::{Package, Workspace};

/// Checks that the archives resolve and are complete, which compiles nothing beyond the tests' build. With `installs`, also
/// installs the programs from them, which compiles all dependencies again.
pub(crate) fn run(workspace: &Workspace, installs: bool) -> Result<Outcome> {
    let mut packages = workspace.packages()?;
    packages.retain(Package::is_published);
    let folder = unpack(workspace, &packages)?;
    resolve(workspace, &packages, folder.path())?;
    let artifacts = cargo::artifacts(workspace, &["--bin=natterjack-server", "--bin=natterjack"])?;
    let mut total = Outcome::default();
    for package in &packages {
        let root = workspace.root.join(&package.path).canonicalize()?;
        let inputs = inputs(workspace, &root, &artifacts).context(package.name.clone())?;
        let missing = missing(&inputs, &root, &folder.path().join(&package.name));
        for file in &missing {
            let line = format!("FAILED {}: its archive lacks {}", package.name, file.display());
            say(&line);
            total.note(&line);
        }
        total.passed += u64::from(missing.is_empty());
        total.failed += u64::from(!missing.is_empty());
    }
    say(format_args!(
        "{} of {} archives are complete",
        total.passed,
        packages.len()
    ));
    if installs {
        install(workspace, folder.path())?;
        total.passed += 1;
    }
    Ok(total)
}

/// Packs `packages`, and unpacks each into a folder of its name below a temporary one.
fn unpack(workspace: &Workspace, packages: &[Package]) -> Result<TempDir> {
    let target = tempfile::tempdir()?;
    let arguments = ["package", "-q", "--no-verify", "--allow-dirty", "--target-dir"];
    let mut pack = child::command(workspace, "cargo", &arguments);
    pack.arg(target.path());
    pack.args(
        packages
            .iter()
            .map(|package| format!("--package={}", package.name)),
    );
    ensure!(child::fetch(&mut pack)?, "the published crates do not pack");
    let folder = TempDir::with_prefix("natterjack-archives-")?;
    for Package { name, .. } in packages {
        // All crates have the workspace's version.
        let archive = format!("package/{name}-{}.crate", env!("CARGO_PKG_VERSION"));
        let place = folder.path().join(name);
        std::fs::create_dir(&place)?;
        let mut tar = Command::new("tar");
        tar.args(["--strip-components=1", "-xzf"])
            .arg(target.path().join(archive));
        child::output(tar.current_dir(place))?;
    }
    Ok(folder)
}

/// Makes `folder` a workspace in which the archives stand in for the registry, and resolves it.
fn resolve(workspace: &Workspace, packages: &[Package], folder: &Path) -> Result<()> {
    let mut manifest =
        String::from("[workspace]\nresolver = \"3\"\nmembers = [\"natterjack-*\"]\n\n[patch.crates-io]\n");
    for Package { name, .. } in packages {
        writeln!(manifest, "{name} = {{ path = \"{name}\" }}")?;
    }
    std::fs::write(folder.join("Cargo.toml"), manifest)?;
    // The versions that the archives' own lock files have.
    std::fs::copy(workspace.root.join("Cargo.lock"), folder.join("Cargo.lock"))?;
    let mut update = child::command(workspace, "cargo", &["update", "-q", "--workspace"]);
    ensure!(
        child::fetch(update.current_dir(folder))?,
        "the archives do not resolve"
    );
    Ok(())
}

/// The files that rustc has read for the package in `root`: its modules, and what they include.
fn inputs(workspace: &Workspace, root: &Path, artifacts: &[Artifact]) -> Result<BTreeSet<PathBuf>> {
    let mut inputs = BTreeSet::new();
    for artifact in artifacts {
        if artifact.manifest_path.canonicalize()?.parent() != Some(root) || artifact.is_example() {
            continue;
        }
        let rules = std::fs::read_to_string(artifact.dep_info()?)?;
        for file in prerequisites(&rules) {
            inputs.insert(workspace.root.join(file).canonicalize()?);
        }
    }
    ensure!(
        !inputs.is_empty(),
        "neither the server nor the command line tool builds it"
    );
    Ok(inputs)
}

/// The input files in rustc's dep-info, where each has an empty rule.
fn prerequisites(rules: &str) -> impl Iterator<Item = String> {
    let rules = rules.lines().filter(|line| !line.starts_with('#'));
    rules.filter_map(|line| Some(line.strip_suffix(':')?.replace("\\ ", " ")))
}

/// Those `inputs` of the package in `root` that are outside it, or that its `archive` does not have.
fn missing<'a>(inputs: &'a BTreeSet<PathBuf>, root: &Path, archive: &Path) -> Vec<&'a PathBuf> {
    let is_packed = |file: &Path| {
        file.strip_prefix(root)
            .is_ok_and(|path| archive.join(path).is_file())
    };
    inputs.iter().filter(|file| !is_packed(file)).collect()
}

/// Installs the server and the command line tool from the archives in `folder`, and runs the README's first message.
fn install(workspace: &Workspace, folder: &Path) -> Result<()> {
    let place = tempfile::tempdir()?;
    let target = std::path::absolute(workspace.target())?.join("archives");
    for package in PACKAGES {
        // Optimising would take several times as long, and prove nothing more about the archives.
        let arguments = [
            "install", "-q", "--locked", "--debug", "--path", package, "--root",
        ];
        let mut install = child::command(workspace, "cargo", &arguments);
        install.arg(place.path()).arg("--target-dir").arg(&target);
        install
            .env("CARGO_PROFILE_DEV_DEBUG", "false")
            .env("CARGO_INCREMENTAL", "0");
        ensure!(
            child::run(install.current_dir(folder))?,
            "{package} does not install from the archives"
        );
    }
    // Archives have fixed file times, so cargo would take this build of our crates for a later one's.
    std::fs::remove_dir_all(target)?;
    FirstMessage::read(workspace)?.run("the archives", &place.path().join("bin"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inputs_are_the_empty_rules() {
        let rules = "out.d: src/lib.rs a\\ b.txt\n\nsrc/lib.rs:\na\\ b.txt:\n\n# env-dep:NAME=a:\n";
        assert_eq!(Vec::from_iter(prerequisites(rules)), ["src/lib.rs", "a b.txt"]);
    }

    #[test]
    fn files_of_other_crates_and_unpacked_files_are_missing() -> Result<()> {
        let archive = tempfile::tempdir()?;
        std::fs::write(archive.path().join("lib.rs"), "")?;
        let inputs = BTreeSet::from(["/a/excluded.txt", "/a/lib.rs", "/b/lib.rs"].map(PathBuf::from));
        let missing = missing(&inputs, Path::new("/a"), archive.path());
        assert_eq!(missing, [Path::new("/a/excluded.txt"), Path::new("/b/lib.rs")]);
        Ok(())
    }
}
