//! Profile-guided optimisation: runs the benchmark cases on an instrumented server, for the profile that the packaged
//! server is compiled with.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use super::{host, static_build};
use crate::bench;
use crate::child::{command, fetch, output, run};
use crate::report::say;
use crate::workspace::Workspace;

/// Prefixes of the training cases, with the seconds that each case runs. Code that none of them runs is optimised for
/// size. The raw loads run briefly, since their tight loops would outweigh the rest.
const TRAINING: [(&str, &str); 2] = [
    ("2", "shapes/"),
    (
        "0.2",
        "pub/ one_to_one/ tls/ login/ fan_out/ queue/ subjects/10000 subscriptions/100000 request/ js_file/ js_memory/ \
         js_r3/ js_pull/ js_push/ js_consumers/1000 js_subjects js_wildcard at_rest/ kv/ ordering/r1/by_ ordering/r3/by_ \
         websocket/ mqtt/ leaf/ gateway/ reopen/",
    ),
];
/// Number of distinct subjects in the cases that need many.
const SUBJECTS: &str = "50000";

/// Builds the instrumented server and trains it. Returns the path of the merged profile.
pub(super) fn profile(workspace: &Workspace) -> Result<PathBuf> {
    let profdata = llvm_profdata(workspace)?;
    let folder = std::path::absolute(workspace.target().join("pgo"))?;
    let (generator, server) = (bench::generator(workspace)?, instrumented(workspace, &folder)?);
    let raw = folder.join("raw");
    if raw.exists() {
        std::fs::remove_dir_all(&raw)?;
    }
    say("running the benchmark cases on the instrumented server");
    for (seconds, cases) in TRAINING {
        let options = [
            "--shut-down",
            "--rounds",
            "1",
            "--seconds",
            seconds,
            "--subjects",
            SUBJECTS,
        ];
        let mut training = command(workspace, &generator, &options);
        training.arg("--ours").arg(&server).args(cases.split(' '));
        // With `%m`, all servers add their counts to one file.
        output(training.env("LLVM_PROFILE_FILE", raw.join("%m.profraw")))?;
    }
    let profile = folder.join("server.profdata");
    output(command(workspace, profdata, &["merge", "-o"]).args([&profile, &raw]))?;
    Ok(profile)
}

/// Builds the instrumented server and returns its path. `folder` is a separate target directory, since different
/// compiler flags would overwrite the optimised build.
fn instrumented(workspace: &Workspace, folder: &Path) -> Result<PathBuf> {
    let mut build = static_build(workspace, Some("profile-generate"))?;
    build
        .args(["--bin", "natterjack-server", "--target-dir"])
        .arg(folder);
    ensure!(run(&mut build)?, "the instrumented server cannot be built");
    Ok(folder.join(host()?).join("dist/natterjack-server"))
}

/// Returns the toolchain's `llvm-profdata`, after installing it if necessary. That of another LLVM version may not read
/// the raw profile.
fn llvm_profdata(workspace: &Workspace) -> Result<PathBuf> {
    let libraries = output(&mut command(workspace, "rustc", &["--print", "target-libdir"]))?;
    let program = Path::new(libraries.trim()).with_file_name("bin/llvm-profdata");
    let mut rustup = command(workspace, "rustup", &["component", "add", "llvm-tools"]);
    let is_installed = program.is_file() || fetch(&mut rustup).unwrap_or(false);
    is_installed
        .then_some(program)
        .context("`rustup component add llvm-tools` failed: install that component, or pass --no-pgo")
}
