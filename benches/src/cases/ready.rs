//! Retries of set-up requests that a new cluster refuses.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::server::Server;

/// How long the set-up retries while a cluster forms, or while a new stream elects its leader.
const READY_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Retries a step of the set-up until the cluster is ready for it.
pub(super) fn when_ready(server: &Server, mut step: impl FnMut() -> Result<()>) -> Result<()> {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        match step() {
            Err(_) if server.is_clustered() && Instant::now() < deadline => std::thread::sleep(RETRY_DELAY),
            outcome => return outcome,
        }
    }
}
