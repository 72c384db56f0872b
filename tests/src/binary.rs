//! Finds the binary under test, and runs commands of it that exit on their own.

use crate::{Outcome, within};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::process::Command;

/// Longest time of a run with `-v` or `-t`.
const RUN_LIMIT: Duration = Duration::from_secs(15);

/// A command that ran to its end.
#[derive(Debug)]
pub struct Finished {
    /// How it ended.
    pub status: ExitStatus,
    /// Its standard output.
    pub stdout: String,
    /// Its standard error.
    pub stderr: String,
}

/// The binary under test.
///
/// # Errors
/// It does not exist; the message says how to build it.
pub fn server_binary() -> Outcome<PathBuf> {
    Ok(natterjack_launcher::server_program()?)
}

/// The `natterjack` command.
///
/// # Errors
/// As [`server_binary`].
pub fn cli_binary() -> Outcome<PathBuf> {
    Ok(natterjack_launcher::own_program("natterjack-cli", "natterjack")?)
}

/// Output of `-v`, line by line.
///
/// # Errors
/// The binary is missing or does not run.
pub async fn version_lines() -> Outcome<Vec<String>> {
    let done = finish(&server_binary()?, &["-v"]).await?;
    Ok(done.stdout.lines().map(ToOwned::to_owned).collect())
}

/// Whether the binary under test is nats-server, judging by its usage text.
///
/// # Errors
/// As [`version_lines`].
pub async fn is_original() -> Outcome<bool> {
    let binary = server_binary()?;
    let is_ours = finish(&binary, &["-h"]).await?.stdout.contains("natterjack");
    // Tests of our own features return early for nats-server, so a broken `-h` must not pass for it.
    if !is_ours && binary.ends_with("natterjack-server") {
        return Err("the usage text of natterjack-server does not name it".into());
    }
    Ok(!is_ours)
}

/// Runs a server binary that ends by itself, such as with `-v` or `-t`.
///
/// # Errors
/// It does not run or does not end in time.
pub async fn finish(executable: &Path, args: &[&str]) -> Outcome<Finished> {
    let mut command = Command::new(executable);
    command.args(args).stdin(Stdio::null()).kill_on_drop(true);
    let output = within("a run of the binary", RUN_LIMIT, async {
        Ok(command.output().await?)
    })
    .await?;
    Ok(Finished {
        status: output.status,
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    })
}
