//! Finds the test programs, and those that may have tests with a given name, without building any.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::Value;

use crate::child;
use crate::workspace::Workspace;

/// A test program.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) package: String,
    pub(super) name: String,
    /// `lib`, `bin` or `test`.
    kind: String,
    /// The folder with its sources.
    folder: PathBuf,
}

impl Target {
    /// Cargo's option that selects it within its package.
    pub(super) fn option(&self) -> String {
        match &*self.kind {
            "lib" => "--lib".to_owned(),
            kind => format!("--{kind}={}", self.name),
        }
    }

    /// Whether it may start the server or the CLI.
    pub(super) fn needs_programs(&self) -> bool {
        self.kind == "test" || self.package == "xtask"
    }
}

/// The test programs of the workspace.
pub(super) fn all(workspace: &Workspace) -> Result<Vec<Target>> {
    let arguments = ["metadata", "--format-version=1", "--no-deps"];
    let metadata = child::output(&mut child::command(workspace, "cargo", &arguments))?;
    let metadata: Value = serde_json::from_str(&metadata)?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut all = Vec::new();
    for package in metadata["packages"]
        .as_array()
        .context("cargo lists no packages")?
    {
        let targets = package["targets"].as_array().into_iter().flatten();
        all.extend(
            targets
                .filter(|target| target["test"] == true)
                .map(|target| Target {
                    package: text(&package["name"]),
                    name: text(&target["name"]),
                    kind: text(&target["kind"][0]),
                    folder: Path::new(&text(&target["src_path"])).with_file_name(""),
                }),
        );
    }
    Ok(all)
}

/// The programs whose labels may contain one of `filters`.
pub(super) fn matching(workspace: &Workspace, filters: &[String]) -> Result<Vec<Target>> {
    let all = all(workspace)?;
    let names: Vec<String> = all.iter().map(|target| target.name.clone()).collect();
    let mut found = Vec::new();
    for target in all {
        let mut sources = String::new();
        read_sources(&target.folder, &mut sources)?;
        if filters
            .iter()
            .any(|filter| may_match(filter, &target.name, &names, &sources))
        {
            found.push(target);
        }
    }
    Ok(found)
}

/// A filter that starts with one of the programs' `names` means that program. Otherwise each of its words must occur
/// in the program's name or sources.
fn may_match(filter: &str, name: &str, names: &[String], sources: &str) -> bool {
    let first = filter.split(' ').next().unwrap_or_default();
    if names.iter().any(|name| name == first) {
        return name == first;
    }
    let mut words = filter.split([' ', ':']);
    words.all(|word| name.contains(word) || sources.contains(word))
}

fn read_sources(folder: &Path, sources: &mut String) -> Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            read_sources(&path, sources)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            sources.push_str(&std::fs::read_to_string(path)?);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_selects_the_program_that_it_names_or_those_with_its_words() {
        let names = ["store".to_owned(), "streams".to_owned()];
        let selects = |filter| may_match(filter, "streams", &names, "mod backup; fn a_store_is_kept() {}");
        assert!(
            ["streams", "streams other::", "backup::a_store"]
                .into_iter()
                .all(selects)
        );
        assert!(
            !["store", "store backup::", "backup::other"]
                .into_iter()
                .any(selects)
        );
    }
}
