//! The load generator against `minimal-server`. A case fails if a request is refused or goes unanswered.

use std::process::Command;

#[test]
fn it_serves_publishers_consumers_and_a_cluster() {
    let cases = [
        "shapes/r1/pub/8clients",
        "shapes/r1/pub/64k",
        "shapes/r1/object",
        "shapes/r1/paced/1k",
        "shapes/r1/work_queue",
        "shapes/r3/pub/8clients",
    ];
    let output = Command::new(env!("CARGO_BIN_EXE_natterjack-benches"))
        .args(["--ours", env!("CARGO_BIN_EXE_minimal-server")])
        .args(["--rounds", "1", "--seconds", "0.05"])
        .args(cases)
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    let table = String::from_utf8_lossy(&output.stdout);
    assert!(cases.iter().all(|case| table.contains(case)), "{table}");
}
