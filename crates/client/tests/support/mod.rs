//! Servers for tests, and waiting for what they do. Never waits without a deadline.
#![allow(dead_code, reason = "tests of other crates use a part of it")]

pub(crate) mod orders;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A running server.
#[derive(Debug)]
pub(crate) struct Server(natterjack_client::Server);

/// Shows the end of the log if the test fails, since the files go with the server.
impl Drop for Server {
    #[expect(clippy::print_stderr, reason = "the test harness shows it with the failure")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("---- a server of this test\n{}", self.0.log());
        }
    }
}

impl Server {
    /// Starts a server with JetStream.
    pub(crate) fn start() -> Self {
        Self::start_with(&[])
    }

    /// Starts a server with JetStream and further flags.
    pub(crate) fn start_with(flags: &[&str]) -> Self {
        let mut builder = natterjack_client::Server::builder();
        for flag in flags {
            builder = builder.arg(flag);
        }
        Self(builder.start().unwrap_or_else(|error| panic!("{error}")))
    }

    /// Starts a server with a configuration.
    pub(crate) fn configured(config: &str) -> Self {
        let builder = natterjack_client::Server::builder().config(config);
        Self(builder.start().unwrap_or_else(|error| panic!("{error}")))
    }

    /// Starts nats-server with a configuration: the program `NATS_PEER` names, or that of `cargo xtask clients`. `None`
    /// where there is neither.
    #[expect(
        clippy::print_stdout,
        reason = "who runs the tests should know what was left out"
    )]
    pub(crate) fn peer(config: &str) -> Option<Self> {
        let installed =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/clients/venv/bin/nats-server");
        let program = std::env::var_os("NATS_PEER").map_or(installed, PathBuf::from);
        if !program.is_file() {
            println!("left out: no nats-server at {}", program.display());
            return None;
        }
        let builder = natterjack_client::Server::builder()
            .program(program)
            .config(config);
        Some(Self(builder.start().unwrap_or_else(|error| panic!("{error}"))))
    }

    /// Where clients connect.
    pub(crate) fn url(&self) -> String {
        self.0.url()
    }

    /// Where another listener is.
    pub(crate) fn url_of(&self, listener: &str) -> String {
        self.0.url_of(listener).unwrap()
    }

    /// Ends the server at once.
    pub(crate) fn stop(&mut self) {
        self.0.stop();
    }

    /// Starts it again on the same port with the same files.
    pub(crate) fn restart(&mut self) {
        self.0.restart().unwrap();
    }
}

/// Asks `condition` again and again until it holds; fails after ten seconds.
pub(crate) async fn until<F: AsyncFnMut() -> bool>(what: &str, mut condition: F) {
    let deadline = Instant::now() + Duration::from_secs(10);
    let mut ticks = tokio::time::interval(Duration::from_millis(10));
    while !condition().await {
        assert!(Instant::now() < deadline, "not within ten seconds: {what}");
        ticks.tick().await;
    }
}
