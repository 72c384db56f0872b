//! Runs a seed of each way of the carry search.

use std::process::Command;

use natterjack_tests::{Outcome, server_binary};

fn search(seed: u64) -> Outcome {
    let output = Command::new(env!("CARGO_BIN_EXE_carry-search"))
        .args(["--seed", &seed.to_string()])
        .env("NATTERJACK_SERVER", server_binary()?)
        .output()?;
    let report = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && report.contains(": equal"), "{report}");
    Ok(())
}

#[test]
fn a_backup_carries_everything_into_a_cluster() -> Outcome {
    search(2016)
}

#[test]
fn a_tier_carries_everything() -> Outcome {
    search(2005)
}

#[test]
#[ignore = "needs nats-server"]
fn migrate_carries_everything_from_nats_server() -> Outcome {
    search(2003)
}

#[test]
#[ignore = "needs nats-server"]
fn import_carries_everything() -> Outcome {
    search(2019)
}

#[test]
#[ignore = "needs nats-server"]
fn export_carries_everything() -> Outcome {
    search(2008)
}

#[test]
#[ignore = "needs nats-server"]
fn migrate_carries_everything_back() -> Outcome {
    search(29)
}
