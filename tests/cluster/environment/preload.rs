//! Small C libraries that servers load with `LD_PRELOAD`.

use std::path::{Path, PathBuf};
use std::process::Command;

use natterjack_tests::Outcome;

/// Compiles `source` in `folder`, and returns the library's path.
pub(crate) fn build(folder: &Path, name: &str, source: &str) -> Outcome<PathBuf> {
    let [file, library] = ["c", "so"].map(|ending| folder.join(format!("{name}.{ending}")));
    std::fs::write(&file, source)?;
    let made = Command::new("cc")
        .args(["-shared", "-fPIC", "-O1", "-o"])
        .args([&library, &file])
        .arg("-ldl")
        .output()?;
    if !made.status.success() {
        return Err(String::from_utf8_lossy(&made.stderr).into_owned().into());
    }
    Ok(library)
}

/// Adds `library` to those that `command` loads.
pub(crate) fn add(command: &mut Command, library: &Path) {
    let before = command.get_envs().find(|(name, _)| *name == "LD_PRELOAD");
    let mut libraries = library.as_os_str().to_owned();
    if let Some((_, Some(others))) = before {
        libraries.push(":");
        libraries.push(others);
    }
    command.env("LD_PRELOAD", libraries);
}
