//! Running other programs, with their output passed through or returned.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::thread::JoinHandle;

use anyhow::{Context, Result, anyhow, ensure};

use crate::report::say;
use crate::workspace::Workspace;

/// Attempts to fetch from a registry.
const FETCH_ATTEMPTS: usize = 3;

/// A command in the workspace's root, without the colours and backtraces that only make logs long.
pub(crate) fn command(workspace: &Workspace, program: impl AsRef<OsStr>, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command
        .args(arguments)
        .current_dir(&workspace.root)
        .env("RUST_BACKTRACE", "0");
    natterjack_launcher::without_package_variables(&mut command);
    command
}

/// Runs `command` to its end and returns whether it succeeded.
pub(crate) fn run(command: &mut Command) -> Result<bool> {
    let status = command.status().with_context(|| describe(command))?;
    Ok(status.success())
}

/// Runs `command` to its end and returns its standard output. The error of a failed one has its standard error.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| describe(command))?;
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let line = words.map(OsStr::to_string_lossy).collect::<Vec<_>>().join(" ");
    ensure!(
        output.status.success(),
        "{line} failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).with_context(|| format!("{line} printed no UTF-8"))
}

/// Runs a command that fetches packages, and retries it, since registries fail now and then.
pub(crate) fn fetch(command: &mut Command) -> Result<bool> {
    for _ in 1..FETCH_ATTEMPTS {
        if run(command)? {
            return Ok(true);
        }
    }
    run(command)
}

/// Runs `command`, echoes its standard output, and passes each line to `on_line`.
pub(crate) fn run_watched(command: &mut Command, mut on_line: impl FnMut(&str)) -> Result<bool> {
    let mut child = command
        .stdout(Stdio::piped())
        .spawn()
        .with_context(|| describe(command))?;
    let output = child.stdout.take().context("no pipe to the child")?;
    for line in BufReader::new(output).split(b'\n') {
        let line = line?;
        let line = String::from_utf8_lossy(&line);
        on_line(&line);
        say(line);
    }
    Ok(child.wait()?.success())
}

/// The nice value of work in the background.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Priority {
    /// A later step waits for the work.
    Low = 12,
    /// Only the summary waits for the work.
    Lowest = 19,
}

/// Runs `work` in a thread of that priority, which the threads and programs that it starts inherit.
pub(crate) fn in_background<T: Send + 'static>(
    priority: Priority,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    std::thread::spawn(move || {
        // On Linux this affects the calling thread only.
        let _as_before = rustix::process::nice(priority as i32);
        work()
    })
}

/// Waits for work in the background, and returns its result.
pub(crate) fn wait_for<T>(work: JoinHandle<Result<T>>) -> Result<T> {
    work.join().map_err(|_| anyhow!("a background thread panicked"))?
}

fn describe(command: &Command) -> String {
    format!("cannot run {}", command.get_program().to_string_lossy())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_returned_or_the_failure_explained() {
        let shell = |script: &str| output(Command::new("sh").args(["-c", script]));
        assert_eq!(shell("echo out; echo err >&2").unwrap(), "out\n");
        let error = shell("echo why >&2; exit 1").unwrap_err().to_string();
        assert_eq!(error, "sh -c echo why >&2; exit 1 failed: why\n");
    }
}
