//! A server process of one run: started with an empty store, watched through `/proc`, ended with its value.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::park_timeout;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};

/// Opening a store of ten million messages takes a while.
const READY_WITHIN: Duration = Duration::from_secs(600);
const LOOK_EVERY: Duration = Duration::from_millis(5);
/// A cluster has a leader within this time.
const LEADER_WITHIN: Duration = Duration::from_secs(60);

/// Ports for the routes of three servers, with room behind each: servers listen there for each other as well.
fn free_ports() -> Result<[u16; 3]> {
    for base in (20_000u16..30_000).step_by(10) {
        let is_free = |port: u16| std::net::TcpListener::bind(("127.0.0.1", port)).is_ok();
        let all = [base, base + 3, base + 6];
        if all.iter().all(|port| is_free(*port) && is_free(port + 1)) {
            return Ok(all);
        }
    }
    bail!("no ports are free for a cluster")
}

/// A running server.
#[derive(Debug)]
pub struct Server {
    child: Mutex<Child>,
    directory: Arc<tempfile::TempDir>,
    program: PathBuf,
    arguments: Vec<String>,
    /// The other servers of its cluster.
    others: Vec<Self>,
    /// Where clients connect.
    pub address: SocketAddr,
}

impl Server {
    /// Starts `program` and waits until it listens.
    ///
    /// # Errors
    /// It does not start.
    pub fn start(program: &Path, jetstream: bool, config: &str) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let at = |name: &str| directory.path().join(name).display().to_string();
        let mut arguments: Vec<String> = ["-a", "127.0.0.1", "-p", "-1", "--ports_file_dir"]
            .map(String::from)
            .to_vec();
        arguments.extend([at(""), "-l".into(), at("log")]);
        if jetstream {
            arguments.extend(["-js".into(), "-sd".into(), at("")]);
        }
        if !config.is_empty() {
            std::fs::write(at("conf"), config)?;
            arguments.extend(["-c".into(), at("conf")]);
        }
        Self::spawn(program.to_owned(), arguments, Arc::new(directory))
    }

    /// Starts a cluster of three with JetStream, and waits until somebody leads it. Clients connect to the first.
    ///
    /// # Errors
    /// They do not start, or find no leader.
    pub fn start_three(program: &Path, config: &str) -> Result<Self> {
        let ports = free_ports()?;
        let routes = ports
            .map(|port| format!("\"nats://127.0.0.1:{port}\""))
            .join(", ");
        let mut all = Vec::new();
        for (n, port) in ports.iter().enumerate() {
            let config = format!(
                "server_name: n{n}\n{config}cluster {{ name: BENCH, listen: \"127.0.0.1:{port}\", routes: [{routes}] }}\n"
            );
            all.push(Self::start(program, true, &config)?);
        }
        let deadline = Instant::now() + LEADER_WITHIN;
        let knows = |server: &Self| {
            let log = server.log();
            log.contains("new metadata leader")
                || log.contains("Self is new JetStream cluster metadata leader")
        };
        while !all.iter().all(knows) {
            if Instant::now() > deadline {
                bail!("the cluster has no leader\n{}", all[0].log());
            }
            park_timeout(LOOK_EVERY * 10);
        }
        let mut first = all.remove(0);
        first.others = all;
        Ok(first)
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
        let mut all = std::iter::once(self).chain(&self.others);
        all.nth(number).map(|server| server.address)
    }

    fn spawn(program: PathBuf, arguments: Vec<String>, directory: Arc<tempfile::TempDir>) -> Result<Self> {
        let child = Command::new(&program)
            .args(&arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .with_context(|| format!("cannot start {}", program.display()))?;
        let mut server = Self {
            child: Mutex::new(child),
            directory,
            program,
            arguments,
            others: Vec::new(),
            address: SocketAddr::from(([127, 0, 0, 1], 0)),
        };
        server.address = server.await_port()?;
        Ok(server)
    }

    /// Starts another server of the same program without JetStream.
    ///
    /// # Errors
    /// It does not start.
    pub fn beside(&self, config: &str) -> Result<Self> {
        Self::start(&self.program, false, config)
    }

    /// Where it listens for `kind`, in the words of its log.
    ///
    /// # Errors
    /// It does not.
    pub fn listening(&self, kind: &str) -> Result<SocketAddr> {
        let deadline = Instant::now() + LEADER_WITHIN;
        while Instant::now() < deadline {
            let log = self.log();
            let found = log.lines().find_map(|line| line.split_once(kind));
            if let Some(address) = found.and_then(|(_, address)| address.trim().parse().ok()) {
                return Ok(address);
            }
            park_timeout(LOOK_EVERY);
        }
        bail!("nobody listens for {kind}\n{}", self.log())
    }

    /// Kills it without a word, and starts another on what it leaves behind.
    ///
    /// # Errors
    /// It does not start again.
    pub fn kill_and_start(&self) -> Result<Self> {
        self.end();
        for entry in std::fs::read_dir(self.directory.path())? {
            let path = entry?.path();
            if path.extension().is_some_and(|e| e == "ports") {
                std::fs::remove_file(path)?;
            }
        }
        Self::spawn(
            self.program.clone(),
            self.arguments.clone(),
            Arc::clone(&self.directory),
        )
    }

    /// Asks it to stop, and waits for its exit.
    ///
    /// # Errors
    /// It does not run.
    pub fn terminate(&self) -> Result<()> {
        let mut child = self.child();
        kill_process(Pid::from_child(&child), Signal::TERM)?;
        child.wait()?;
        Ok(())
    }

    fn child(&self) -> MutexGuard<'_, Child> {
        self.child.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn end(&self) {
        let mut child = self.child();
        // One that has ended already has nothing to kill.
        drop(child.kill());
        drop(child.wait());
    }

    fn await_port(&self) -> Result<SocketAddr> {
        let deadline = Instant::now() + READY_WITHIN;
        while Instant::now() < deadline {
            if let Some(address) = self.port()? {
                return Ok(address);
            }
            if let Some(status) = self.child().try_wait()? {
                bail!("the server ended with {status}\n{}", self.log());
            }
            park_timeout(LOOK_EVERY);
        }
        bail!("the server does not listen\n{}", self.log())
    }

    fn port(&self) -> Result<Option<SocketAddr>> {
        for entry in std::fs::read_dir(self.directory.path())? {
            let path = entry?.path();
            if path.extension().is_some_and(|e| e == "ports") {
                let Ok(ports) = serde_json::from_slice::<serde_json::Value>(&std::fs::read(&path)?) else {
                    return Ok(None);
                };
                let url = ports.pointer("/nats/0").and_then(serde_json::Value::as_str);
                let address = url.and_then(|u| u.split_once("://"));
                return Ok(address.and_then(|(_, address)| address.parse().ok()));
            }
        }
        Ok(None)
    }

    /// Its log.
    #[must_use]
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
    }

    fn proc_file(&self, name: &str) -> String {
        std::fs::read_to_string(format!("/proc/{}/{name}", self.child().id())).unwrap_or_default()
    }

    /// Processor time it has used, and the others of its cluster, microseconds.
    #[must_use]
    pub fn cpu_us(&self) -> f64 {
        self.own_cpu_us() + self.others.iter().map(Self::own_cpu_us).sum::<f64>()
    }

    fn own_cpu_us(&self) -> f64 {
        let stat = self.proc_file("stat");
        let fields = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
        let ticks: f64 = fields
            .split_whitespace()
            .skip(11)
            .take(2)
            .filter_map(|f| f.parse::<f64>().ok())
            .sum();
        // A tick has been ten milliseconds on every Linux there is.
        ticks * 10_000.0
    }

    fn memory_mib(&self, name: &str) -> f64 {
        let status = self.proc_file("status");
        let line = status.lines().find_map(|l| l.strip_prefix(name));
        let kib = line.and_then(|l| l.trim().trim_end_matches(" kB").parse::<f64>().ok());
        kib.unwrap_or(0.0) / 1024.0
    }

    /// The most memory it held, MiB.
    #[must_use]
    pub fn peak_mib(&self) -> f64 {
        self.memory_mib("VmHWM:")
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.end();
    }
}
