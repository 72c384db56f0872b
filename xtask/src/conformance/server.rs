//! A server process for one transcript file: started, awaited, ended. Never outlives its value.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};

use super::transcript::Header;

const READY_WITHIN: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// A running server with its own directory.
#[derive(Debug)]
pub(super) struct Server {
    program: PathBuf,
    child: Child,
    directory: tempfile::TempDir,
    /// Where clients connect.
    pub(super) address: SocketAddr,
}

impl Server {
    /// Starts `program` on a free port of the loopback address and waits until it says which.
    pub(super) fn start(program: &Path, header: &Header) -> Result<Self> {
        let mut server = Self::spawn(program, header)?;
        server.address = server.wait_until_ready()?;
        Ok(server)
    }

    /// Starts the same program once more, with `config`; gives its exit code and output, or `<started>`.
    pub(super) fn start_another(&self, config: &[u8]) -> Result<Vec<String>> {
        let header = Header {
            config: format!("{}\n", String::from_utf8_lossy(config)),
            no_jetstream: true,
            ..Header::default()
        };
        let mut other = Self::spawn(&self.program, &header)?;
        let ready = other.wait_until_ready();
        let Some(code) = other.child.try_wait()?.and_then(|status| status.code()) else {
            return ready.map(|_| vec!["<started>".to_owned()]);
        };
        let at = other.directory.path();
        let log = other.log().replace(&format!("{}/", at.display()), "");
        let lines = log.lines().filter(|line| !line.is_empty()).map(str::to_owned);
        Ok(lines.chain([format!("<exit {code}>")]).collect())
    }

    /// Starts the same program with nothing but `config`, in which `<dir>` is the server's directory.
    pub(super) fn start_named(&self, config: &str) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let child = spawn_configured(&self.program, directory.path(), config)?;
        let mut server = Self::of(&self.program, child, directory);
        server.address = server.wait_until_ready()?;
        Ok(server)
    }

    /// Kills a named server if it runs, and starts it in the same directory.
    pub(super) fn restart(&mut self, config: &str) -> Result<()> {
        self.kill();
        if let Some(stale) = ports_file(self.directory.path()) {
            std::fs::remove_file(stale)?;
        }
        self.child = spawn_configured(&self.program, self.directory.path(), config)?;
        self.address = self.wait_until_ready()?;
        Ok(())
    }

    /// Replaces the configuration of a named server and signals it.
    pub(super) fn reload(&self, config: &str) -> Result<()> {
        write_config(self.directory.path(), config)?;
        Ok(kill_process(Pid::from_child(&self.child), Signal::HUP)?)
    }

    pub(super) fn kill(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }

    /// The output since the last start.
    pub(super) fn log(&self) -> String {
        let bytes = std::fs::read(self.directory.path().join("log")).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    fn spawn(program: &Path, header: &Header) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let at = directory.path();
        let mut command = command(program, at)?;
        command.args(["-a", "127.0.0.1", "-p", "-1"]).args(&header.flags);
        if !header.no_jetstream {
            command.arg("-js").arg("-sd").arg(at);
        }
        if !header.config.is_empty() {
            command.arg("-c").arg(write_config(at, &header.config)?);
        }
        let child = command
            .spawn()
            .with_context(|| format!("cannot start {}", program.display()))?;
        Ok(Self::of(program, child, directory))
    }

    fn of(program: &Path, child: Child, directory: tempfile::TempDir) -> Self {
        Self {
            program: program.to_owned(),
            child,
            directory,
            address: SocketAddr::from(([127, 0, 0, 1], 0)),
        }
    }

    fn wait_until_ready(&mut self) -> Result<SocketAddr> {
        let deadline = Instant::now() + READY_WITHIN;
        while Instant::now() < deadline {
            if let Some(address) = listening_on(self.directory.path()) {
                return Ok(address);
            }
            if self.child.try_wait()?.is_some() {
                break;
            }
            std::thread::park_timeout(LOOK_EVERY);
        }
        let log = self.log();
        let tail: Vec<&str> = log.lines().rev().take(10).collect();
        let tail: Vec<&str> = tail.into_iter().rev().collect();
        bail!(
            "{} did not get ready:\n{}",
            self.program.display(),
            tail.join("\n")
        )
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

/// `program` with its log and ports file in `directory`.
fn command(program: &Path, directory: &Path) -> Result<Command> {
    let log = std::fs::File::create(directory.join("log"))?;
    let mut command = Command::new(program);
    command.arg("--ports_file_dir").arg(directory);
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    Ok(command)
}

fn spawn_configured(program: &Path, directory: &Path, config: &str) -> Result<Child> {
    let file = write_config(directory, config)?;
    Ok(command(program, directory)?.arg("-c").arg(file).spawn()?)
}

fn write_config(directory: &Path, config: &str) -> Result<PathBuf> {
    let file = directory.join("server.conf");
    std::fs::write(&file, config.replace("<dir>", &directory.to_string_lossy()))?;
    Ok(file)
}

fn ports_file(directory: &Path) -> Option<PathBuf> {
    std::fs::read_dir(directory)
        .ok()?
        .filter_map(|e| e.ok().map(|e| e.path()))
        .find(|p| p.extension().is_some_and(|e| e == "ports"))
}

/// The address in the ports file, once it is there and complete.
fn listening_on(directory: &Path) -> Option<SocketAddr> {
    let file = ports_file(directory)?;
    let json: serde_json::Value = serde_json::from_str(&std::fs::read_to_string(file).ok()?).ok()?;
    let url = json["nats"][0].as_str()?;
    url.strip_prefix("nats://")?.parse().ok()
}
