//! `completion` and `man`: generates shell completions and man pages.

use std::path::Path;

use anyhow::{Context as _, bail};
use clap_complete::Shell;

use crate::session::Session;
use crate::tree;
use crate::view::outln;

/// Prints completions for a shell.
pub(crate) fn completion(session: &Session) -> anyhow::Result<()> {
    let name = session.args.require("shell")?;
    let Ok(shell) = name.parse::<Shell>() else {
        bail!("shell {name:?}: expected one of bash, zsh, fish, elvish, powershell");
    };
    if shell == Shell::Zsh {
        return Ok(session.out.text(&tree::zsh_completions())?);
    }
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut tree::full_command(), tree::ROOT, &mut script);
    Ok(session.out.text(&String::from_utf8(script)?)?)
}

/// Writes a manual page for each command.
pub(crate) fn pages(session: &Session) -> anyhow::Result<()> {
    let directory = Path::new(session.args.require("directory")?);
    // Public: manual pages are installed for all users.
    std::fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
    clap_mangen::generate_to(tree::full_command(), directory)?;
    Ok(outln!(session, "Wrote manual pages to {}", directory.display())?)
}
