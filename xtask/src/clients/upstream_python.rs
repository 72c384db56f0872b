//! The test files of nats-py: those of the last version whose package holds them, with the client of that version. What they
//! start servers with is in `tests/clients/upstream-python`; what is left out, and why, is in `skip.toml` there. Never
//! changes a test file. Takes minutes, so it is run by name only.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::languages::{copy_file, first_missing, installed};
use super::{Prepared, Program, built, folder, skips, stems};
use crate::child;
use crate::venv;
use crate::workspace::Workspace;

/// The name of the folder.
pub(super) const LANGUAGE: &str = "upstream-python";
/// The name of the program.
const NAME: &str = "all";
const PACKAGE: &str = "nats_py-2.11.0";
/// The files that take its place are put there.
const OWN: [(&str, &str); 2] = [("conftest.py", "conftest.py"), ("utils.py", "tests/utils.py")];

/// The names of the programs.
pub(super) fn names() -> Vec<String> {
    vec![NAME.to_owned()]
}

/// Unpacks the package with its tests, and adds our server launcher.
pub(super) fn prepare(workspace: &Workspace) -> Result<Prepared> {
    let environment = match venv::ensure(workspace)? {
        Ok(directory) => directory,
        Err(why) => return Ok(Err(why)),
    };
    if let Some(missing) = first_missing(workspace, &[("openssl", "version"), ("tar", "--version")]) {
        return Ok(Err(missing));
    }
    let python = environment.join("bin/python");
    let target = built(workspace, LANGUAGE);
    std::fs::create_dir_all(&target)?;
    let sources = folder(workspace, LANGUAGE);
    copy_file(
        &sources.join("requirements.txt"),
        &target.join("requirements.txt"),
    )?;
    installed(&target, &["requirements.txt"], || {
        let arguments = ["-m", "pip", "install", "--quiet", "-r", "requirements.txt"];
        let mut pip = child::command(workspace, &python, &arguments);
        pip.current_dir(&target);
        pip
    })?;
    let module = target.join(PACKAGE);
    if !module.is_dir() {
        unpack(workspace, &python, &target)?;
    }
    for (name, place) in OWN {
        copy_file(&sources.join(name), &module.join(place))?;
    }
    std::fs::write(module.join("tests/__init__.py"), "")?;
    let skips = skips::read(workspace, LANGUAGE)?;
    skips::check(&skips, "def", |file| {
        let path = module.join(format!("tests/{file}.py"));
        std::fs::read_to_string(&path).with_context(|| path.display().to_string())
    })?;
    let mut left_out = Vec::new();
    for file in stems(&module.join("tests"), ".py")? {
        if skips.iter().any(|skip| skip.is_whole(&file)) {
            left_out.push(format!("--ignore=tests/{file}.py"));
        }
        let tests = skips::tests(&skips, &file);
        left_out.extend(tests.map(|test| format!("--deselect=tests/{file}.py::{test}")));
    }
    let mut command = Command::new(&python);
    command.args(["-m", "pytest", "-qq", "--tb=short", "tests"]);
    command.args(left_out).current_dir(&module);
    Ok(Ok(vec![Program {
        command,
        name: format!("{LANGUAGE}/{NAME}"),
    }]))
}

/// Downloads the source distribution with pip.
fn unpack(workspace: &Workspace, python: &Path, target: &Path) -> Result<()> {
    let version = PACKAGE.replacen("nats_py-", "nats-py==", 1);
    let arguments = [
        "-m",
        "pip",
        "download",
        "--quiet",
        "--no-deps",
        "--no-binary=nats-py",
    ];
    let mut pip = child::command(workspace, python, &arguments);
    pip.arg(&version).current_dir(target);
    ensure!(child::fetch(&mut pip)?, "{version} cannot be had");
    let mut tar = child::command(workspace, "tar", &["xzf", &format!("{PACKAGE}.tar.gz")]);
    ensure!(
        child::run(tar.current_dir(target))?,
        "{PACKAGE} cannot be unpacked"
    );
    Ok(())
}
