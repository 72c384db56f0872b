//! Clock skew: a preloaded library shifts the time that each server reads. It does not affect servers that make the system call
//! directly, such as Go programs.

use std::path::{Path, PathBuf};
use std::process::Command;

use natterjack_tests::Outcome;

use crate::environment::preload;
use crate::servers::Cluster;

const SOURCE: &str = include_str!("clock.c");

/// The library, and a file with the offset of each server.
#[derive(Debug)]
pub(crate) struct Clocks {
    folder: PathBuf,
    library: PathBuf,
}

impl Clocks {
    fn new(folder: &Path, servers: usize) -> Outcome<Self> {
        let library = preload::build(folder, "clock", SOURCE)?;
        let clocks = Self {
            folder: folder.to_owned(),
            library,
        };
        (0..servers).try_for_each(|n| clocks.set(n, 0))?;
        Ok(clocks)
    }

    fn file(&self, n: usize) -> PathBuf {
        self.folder.join(format!("clock-{n}"))
    }

    fn set(&self, n: usize, seconds: i64) -> Outcome {
        // In place: the server has the file mapped.
        let file = std::fs::File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(self.file(n))?;
        std::os::unix::fs::FileExt::write_all_at(&file, &seconds.to_ne_bytes(), 0)?;
        Ok(())
    }

    /// Makes a server's command use its shifted clock.
    pub(crate) fn give(&self, command: &mut Command, n: usize) {
        preload::add(command, &self.library);
        command.env("NATTERJACK_CLOCK", self.file(n));
    }
}

impl Cluster {
    /// Gives each server a clock of its own. Servers must not run yet.
    pub(crate) fn shift_clocks(&mut self) -> Outcome {
        self.clocks = Some(Clocks::new(self.folder(), self.nodes.len())?);
        Ok(())
    }

    /// Sets the offset of a server's clock, in seconds.
    pub(crate) fn set_clock(&self, n: usize, seconds: i64) -> Outcome {
        self.clocks
            .as_ref()
            .ok_or("the servers have the right time")?
            .set(n, seconds)
    }

    /// Whether the running servers read their own clocks.
    pub(crate) async fn can_shift_clocks(&self) -> Outcome<bool> {
        self.set_clock(0, 60)?;
        let is_apart = self.is_apart(0, 30).await;
        self.set_clock(0, 0)?;
        is_apart
    }

    /// Whether the clocks of two servers are at least `seconds` apart.
    pub(crate) async fn is_apart(&self, n: usize, seconds: i64) -> Outcome<bool> {
        let mut times = Vec::new();
        for n in [n, (n + 1) % self.nodes.len()] {
            let page = self.nodes[n].page("/varz").await?;
            let now = page["now"].as_str().unwrap_or_default().to_owned();
            times.push(seconds_of(&now)?);
        }
        Ok((times[0] - times[1]).abs() >= seconds)
    }
}

/// Seconds of the day, of a time such as `2026-01-31T12:30:01.5Z`.
fn seconds_of(time: &str) -> Outcome<i64> {
    let clock = time.get(11..19).ok_or("no time of day")?;
    let mut parts = clock.split(':').map(str::parse::<i64>);
    let mut next = || parts.next().ok_or("no time of day");
    Ok(next()?? * 3600 + next()?? * 60 + next()??)
}
