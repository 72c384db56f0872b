//! `cargo xtask semver`: checks that the library crates still offer what each release did.

use anyhow::Result;

use crate::outcome::Outcome;
use crate::workspace::Workspace;
use crate::{cargo, child};

/// Each release, with the stable crates that it added.
const RELEASES: [(&str, &str); 3] = [
    (
        "176696d",
        "proto subject conf jsapi auth store jetstream config raft client server",
    ),
    ("6d73180", "mqtt"),
    ("57f54724", "tls"),
];

/// These depend on openraft, whose helper crates the earlier releases did not pin. The tool ignores lock files, so it can
/// build them only from the last release, which offers all that the earlier ones did.
const LAST_RELEASE_ONLY: [&str; 2] = ["raft", "server"];

/// Files whose items `natterjack-jetstream` re-exports from `natterjack-formats`. The tool reports these as missing, so
/// `tests/tests/released` checks them instead.
const MOVED: [&str; 3] = ["archive.rs:", "filestore/", "source/upstream.rs:"];

/// Whether a failed run has printed only findings about [`MOVED`] items.
fn is_false_alarm(report: &str) -> bool {
    let lists = report.split("Failed in:\n").skip(1);
    let mut findings = lists
        .flat_map(|list| list.lines().take_while(|line| line.starts_with("  ")))
        .peekable();
    let is_moved = |line: &str| {
        MOVED
            .iter()
            .any(|file| line.contains(&format!("crates/jetstream/src/{file}")))
    };
    findings.peek().is_some() && findings.all(is_moved)
}

pub(crate) fn run(workspace: &Workspace) -> Result<Outcome> {
    // Not pinned: it must know the format of the current rustdoc.
    let program = cargo::tool(workspace, "cargo-semver-checks", "*")?;
    let (mut total, mut crates) = (Outcome::default(), Vec::new());
    for (commit, added) in RELEASES {
        crates.extend(added.split(' '));
        // One at a time, so that a false alarm cannot hide a failure to check another crate.
        let is_last = RELEASES.last().is_some_and(|(last, _)| *last == commit);
        for name in crates
            .iter()
            .filter(|name| is_last || !LAST_RELEASE_ONLY.contains(name))
        {
            let (package, mut report) = (format!("--package=natterjack-{name}"), String::new());
            let arguments = [
                "semver-checks",
                "--release-type=minor",
                "--baseline-rev",
                commit,
                &package,
            ];
            let mut command = child::command(workspace, &program, &arguments);
            let is_kept = child::run_watched(&mut command, |line| report.extend([line, "\n"]))?;
            total.add(&Outcome::of_step(is_kept || is_false_alarm(&report)));
        }
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use super::is_false_alarm;

    #[test]
    fn only_moved_items_are_excused() {
        let moved = "Failed in:\n  STATE in file crates/jetstream/src/archive.rs:15\n\nDescription:\n";
        let removed = "Failed in:\n  struct Now, previously in file crates/jetstream/src/clock.rs:9\n";
        let verdicts = [moved, &format!("{moved}{removed}"), ""].map(is_false_alarm);
        assert_eq!(verdicts, [true, false, false]);
    }
}
