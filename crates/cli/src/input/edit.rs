//! Edits files and JSON values in `$EDITOR`.

use std::process::Command;

use anyhow::{Context as _, bail};
use serde_json::Value;

use crate::files;
use crate::input::{fields, prompt, values};

/// Opens `file` in the editor and waits until it is closed.
pub(crate) fn file(file: &std::path::Path) -> anyhow::Result<()> {
    let editor = std::env::var("EDITOR").ok().filter(|editor| !editor.is_empty());
    let editor = editor.context("EDITOR is not set")?;
    let words = values::shell_words(&editor);
    let (program, arguments) = words.split_first().context("EDITOR is empty")?;
    let status = Command::new(program).args(arguments).arg(file).status();
    let status = status.with_context(|| format!("cannot run {program}"))?;
    if !status.success() {
        bail!("{program} failed: {status}");
    }
    Ok(())
}

/// Edits `value` in the editor, and offers to reopen it if the result is not valid JSON.
pub(crate) fn json(value: &Value) -> anyhow::Result<Value> {
    // The folder also protects the copies that an editor makes.
    let dir = files::temporary_dir(&std::env::temp_dir())?;
    let copy = dir.path().join("config.json");
    files::write(&copy, serde_json::to_vec_pretty(value)?)?;
    loop {
        file(&copy)?;
        match fields::parse_json(files::read_text(&copy)?.as_bytes()) {
            Ok(edited) => return Ok(edited),
            Err(error)
                if prompt::is_interactive()
                    && prompt::confirm(&format!("Invalid JSON: {error}. Edit again"), true)? => {}
            Err(error) => return Err(error).context("invalid JSON"),
        }
    }
}
