//! Finds the commit that the server is built from, for its log, `INFO` and `/varz`.

use std::path::Path;
use std::process::Command;

/// Length of the abbreviated commit, as in nats-server's log.
const DIGITS: usize = 7;

pub(crate) fn export() {
    let commit = packaged().or_else(checked_out);
    let commit = commit.as_deref().and_then(|commit| commit.get(..DIGITS));
    println!(
        "cargo::rustc-env=NATTERJACK_COMMIT={}",
        commit.unwrap_or("unknown")
    );
}

/// The commit that `cargo package` recorded. It comes first: an unpacked crate may lie in another project's repository.
fn packaged() -> Option<String> {
    let info = std::fs::read_to_string(".cargo_vcs_info.json").ok()?;
    let (_, rest) = info.split_once("\"sha1\"")?;
    rest.split('"').nth(1).map(str::to_owned)
}

fn checked_out() -> Option<String> {
    // Fails for a copy of the sources that merely lies inside some repository.
    git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
    // The reflog of HEAD grows with every commit and checkout, whatever the branch.
    for name in ["HEAD", "logs/HEAD"] {
        let path = git(&["rev-parse", "--git-path", name])?;
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "HEAD"])
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
