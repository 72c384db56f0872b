//! Finds the server under test, and the outside programs that some tests need.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

/// Printed by a test that also runs against nats-server when there is one. `cargo xtask test` looks for this line, to check
/// that `cargo xtask verify` repeats the test.
pub const WITHOUT_NATS_SERVER: &str =
    "note: NATS_PEER is not set, so the cases with nats-server are left out";

/// The server under test: `NATTERJACK_SERVER`, or `natterjack-server` in the target directory of the running test.
///
/// # Errors
/// The file does not exist.
pub fn server_program() -> io::Result<PathBuf> {
    let program = if let Some(named) = std::env::var_os("NATTERJACK_SERVER") {
        PathBuf::from(named)
    } else {
        let own = std::env::current_exe()?;
        let folder = own.parent().unwrap_or_else(|| Path::new(""));
        // Test programs are in `deps`, one level below the binaries.
        let binaries = folder.parent().filter(|_| folder.ends_with("deps"));
        binaries.unwrap_or(folder).join("natterjack-server")
    };
    if program.is_file() {
        return Ok(program);
    }
    Err(io::Error::other(format!(
        "no server at {}: run `cargo build --bin natterjack-server`, or set NATTERJACK_SERVER",
        program.display()
    )))
}

/// nats-server, for tests marked `#[ignore = "needs nats-server"]`.
///
/// # Errors
/// `NATS_PEER` is not set.
pub fn nats_server() -> io::Result<PathBuf> {
    required("NATS_PEER", "nats-server")
}

/// nats-server, for tests that run against our server alone and add cases when `NATS_PEER` is set.
#[must_use]
pub fn optional_nats_server() -> Option<PathBuf> {
    let found = nats_server().ok();
    if found.is_none() {
        // Unlike `eprintln!`, this is not captured by the test harness.
        drop(writeln!(io::stderr(), "{WITHOUT_NATS_SERVER}"));
    }
    found
}

/// The official `nats` command, for tests marked `#[ignore = "needs the nats CLI"]`.
///
/// # Errors
/// `NATS_CLI` is not set.
pub fn nats_cli() -> io::Result<PathBuf> {
    required("NATS_CLI", "the nats CLI")
}

fn required(variable: &str, tool: &str) -> io::Result<PathBuf> {
    std::env::var_os(variable).map(PathBuf::from).ok_or_else(|| {
        io::Error::other(format!(
            "this test needs {tool}: set {variable}, or run `cargo xtask verify`"
        ))
    })
}
