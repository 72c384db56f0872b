//! `import` and `export` pass on to the server's program: here that its words and exit status come back.

use std::process::Command;

#[test]
fn folders_without_streams_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("nats.conf");
    std::fs::write(&config, "").unwrap();
    for (command, told) in [
        ("import", "has no streams of nats-server"),
        ("export", "has no streams of Natterjack"),
    ] {
        let run = Command::new(env!("CARGO_BIN_EXE_natterjack"))
            .arg(command)
            .arg(dir.path())
            .arg("--to")
            .arg(dir.path().join("new"))
            .arg("-c")
            .arg(&config)
            .output()
            .unwrap();
        let err = String::from_utf8(run.stderr).unwrap();
        assert!(err.contains(told), "{err}");
        assert_eq!(run.status.code(), Some(2));
    }
}
