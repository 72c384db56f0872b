//! Links the functions of `link-order.txt` next to each other, so that a server maps less of its program.

use std::path::Path;
use std::process::Command;
use std::{env, fs, io};

const LIST: &str = "link-order.txt";

fn var(name: &str) -> String {
    env::var(name).unwrap_or_default()
}

pub(crate) fn apply() -> io::Result<()> {
    println!("cargo::rerun-if-changed={LIST}");
    // Profile-guided optimisation has an order of its own.
    let has_profile = var("CARGO_ENCODED_RUSTFLAGS").contains("profile-use");
    if var("CARGO_CFG_TARGET_OS") != "linux" || var("PROFILE") != "release" || has_profile {
        return Ok(());
    }
    let patterns: Vec<String> = fs::read_to_string(LIST)?
        .lines()
        .filter(|line| !line.starts_with('#'))
        .map(|prefix| format!(".text.{prefix}* .text.unlikely.{prefix}*"))
        .collect();
    let patterns = patterns.join("\n");
    let script = Path::new(&var("OUT_DIR")).join("link-order.ld");
    fs::write(
        &script,
        format!("SECTIONS {{ .text.used : {{ *({patterns}) }} }} INSERT BEFORE .text;\n"),
    )?;
    let argument = format!("-T{}", script.display());
    if linker_accepts(&argument)? {
        println!("cargo::rustc-link-arg-bins={argument}");
    }
    Ok(())
}

/// Links an empty program with `argument`. lld and GNU ld support `INSERT`; gold and mold do not.
fn linker_accepts(argument: &str) -> io::Result<bool> {
    let probe = Path::new(&var("OUT_DIR")).join("probe.rs");
    fs::write(&probe, "fn main() {}")?;
    let mut rustc = Command::new(var("RUSTC"));
    rustc
        .arg(probe)
        .args(["--target", &var("TARGET"), "--out-dir", &var("OUT_DIR")])
        .args(var("CARGO_ENCODED_RUSTFLAGS").split_terminator('\x1f'))
        .args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")))
        .arg(format!("-Clink-arg={argument}"));
    Ok(rustc.output().is_ok_and(|output| output.status.success()))
}
