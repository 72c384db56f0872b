//! The list of packages in the programs, and the texts of their licences: MIT and BSD require these to ship with
//! binaries.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

use crate::child::command;
use crate::workspace::Workspace;

/// Beginnings of the names of licence files, in lower case.
const NAMES: [&str; 6] = [
    "license",
    "licence",
    "unlicense",
    "copying",
    "copyright",
    "notice",
];

/// The used part of `cargo metadata`.
#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    version: String,
    /// `None` for a package of the workspace.
    source: Option<String>,
    manifest_path: PathBuf,
}

/// One line a package (name, version, licence), then each distinct licence text once.
pub(super) fn list(workspace: &Workspace) -> Result<String> {
    let tree = [
        "tree",
        "--locked",
        "-e",
        "normal",
        "--prefix",
        "none",
        "--format",
        "{p} | {l}",
        "-p",
        "natterjack-server",
        "-p",
        "natterjack-cli",
    ];
    let list = tidied(&cargo(workspace, &tree)?);
    let metadata = cargo(workspace, &["metadata", "--format-version", "1", "--locked"])?;
    let metadata: Metadata = serde_json::from_str(&metadata)?;
    let shipped: BTreeSet<&str> = list.lines().filter_map(|line| line.split(": ").next()).collect();
    let mut folders = BTreeMap::new();
    for package in metadata.packages {
        let name = format!("{} v{}", package.name, package.version);
        if package.source.is_some() && shipped.contains(name.as_str()) {
            let folder = package
                .manifest_path
                .parent()
                .context("a manifest without a folder")?;
            folders.insert(name, folder.to_owned());
        }
    }
    Ok(format!("{list}{}", texts(&folders)?))
}

/// Output of a cargo command.
fn cargo(workspace: &Workspace, arguments: &[&str]) -> Result<String> {
    let output = command(workspace, "cargo", arguments).output()?;
    ensure!(
        output.status.success(),
        "cargo {} failed: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Adds the licence texts in and below `folder`: bundled code has its own. In a folder such as `LICENSES`, which sets
/// `takes_all`, every file is one.
fn collect(folder: &Path, takes_all: bool, found: &mut BTreeSet<String>) -> Result<()> {
    for entry in std::fs::read_dir(folder).with_context(|| format!("cannot read {}", folder.display()))? {
        let entry = entry?;
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().to_lowercase());
        let is_licence = takes_all || NAMES.iter().any(|start| name.starts_with(start));
        if entry.file_type()?.is_dir() {
            collect(&path, is_licence, found)?;
        } else if is_licence && path.extension().is_none_or(|extension| extension != "rs") {
            let text = String::from_utf8_lossy(&std::fs::read(&path)?).replace("\r\n", "\n");
            found.insert(text.trim_matches('\n').to_owned());
        }
    }
    Ok(())
}

/// Each distinct text in the source `folders`, under the names of its packages. Packages without a text are named last.
fn texts(folders: &BTreeMap<String, PathBuf>) -> Result<String> {
    let mut packages: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    let mut without = Vec::new();
    for (name, folder) in folders {
        let mut found = BTreeSet::new();
        collect(folder, false, &mut found)?;
        if found.is_empty() {
            without.push(name.as_str());
        }
        for text in found {
            packages.entry(text).or_default().push(name.as_str());
        }
    }
    let (mut out, rule) = (String::new(), "=".repeat(80));
    for (text, names) in &packages {
        writeln!(out, "\n{rule}\n{}\n{rule}\n\n{text}", names.join("\n"))?;
    }
    if !without.is_empty() {
        let names = without.join("\n");
        writeln!(
            out,
            "\n{rule}\nPublished without a text; the list above names their licences:\n{names}"
        )?;
    }
    Ok(out)
}

/// Each package once, without the places of those in the checkout and the marks of cargo.
fn tidied(tree: &str) -> String {
    let line = |line: &str| {
        let (package, licence) = line.split_once(" | ")?;
        let package = package.split(" (").next().unwrap_or(package);
        Some(format!("{package}: {}\n", licence.trim_end_matches(" (*)")))
    };
    let lines: BTreeSet<String> = tree.lines().filter_map(line).collect();
    lines.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_text_ships_once() {
        let dir = tempfile::tempdir().unwrap();
        let mut folders = BTreeMap::new();
        for (package, file, text) in [
            ("a", "LICENSE-MIT", "shared\n"),
            ("a", "vendored/COPYING", "bundled"),
            ("b", "LICENSES/MIT.txt", "shared\r\n"),
            ("c", "src/license.rs", "code"),
        ] {
            let path = dir.path().join(package).join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
            folders.insert(format!("{package} v1"), dir.path().join(package));
        }
        let all = texts(&folders).unwrap();
        let counts = ["shared", "bundled", "code"].map(|text| all.matches(text).count());
        assert_eq!(counts, [1, 1, 0], "{all}");
        assert!(all.contains("a v1\nb v1\n") && all.ends_with("c v1\n"), "{all}");
    }

    #[test]
    fn packages_are_listed_once() {
        let tree =
            "natterjack-server v0.1.0 (/a/b) | Apache-2.0\nbytes v1.2.3 | MIT\nbytes v1.2.3 | MIT (*)\n\n";
        assert_eq!(
            tidied(tree),
            "bytes v1.2.3: MIT\nnatterjack-server v0.1.0: Apache-2.0\n"
        );
    }
}
