//! A server process with a temporary directory for its configuration, store, log and ports file.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::{Process, Signal};

const CONFIG_FILE: &str = "server.conf";
const LOG_FILE: &str = "server.log";
const STDERR_FILE: &str = "stderr";
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Lines at the end of the log that an error message includes.
const TAIL_LINES: usize = 40;

/// Where a server's log goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Log {
    /// To standard error, which is captured together with standard output.
    Output,
    /// To standard error. Standard output is discarded.
    Stderr,
    /// To a file, with `-l`. Standard output is discarded.
    File,
}

/// How to start a server. In `args` and `config`, `<dir>` stands for the server's directory.
#[derive(Debug, Clone)]
pub struct Launcher {
    /// The executable.
    pub program: PathBuf,
    /// Flags to add after the launcher's own.
    pub args: Vec<String>,
    /// Text of the configuration file.
    pub config: Option<String>,
    /// Whether to enable JetStream, with its store in `<dir>/store`.
    pub jetstream: bool,
    /// Client port on loopback; -1 lets the server choose. With `None`, the configuration decides where it listens.
    pub port: Option<i32>,
    /// Where the log goes.
    pub log: Log,
    /// Whether `<dir>` is the working directory.
    pub runs_in_dir: bool,
    /// Additional environment variables.
    pub env: Vec<(String, String)>,
    /// Shell commands to run before the shell executes the server, such as `ulimit -n 100`.
    pub prelude: Option<String>,
    /// Time allowed until the server accepts clients.
    pub start_timeout: Duration,
}

impl Launcher {
    /// Settings for `program` with JetStream, on a free port.
    pub fn new(program: impl Into<PathBuf>) -> Self {
        Self {
            program: program.into(),
            args: Vec::new(),
            config: None,
            jetstream: true,
            port: Some(-1),
            log: Log::Output,
            runs_in_dir: false,
            env: Vec::new(),
            prelude: None,
            start_timeout: Duration::from_secs(20),
        }
    }

    /// Starts the server and waits until it accepts clients.
    ///
    /// # Errors
    /// It cannot be started, exits, or is not ready in time.
    pub fn start(self) -> io::Result<Server> {
        let mut server = self.spawn()?;
        server.wait_until_ready()?;
        Ok(server)
    }

    /// Starts the server without waiting for it.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn spawn(self) -> io::Result<Server> {
        self.spawn_in(Arc::new(TempDir::with_prefix("natterjack-tests-")?))
    }

    fn spawn_in(self, dir: Arc<TempDir>) -> io::Result<Server> {
        let process = Process::spawn(&mut self.command(dir.path())?)?;
        Ok(Server {
            process: Mutex::new(process),
            launcher: self,
            ports: String::new(),
            dir,
        })
    }

    fn command(&self, dir: &Path) -> io::Result<Command> {
        let mut command = Command::new(&self.program);
        if let Some(prelude) = &self.prelude {
            let script = format!("{prelude} && exec \"$0\" \"$@\"");
            command = Command::new("sh");
            command.arg("-c").arg(script).arg(&self.program);
        }
        if let Some(port) = self.port {
            command.args(["-a", "127.0.0.1", "-p", &port.to_string()]);
        }
        command.arg("--ports_file_dir").arg(dir);
        if self.log == Log::File {
            command.arg("-l").arg(dir.join(LOG_FILE));
        }
        if self.jetstream {
            command.args(["-js", "-sd"]).arg(dir.join("store"));
        }
        if let Some(config) = &self.config {
            command.arg("-c").arg(write_config(dir, config)?);
        }
        if self.runs_in_dir {
            command.current_dir(dir);
        }
        command.args(self.args.iter().map(|arg| expand(arg, dir)));
        command.envs(self.env.iter().cloned());
        let stderr = File::create(dir.join(STDERR_FILE))?;
        let stdout = match self.log {
            Log::Output => stderr.try_clone()?.into(),
            Log::Stderr | Log::File => Stdio::null(),
        };
        command.stdout(stdout).stderr(stderr);
        Ok(command)
    }
}

/// A started server. Dropping it kills the process and removes the directory.
#[derive(Debug)]
pub struct Server {
    // Declared before `dir`, so that the process is killed before its files are removed.
    process: Mutex<Process>,
    /// Settings of the next start.
    pub launcher: Launcher,
    /// Contents of the ports file, once the server is ready.
    ports: String,
    dir: Arc<TempDir>,
}

impl Server {
    /// The process, for signals and its exit status.
    pub fn process(&self) -> MutexGuard<'_, Process> {
        self.process.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The server's directory.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The client URL; empty until the server is ready.
    pub fn url(&self) -> &str {
        self.url_of("nats").unwrap_or_default()
    }

    /// The URL of a listener, by its key in the ports file: `nats`, `monitoring`, `websocket`, `cluster` or `leafnodes`.
    pub fn url_of(&self, listener: &str) -> Option<&str> {
        first_url(&self.ports, listener)
    }

    /// The client address.
    ///
    /// # Errors
    /// The server is not ready, or its URL has a host name.
    pub fn address(&self) -> io::Result<SocketAddr> {
        let address = self
            .url()
            .split_once("://")
            .and_then(|(_, rest)| rest.parse().ok());
        address.ok_or_else(|| io::Error::other(format!("no address in {:?}", self.url())))
    }

    /// The ports file of the current process, whatever the name of its executable.
    pub fn ports_file(&self) -> Option<PathBuf> {
        let suffix = format!("_{}.ports", self.process().id());
        let entries = std::fs::read_dir(self.dir()).ok()?.flatten();
        entries
            .map(|entry| entry.path())
            .find(|path| path.to_string_lossy().ends_with(&suffix))
    }

    /// Reads the log. A log file covers all starts, captured output only the last.
    ///
    /// # Errors
    /// The server has not created its log file.
    pub fn log(&self) -> io::Result<String> {
        match self.launcher.log {
            Log::File => self.read(LOG_FILE),
            Log::Output | Log::Stderr => self.read(STDERR_FILE),
        }
    }

    /// Standard error and the log file, for a failure report.
    pub fn diagnostics(&self) -> String {
        [STDERR_FILE, LOG_FILE]
            .iter()
            .filter_map(|name| Some(format!("{name}:\n{}\n", self.read(name).ok()?)))
            .collect()
    }

    /// The last lines of [`Server::diagnostics`].
    pub fn log_tail(&self) -> String {
        let text = self.diagnostics();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
    }

    fn read(&self, name: &str) -> io::Result<String> {
        Ok(String::from_utf8_lossy(&std::fs::read(self.dir().join(name))?).into_owned())
    }

    /// Checks once whether the server accepts clients, which it shows by writing its ports file.
    ///
    /// # Errors
    /// The server has exited.
    pub fn poll_ready(&mut self) -> io::Result<bool> {
        let text = self
            .ports_file()
            .and_then(|path| std::fs::read_to_string(path).ok());
        // The file may be only partly written.
        if let Some(text) = text.filter(|text| text.trim_end().ends_with('}')) {
            self.ports = text;
            return Ok(true);
        }
        match self.try_wait()? {
            Some(status) => Err(io::Error::other(format!("the server ended with {status}"))),
            None => Ok(false),
        }
    }

    /// Blocks until the server accepts clients.
    ///
    /// # Errors
    /// It exits, or is not ready in time. The message ends with its log.
    pub fn wait_until_ready(&mut self) -> io::Result<()> {
        let deadline = Instant::now() + self.launcher.start_timeout;
        let reason = loop {
            match self.poll_ready() {
                Ok(true) => return Ok(()),
                // Poll: the ports file is the only sign of readiness.
                Ok(false) if Instant::now() < deadline => std::thread::sleep(POLL_INTERVAL),
                Ok(false) => break format!("not ready after {:?}", self.launcher.start_timeout),
                Err(error) => break error.to_string(),
            }
        };
        let program = self.launcher.program.display();
        Err(io::Error::other(format!(
            "{program}: {reason}\n{}",
            self.log_tail()
        )))
    }

    /// Returns the exit status, or `None` while the server runs.
    ///
    /// # Errors
    /// The system call fails.
    pub fn try_wait(&self) -> io::Result<Option<ExitStatus>> {
        self.process().try_wait()
    }

    /// Rewrites the configuration file and sends `SIGHUP`, without waiting for the reload.
    ///
    /// # Errors
    /// The file cannot be written, or the server has exited.
    pub fn reload(&mut self, config: &str) -> io::Result<()> {
        self.launcher.config = Some(config.to_owned());
        write_config(self.dir(), config)?;
        self.process().signal(Signal::HUP)
    }

    /// Kills the server and starts another in the same directory, without waiting for it.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn respawn(&self) -> io::Result<Self> {
        self.process().kill();
        if let Some(stale) = self.ports_file() {
            std::fs::remove_file(stale)?;
        }
        self.launcher.clone().spawn_in(Arc::clone(&self.dir))
    }

    /// Kills the server, starts it again with the same files and client port, and waits until it accepts clients.
    ///
    /// # Errors
    /// As [`Launcher::start`].
    pub fn restart(&mut self) -> io::Result<()> {
        if self.launcher.port.is_some() {
            self.launcher.port = Some(self.address()?.port().into());
        }
        *self = self.respawn()?;
        self.wait_until_ready()
    }
}

fn expand(text: &str, dir: &Path) -> String {
    text.replace("<dir>", &dir.to_string_lossy())
}

fn write_config(dir: &Path, config: &str) -> io::Result<PathBuf> {
    let path = dir.join(CONFIG_FILE);
    std::fs::write(&path, expand(config, dir))?;
    Ok(path)
}

/// The first URL of `listener` in a ports file, which is a JSON object of lists of URLs.
fn first_url<'a>(ports: &'a str, listener: &str) -> Option<&'a str> {
    let (_, rest) = ports.split_once(&format!("\"{listener}\""))?;
    let list = rest
        .trim_start()
        .strip_prefix(':')?
        .trim_start()
        .strip_prefix('[')?;
    Some(list.trim_start().strip_prefix('"')?.split_once('"')?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_read_from_a_ports_file() {
        let ports =
            r#"{"nats":["nats://[::1]:1","nats://b:2"],"cluster":[], "monitoring": [ "http://a:3" ]}"#;
        assert_eq!(first_url(ports, "nats"), Some("nats://[::1]:1"));
        assert_eq!(first_url(ports, "monitoring"), Some("http://a:3"));
        assert_eq!(first_url(ports, "cluster"), None);
        assert_eq!(first_url(ports, "websocket"), None);
    }

    #[test]
    fn an_early_exit_is_reported_with_the_output() {
        let launcher = Launcher {
            prelude: Some("echo no such flag >&2; exit 3".to_owned()),
            ..Launcher::new("unused")
        };
        let error = launcher.start().unwrap_err().to_string();
        assert!(
            error.contains("exit status: 3") && error.contains("no such flag"),
            "{error}"
        );
    }
}
