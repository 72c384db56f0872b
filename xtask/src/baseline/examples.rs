//! Compiles and runs the Rust examples of the baseline's docs, unchanged.
//!
//! rustdoc and rustc get the libraries that the tests have built, so no dependency is compiled again.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use natterjack_launcher::Launcher;
use tempfile::TempDir;

use super::{COMMIT, NAME, unpack};
use crate::outcome::Outcome;
use crate::report::say;
use crate::workspace::Workspace;
use crate::{cargo, child, clients};

/// The folders of programs that the READMEs point to.
const PROGRAMS: [&str; 2] = ["crates/client/examples", "crates/store/examples"];
/// What the examples depend on besides our crates.
const DEPENDENCIES: [&str; 3] = ["bytes", "tempfile", "tokio"];
/// The start of a Rust block in Markdown.
const FENCE: &str = "```rust";

/// The examples, with all that they need from cargo.
pub(crate) struct Examples {
    workspace: Workspace,
    source: TempDir,
    server: Launcher,
    /// The options that rustc and rustdoc share.
    options: Vec<String>,
}

impl Examples {
    /// Builds the server and the libraries. [`Self::compile`] then needs no lock on the target directory.
    pub(crate) fn prepare(workspace: &Workspace) -> Result<Self> {
        let source = unpack(workspace)?;
        let server = Launcher::new(std::path::absolute(cargo::server(workspace)?)?);
        let mut options = vec!["--edition=2024".to_owned()];
        // The client's example brings in the only library that the server does not use.
        for artifact in cargo::artifacts(workspace, &["--bin=natterjack-server", "--example=kv"])? {
            let name = &artifact.target.name;
            let is_wanted = name.starts_with("natterjack_") || DEPENDENCIES.contains(&name.as_str());
            if let Some(library) = artifact.library().filter(|_| is_wanted) {
                options.push(format!("--extern={name}={}", library.display()));
            }
            options.push(format!("-Ldependency={}", artifact.folder()?.display()));
        }
        Ok(Self {
            workspace: workspace.clone(),
            source,
            server,
            options,
        })
    }

    /// Tests the Rust blocks, and compiles the programs.
    pub(crate) fn compile(&self) -> Result<Outcome> {
        let mut total = Outcome::default();
        for page in self.pages()? {
            total.add(&self.test_page(&page)?);
        }
        total.add(&self.for_each_program(|path, program| {
            child::output(self.compiler("rustc", path).arg("-o").arg(program))
        })?);
        Ok(total)
    }

    /// Runs each compiled program with the URL of a server of its own. They have timeouts of a second, so a low priority
    /// would make them fail on a busy machine.
    pub(crate) fn run(&self) -> Result<Outcome> {
        self.for_each_program(|_, program| {
            let server = self.server.clone().start().context("the server")?;
            child::output(Command::new(program).arg(server.url()).current_dir(&self.source))
        })
    }

    /// Calls `step` with the source and the executable of each program.
    fn for_each_program(&self, step: impl Fn(&str, &Path) -> Result<String>) -> Result<Outcome> {
        let mut total = Outcome::default();
        for folder in PROGRAMS {
            for name in clients::stems(&self.source.path().join(folder), ".rs")? {
                let path = format!("{folder}/{name}.rs");
                match step(&path, &self.source.path().join(folder).join(name)) {
                    Ok(_) => total.passed += 1,
                    Err(error) => {
                        let line = format!("FAILED {path} of {NAME}: {error:#}");
                        say(&line);
                        total.note(&line);
                        total.failed += 1;
                    }
                }
            }
        }
        Ok(total)
    }

    /// The Markdown files with a Rust block.
    fn pages(&self) -> Result<Vec<String>> {
        let arguments = ["grep", "-lF", FENCE, COMMIT, "--", "*.md"];
        let found = child::output(&mut child::command(&self.workspace, "git", &arguments))?;
        let paths = found.lines().filter_map(|line| line.split_once(':'));
        Ok(paths.map(|(_, path)| path.to_owned()).collect())
    }

    fn test_page(&self, page: &str) -> Result<Outcome> {
        let outcome = cargo::counted(self.compiler("rustdoc", page).arg("--test"))?;
        let text = std::fs::read_to_string(self.source.path().join(page))?;
        let (blocks, found) = (
            text.matches(FENCE).count(),
            outcome.passed + outcome.failed + outcome.ignored,
        );
        ensure!(
            !outcome.is_success() || found == blocks as u64,
            "rustdoc has tested {found} of the {blocks} Rust blocks of {page}"
        );
        Ok(outcome)
    }

    fn compiler(&self, name: &str, input: &str) -> Command {
        let mut command = child::command(&self.workspace, name, &[input]);
        command.args(&self.options).current_dir(&self.source);
        command
    }
}
