//! The list of packages in the programs, and the texts of their licences: MIT and BSD require these to ship with
//! binaries.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use serde::Deserialize;

use crate::child::{command, output};
use crate::workspace::Workspace;

/// Beginnings of the names of licence files, in lower case.
const LICENCES: [&str; 4] = ["license", "licence", "unlicense", "copying"];
/// Beginnings of the names of notices, which ship beside the licences.
const NOTICES: [&str; 2] = ["copyright", "notice"];
/// Standard text of the MIT licence, below its copyright line.
const MIT: &str = include_str!("../../dist/licences/MIT.txt");
/// Licences of the libraries that the compiler links in.
const RUNTIME: &str = include_str!("../../dist/licences/runtime.txt");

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
    /// An SPDX expression, such as `MIT OR Apache-2.0`.
    license: Option<String>,
    authors: Vec<String>,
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
    let list = tidied(&output(&mut command(workspace, "cargo", &tree))?);
    // Without the filter, cargo would download the packages of every other system.
    let host = super::host()?;
    let metadata = [
        "metadata",
        "--format-version",
        "1",
        "--locked",
        "--filter-platform",
        &host,
    ];
    let metadata = output(&mut command(workspace, "cargo", &metadata))?;
    let metadata: Metadata = serde_json::from_str(&metadata)?;
    let shipped: BTreeSet<&str> = list.lines().filter_map(|line| line.split(": ").next()).collect();
    let mut packages = BTreeMap::new();
    for package in metadata.packages {
        let name = format!("{} v{}", package.name, package.version);
        if package.source.is_some() && shipped.contains(name.as_str()) {
            packages.insert(name, package);
        }
    }
    let apache = std::fs::read_to_string(workspace.root.join(super::LICENCE))?;
    Ok(format!("{list}{}", texts(&packages, &apache)?))
}

/// Whether `path` is source code or the settings of a tool, such as `license.rs` or `licenserc.toml`.
fn is_code(path: &Path) -> bool {
    path.extension()
        .is_some_and(|extension| extension == "rs" || extension == "toml")
}

/// Whether `path` is no code and its name begins with one of `starts`.
fn is_named(path: &Path, starts: &[&str]) -> bool {
    let name = path
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase();
    !is_code(path) && starts.iter().any(|start| name.starts_with(start))
}

/// Adds the licence texts in and below `folder`: bundled code has its own. In a folder such as `LICENSES`, which sets
/// `takes_all`, every file is one.
fn collect(folder: &Path, takes_all: bool, found: &mut BTreeSet<String>) -> Result<()> {
    for entry in std::fs::read_dir(folder).with_context(|| format!("cannot read {}", folder.display()))? {
        let entry = entry?;
        let path = entry.path();
        let is_licence = takes_all || is_named(&path, &LICENCES) || is_named(&path, &NOTICES);
        if entry.file_type()?.is_dir() {
            collect(&path, is_licence, found)?;
        } else if is_licence && !is_code(&path) {
            let text = String::from_utf8_lossy(&std::fs::read(&path)?).replace("\r\n", "\n");
            found.insert(text.trim_matches('\n').to_owned());
        }
    }
    Ok(())
}

/// Whether the package in `folder` has a licence text of its own. A notice, or the licence of bundled code, is none.
fn has_own_text(folder: &Path) -> Result<bool> {
    for entry in std::fs::read_dir(folder)? {
        if is_named(&entry?.path(), &LICENCES) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The standard text of the licence that `package` declares, with its authors. Fails for all but MIT and Apache-2.0.
fn standard_text(package: &Package, apache: &str) -> Result<String> {
    let declared = package.license.as_deref().unwrap_or("no licence");
    let choices = declared.replace('/', " OR ");
    let offers =
        |name: &str| !choices.contains(" AND ") && choices.split(" OR ").any(|choice| choice.trim() == name);
    let text = if offers("MIT") {
        MIT
    } else if offers("Apache-2.0") {
        apache
    } else {
        bail!(
            "{} v{} has no licence file and declares {declared}: add that text to `standard_text` in {}",
            package.name,
            package.version,
            file!()
        );
    };
    let authors = if package.authors.is_empty() {
        format!("The authors of {}", package.name)
    } else {
        package.authors.join(", ")
    };
    Ok(format!("Copyright (c) {authors}\n\n{}", text.trim_matches('\n')))
}

/// Each distinct text of the `shipped` packages, under their names. `apache` is the text of that licence.
fn texts(shipped: &BTreeMap<String, Package>, apache: &str) -> Result<String> {
    let mut packages: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (name, package) in shipped {
        let folder = package
            .manifest_path
            .parent()
            .context("a manifest without a folder")?;
        let mut found = BTreeSet::new();
        collect(folder, false, &mut found)?;
        if !has_own_text(folder)? {
            found.insert(standard_text(package, apache)?);
        }
        for text in found {
            packages.entry(text).or_default().push(name.as_str());
        }
    }
    let (mut out, rule) = (String::new(), "=".repeat(80));
    for (text, names) in &packages {
        writeln!(out, "\n{rule}\n{}\n{rule}\n\n{text}", names.join("\n"))?;
    }
    write!(out, "\n{rule}\nRuntime libraries\n{rule}\n\n{RUNTIME}")?;
    Ok(out)
}

/// Lists each package once, without checkout paths and cargo's markers.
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

    fn package(root: &Path, name: &str, licence: &str) -> Package {
        Package {
            name: name.to_owned(),
            version: "1".to_owned(),
            source: None,
            license: Some(licence.to_owned()),
            authors: vec![format!("Author of {name}")],
            manifest_path: root.join(name).join("Cargo.toml"),
        }
    }

    #[test]
    fn each_text_ships_once() {
        let dir = tempfile::tempdir().unwrap();
        let mut packages = BTreeMap::new();
        for (name, file, text) in [
            ("a", "LICENSE-MIT", "<shared>\n"),
            ("a", "vendored/COPYING", "<bundled>"),
            ("b", "LICENSES/MIT.txt", "<shared>\r\n"),
            ("c", "src/license.rs", "<code>"),
            ("c", "licenserc.toml", "<code>"),
            ("d", "vendored/COPYING", "<bundled>"),
            ("d", "NOTICE", "<notice>"),
        ] {
            let path = dir.path().join(name).join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
            packages.insert(format!("{name} v1"), package(dir.path(), name, "MIT"));
        }
        let all = texts(&packages, "").unwrap();
        let counts = ["<shared>", "<bundled>", "<notice>", "<code>"].map(|text| all.matches(text).count());
        assert_eq!(counts, [1, 1, 1, 0], "{all}");
        assert!(all.contains("a v1\nb v1\n"), "{all}");
        let standard =
            ["a", "b", "c", "d"].map(|name| all.contains(&format!("Author of {name}\n\nPermission")));
        assert_eq!(standard, [false, false, true, true], "{all}");
    }

    #[test]
    fn missing_text_is_replaced_or_fails() {
        let text = |licence: &str| standard_text(&package(Path::new(""), "a", licence), "<apache>");
        for licence in ["MIT", "MIT/Apache-2.0", "Apache-2.0 / MIT", "Zlib OR MIT"] {
            assert!(text(licence).unwrap().ends_with(MIT.trim_end()), "{licence}");
        }
        assert_eq!(
            text("Apache-2.0").unwrap(),
            "Copyright (c) Author of a\n\n<apache>"
        );
        for licence in ["ISC", "MIT-0", "ISC AND (Zlib OR MIT OR 0BSD)"] {
            let error = text(licence).unwrap_err().to_string();
            assert!(error.starts_with("a v1 has no licence file"), "{error}");
        }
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
