//! The server of one benchmark run. It starts with an empty store, and its resource use is read from `/proc`.

use std::io::Write as _;
use std::net::SocketAddr;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use natterjack_launcher::{Launcher, Log, Signal, free_ports};

use crate::program::Program;

/// Opening a store of ten million messages takes a while.
const START_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Time allowed for a cluster's first election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);

fn proc_file(pid: u32, name: &str) -> String {
    std::fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default()
}

/// CPU time used by a process, in microseconds.
pub(crate) fn cpu_us_of(pid: u32) -> f64 {
    let stat = proc_file(pid, "stat");
    let fields = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    let ticks: f64 = fields
        .split_whitespace()
        .skip(11)
        .take(2)
        .filter_map(|f| f.parse::<f64>().ok())
        .sum();
    // A clock tick is ten milliseconds on Linux.
    ticks * 10_000.0
}

/// The number after `name` in a process's file in `/proc`.
pub(crate) fn proc_field_of(pid: u32, file: &str, name: &str) -> f64 {
    let text = proc_file(pid, file);
    let line = text.lines().find_map(|l| l.strip_prefix(name));
    let number = line.and_then(|l| l.split_whitespace().next()?.parse().ok());
    number.unwrap_or(0.0)
}

/// A running server.
#[derive(Debug)]
pub struct Server {
    inner: natterjack_launcher::Server,
    /// The other servers of its cluster.
    others: Vec<Self>,
    shuts_down: bool,
    /// The client address.
    pub address: SocketAddr,
}

impl Drop for Server {
    fn drop(&mut self) {
        if self.shuts_down {
            let _already_stopped = self.terminate();
        }
    }
}

impl Server {
    /// Starts `program` and waits until it listens.
    ///
    /// # Errors
    /// It does not start.
    pub fn start(program: &Program, jetstream: bool, config: &str) -> Result<Self> {
        let launcher = Launcher {
            log: Log::File,
            start_timeout: START_TIMEOUT,
            ..program.launcher(jetstream, config)
        };
        Self::when_ready(launcher.spawn()?, program.shuts_down)
    }

    /// Starts a JetStream cluster of three, and waits for a meta leader. Clients connect to the first server.
    ///
    /// # Errors
    /// They do not start, or find no leader.
    pub fn start_three(program: &Program, config: &str) -> Result<Self> {
        // Leave a gap after each route port: older builds listen for raft on the next one.
        let ports: Vec<u16> = free_ports(6)?.into_iter().step_by(2).collect();
        let routes: Vec<String> = ports
            .iter()
            .map(|port| format!("\"nats://127.0.0.1:{port}\""))
            .collect();
        let routes = routes.join(", ");
        let mut all = Vec::new();
        for (n, port) in ports.iter().enumerate() {
            let config = format!(
                "server_name: n{n}\n{config}cluster {{ name: BENCH, listen: \"127.0.0.1:{port}\", routes: [{routes}] }}\n"
            );
            all.push(Self::start(program, true, &config)?);
        }
        let deadline = Instant::now() + LEADER_TIMEOUT;
        let knows = |server: &Self| {
            let log = server.log();
            log.contains("new metadata leader")
                || log.contains("Self is new JetStream cluster metadata leader")
        };
        while !all.iter().all(knows) {
            if Instant::now() > deadline {
                bail!("the cluster has no leader\n{}", all[0].log());
            }
            sleep(POLL_INTERVAL * 10);
        }
        let mut first = all.remove(0);
        first.others = all;
        Ok(first)
    }

    /// Starts one server with JetStream, or three.
    ///
    /// # Errors
    /// They do not start.
    pub fn start_for_scenario(program: &Program, is_replicated: bool, config: &str) -> Result<Self> {
        if is_replicated {
            Self::start_three(program, config)
        } else {
            Self::start(program, true, config)
        }
    }

    /// Its executable.
    pub(crate) fn program(&self) -> &Path {
        &self.inner.launcher.program
    }

    /// Whether it belongs to a cluster.
    #[must_use]
    pub const fn is_clustered(&self) -> bool {
        !self.others.is_empty()
    }

    /// Address of the server of its cluster that is called `name`.
    #[must_use]
    pub fn address_of(&self, name: &str) -> Option<SocketAddr> {
        let number = name.strip_prefix('n')?.parse().ok()?;
        self.members().nth(number).map(|server| server.address)
    }

    /// Address of server number `n` of its cluster, counted round robin.
    #[must_use]
    pub fn member_address(&self, n: usize) -> SocketAddr {
        let member = self.members().nth(n % (1 + self.others.len()));
        member.unwrap_or(self).address
    }

    /// This server and the rest of its cluster.
    pub(crate) fn members(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.others)
    }

    fn when_ready(mut inner: natterjack_launcher::Server, shuts_down: bool) -> Result<Self> {
        inner.wait_until_ready()?;
        Ok(Self {
            address: inner.address()?,
            others: Vec::new(),
            shuts_down,
            inner,
        })
    }

    /// Starts another server of the same program without JetStream.
    ///
    /// # Errors
    /// It does not start.
    pub fn beside(&self, config: &str) -> Result<Self> {
        let program = Program {
            path: self.inner.launcher.program.clone(),
            shuts_down: self.shuts_down,
            ..Program::default()
        };
        Self::start(&program, false, config)
    }

    /// The address that follows `kind` in the log.
    ///
    /// # Errors
    /// No such line appears in time.
    pub fn listening(&self, kind: &str) -> Result<SocketAddr> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        while Instant::now() < deadline {
            let log = self.log();
            let found = log.lines().find_map(|line| line.split_once(kind));
            if let Some(address) = found.and_then(|(_, address)| address.trim().parse().ok()) {
                return Ok(address);
            }
            sleep(POLL_INTERVAL);
        }
        bail!("nobody listens for {kind}\n{}", self.log())
    }

    /// Kills the server and the rest of its cluster, and starts them again on the same stores.
    ///
    /// # Errors
    /// It does not start again.
    pub fn kill_and_start(&self) -> Result<Self> {
        self.members().for_each(|member| member.inner.process().kill());
        let start = |member: &Self| Self::when_ready(member.inner.respawn()?, self.shuts_down);
        let mut first = start(self)?;
        first.others = self.others.iter().map(start).collect::<Result<_>>()?;
        Ok(first)
    }

    pub(crate) fn signal_member(&self, n: u32, signal: Signal) -> Result<()> {
        let member = self.members().nth(n.try_into()?).unwrap_or(self);
        Ok(member.inner.process().signal(signal)?)
    }

    /// Whether `/healthz` of all servers of its cluster succeeds.
    pub(crate) fn is_healthy(&self) -> bool {
        let ask = |member: &Self| {
            let mut socket =
                TcpStream::connect(member.inner.url_of("monitoring")?.rsplit('/').next()?).ok()?;
            socket.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").ok()?;
            std::io::read_to_string(socket).ok()
        };
        self.members()
            .all(|member| ask(member).is_some_and(|response| response.contains(" 200 ")))
    }

    /// The folders of all servers of its cluster.
    pub(crate) fn folders(&self) -> Vec<PathBuf> {
        self.members()
            .map(|member| member.inner.dir().to_owned())
            .collect()
    }

    /// The most open descriptors of a server of its cluster.
    pub(crate) fn descriptors(&self) -> usize {
        let count = |member: &Self| {
            std::fs::read_dir(format!("/proc/{}/fd", member.inner.process().id())).map_or(0, Iterator::count)
        };
        self.members().map(count).max().unwrap_or(0)
    }

    /// Bytes that the server and the rest of its cluster have read from disk.
    pub(crate) fn read_bytes(&self) -> f64 {
        self.members().map(|s| s.proc_field("io", "read_bytes:")).sum()
    }

    /// Resident memory without mapped files of the largest server of its cluster, in MiB.
    pub(crate) fn private_mib(&self) -> f64 {
        self.members()
            .map(|s| s.proc_field("status", "RssAnon:"))
            .fold(0.0, f64::max)
            / 1024.0
    }

    /// Sends `SIGTERM` and waits for the exit.
    ///
    /// # Errors
    /// It does not run.
    pub fn terminate(&self) -> Result<()> {
        let mut process = self.inner.process();
        process.signal(Signal::TERM)?;
        process.wait()?;
        Ok(())
    }

    /// Its log.
    #[must_use]
    pub fn log(&self) -> String {
        self.inner.log().unwrap_or_default()
    }

    /// The logs of all servers of its cluster.
    #[must_use]
    pub fn all_logs(&self) -> String {
        self.members().map(Self::log).collect()
    }

    pub(crate) fn pid(&self) -> u32 {
        self.inner.process().id()
    }

    /// CPU time used by the server and the rest of its cluster, in microseconds.
    #[must_use]
    pub fn cpu_us(&self) -> f64 {
        self.members().map(|member| cpu_us_of(member.pid())).sum()
    }

    fn proc_field(&self, file: &str, name: &str) -> f64 {
        proc_field_of(self.pid(), file, name)
    }

    /// Bytes that the server and the rest of its cluster have written to disk, or to the page cache on their way there.
    #[must_use]
    pub fn disk_bytes(&self) -> f64 {
        self.members().map(|s| s.proc_field("io", "write_bytes:")).sum()
    }

    /// Peak resident memory of the largest server of its cluster, in MiB.
    #[must_use]
    pub fn peak_mib(&self) -> f64 {
        let peaks = self.members().map(|s| s.proc_field("status", "VmHWM:"));
        peaks.fold(0.0, f64::max) / 1024.0
    }
}
