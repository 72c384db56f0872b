//! Elapsed time, CPU time, disk writes and memory of one run.

use std::time::{Duration, Instant};

use crate::server::Server;

/// Result of one run.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sample {
    /// Messages per second.
    pub rate: f64,
    /// Server CPU time per message, in microseconds.
    pub cpu_us: f64,
    /// Bytes that the servers wrote to disk per message.
    pub disk_bytes: f64,
    /// Peak memory of the largest server, in MiB.
    pub peak_mib: f64,
    /// Median latency in microseconds; 0 for cases without replies.
    pub p50_us: f64,
    /// 99th percentile of the latency.
    pub p99_us: f64,
    /// Maximum latency.
    pub longest_us: f64,
}

/// A measurement in progress.
#[derive(Debug)]
pub struct Meter<'a> {
    server: &'a Server,
    cpu_us: f64,
    disk_bytes: f64,
    since: Instant,
}

impl<'a> Meter<'a> {
    /// Starts measuring now.
    #[must_use]
    pub fn start(server: &'a Server) -> Self {
        Self {
            server,
            cpu_us: server.cpu_us(),
            disk_bytes: server.disk_bytes(),
            since: Instant::now(),
        }
    }

    /// Measures from `since`, when the server was started.
    #[must_use]
    pub const fn of_whole_life(server: &'a Server, since: Instant) -> Self {
        Self {
            server,
            cpu_us: 0.0,
            disk_bytes: 0.0,
            since,
        }
    }

    /// Ends after `messages`.
    #[must_use]
    pub fn stop(&self, messages: u64) -> Sample {
        let seconds = self.since.elapsed().as_secs_f64();
        #[expect(
            clippy::cast_precision_loss,
            reason = "no run has as many messages as a double has integers"
        )]
        let messages = messages.max(1) as f64;
        Sample {
            rate: messages / seconds,
            cpu_us: (self.server.cpu_us() - self.cpu_us) / messages,
            disk_bytes: (self.server.disk_bytes() - self.disk_bytes) / messages,
            peak_mib: self.server.peak_mib(),
            ..Sample::default()
        }
    }
}

impl Sample {
    /// Adds the latency of each request.
    #[must_use]
    pub fn with_waits(mut self, mut waits: Vec<Duration>) -> Self {
        waits.sort_unstable();
        let at = |share: usize| {
            let wait = waits.get(waits.len().saturating_sub(1) * share / 100);
            wait.map_or(0.0, |w| w.as_secs_f64() * 1e6)
        };
        (self.p50_us, self.p99_us, self.longest_us) = (at(50), at(99), at(100));
        self
    }
}
