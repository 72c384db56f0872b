//! Builds the example of each library's README in an empty project, with only the dependencies that the README names.
//!
//! The READMEs are doc tests too, but those see the crate's other dependencies and the workspace's features.

use std::fmt::Write as _;

use anyhow::{Context, Result};

use crate::child;
use crate::outcome::Outcome;
use crate::report::say;
use crate::workspace::Workspace;

const CRATES: &[&str] = &[
    "proto", "subject", "conf", "jsapi", "mqtt", "store", "raft", "client", "server",
];

pub(crate) fn run(workspace: &Workspace) -> Result<Outcome> {
    let mut patches = String::from("[patch.crates-io]\n");
    for package in workspace
        .packages()?
        .iter()
        .filter(|package| package.is_published())
    {
        let path = workspace.root.join(&package.path);
        writeln!(patches, "{} = {{ path = {path:?} }}", package.name)?;
    }
    let mut total = Outcome::default();
    for name in CRATES {
        let compiles =
            check(workspace, name, &patches).with_context(|| format!("crates/{name}/README.md"))?;
        say(format_args!(
            "example of {name}: {}",
            if compiles { "ok" } else { "FAILED" }
        ));
        total.add(&Outcome::of_step(compiles));
    }
    Ok(total)
}

fn check(workspace: &Workspace, name: &str, patches: &str) -> Result<bool> {
    let readme = std::fs::read_to_string(workspace.root.join("crates").join(name).join("README.md"))?;
    let dependencies = first_block(&readme, "toml").context("no toml block")?;
    let program = first_block(&readme, "rust").context("no rust block")?;
    let project = tempfile::tempdir()?;
    let manifest = project.path().join("Cargo.toml");
    let package = "[package]\nname = \"example\"\nedition = \"2024\"\n";
    std::fs::write(&manifest, format!("{package}\n{dependencies}\n{patches}"))?;
    std::fs::create_dir(project.path().join("src"))?;
    std::fs::write(project.path().join("src/main.rs"), program)?;
    // Start from the versions that are downloaded already.
    std::fs::copy(
        workspace.root.join("Cargo.lock"),
        project.path().join("Cargo.lock"),
    )?;
    let mut cargo = child::command(workspace, "cargo", &["check", "-q", "--manifest-path"]);
    child::run(
        cargo
            .arg(manifest)
            .env("CARGO_TARGET_DIR", workspace.target().join("examples")),
    )
}

/// The content of the first code block in `language`.
fn first_block<'a>(markdown: &'a str, language: &str) -> Option<&'a str> {
    let (_, rest) = markdown.split_once(&format!("```{language}"))?;
    let (_attributes, rest) = rest.split_once('\n')?;
    Some(rest.split_once("```")?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_first_block_of_a_language() {
        let text = "```toml\na = 1\n```\n```rust,no_run\nfn main() {}\n```\n```rust\nother\n```\n";
        assert_eq!(first_block(text, "toml"), Some("a = 1\n"));
        assert_eq!(first_block(text, "rust"), Some("fn main() {}\n"));
        assert_eq!(first_block(text, "console"), None);
    }
}
