//! An asynchronous interface to the launcher's server: start, signals, reload, restart and monitoring pages.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use natterjack_launcher::{Launcher, Log, Signal};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::{Outcome, eventually, server_binary, wait, within};

/// Time allowed until the client port is open, on a busy machine and with a store to recover.
const START_LIMIT: Duration = Duration::from_secs(20);
/// Time allowed for a clean shutdown.
const END_LIMIT: Duration = Duration::from_secs(15);

/// How to start a server; the default is the binary under test, JetStream on, no configuration file.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Flags to add after the launcher's own.
    pub args: Vec<String>,
    /// Text of a configuration file, given with `-c`.
    pub config: Option<String>,
    /// Another executable than the one under test, such as a link to it.
    pub executable: Option<PathBuf>,
    /// Whether the server uses one worker thread, so that per-thread memory does not vary between runs.
    pub one_thread: bool,
    /// Whether the log goes to standard error, as in a container.
    pub logs_to_stderr: bool,
    /// Shell commands to run before the shell executes the server, such as `ulimit -n 100`.
    pub prelude: Option<String>,
    /// Whether to omit the JetStream flags, and run the server in its own folder.
    pub bare: bool,
}

/// A running server with its own store folder and log.
#[derive(Debug)]
pub struct Server(natterjack_launcher::Server);

impl Server {
    /// Starts the binary under test with JetStream.
    ///
    /// # Errors
    /// No binary, an early exit, or no open port in time.
    pub async fn start() -> Outcome<Self> {
        Self::launch(Options::default()).await
    }

    /// Starts the binary under test with a configuration file.
    ///
    /// # Errors
    /// As [`Server::start`].
    pub async fn with_config(config: &str) -> Outcome<Self> {
        Self::launch(Options {
            config: Some(config.to_owned()),
            ..Options::default()
        })
        .await
    }

    /// Starts a server as the options say.
    ///
    /// # Errors
    /// As [`Server::start`].
    pub async fn launch(options: Options) -> Outcome<Self> {
        // The workspace enables two providers, so rustls cannot choose one for async-nats. Only the first call counts.
        drop(tokio_rustls::rustls::crypto::aws_lc_rs::default_provider().install_default());
        let one_thread = ("TOKIO_WORKER_THREADS".to_owned(), "1".to_owned());
        let launcher = Launcher {
            args: options.args,
            config: options.config,
            jetstream: !options.bare,
            runs_in_dir: options.bare,
            log: if options.logs_to_stderr {
                Log::Stderr
            } else {
                Log::File
            },
            env: options.one_thread.then_some(one_thread).into_iter().collect(),
            prelude: options.prelude,
            ..Launcher::new(options.executable.map_or_else(server_binary, Ok)?)
        };
        let mut server = Self(launcher.spawn()?);
        server.await_port().await?;
        Ok(server)
    }

    /// Where clients connect, as a URL.
    #[must_use]
    pub fn url(&self) -> &str {
        self.0.url()
    }

    /// Where clients connect, as host and port.
    #[must_use]
    pub fn address(&self) -> &str {
        self.url().split_once("//").map_or("", |(_, address)| address)
    }

    /// The folder with store, log and ports file.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.0.dir()
    }

    /// A client connected to this server.
    ///
    /// # Errors
    /// The connection is refused.
    pub async fn client(&self) -> Outcome<async_nats::Client> {
        Ok(async_nats::connect(self.url()).await?)
    }

    /// A JetStream context on a new connection.
    ///
    /// # Errors
    /// As [`Server::client`].
    pub async fn jetstream(&self) -> Outcome<async_nats::jetstream::Context> {
        Ok(async_nats::jetstream::new(self.client().await?))
    }

    /// The log so far, over all starts.
    ///
    /// # Errors
    /// There is no log file.
    pub fn log(&self) -> Outcome<String> {
        Ok(self.0.log()?)
    }

    /// The name of the ports file of the running process.
    ///
    /// # Errors
    /// The process has ended or wrote no such file.
    pub fn ports_file_name(&self) -> Outcome<String> {
        let path = self.0.ports_file().ok_or("no ports file")?;
        Ok(path
            .file_name()
            .ok_or("no file name")?
            .to_string_lossy()
            .into_owned())
    }

    /// Fetches a monitoring page, including the HTTP header. The configuration must open the port (`http_port: -1`).
    ///
    /// # Errors
    /// There is no monitoring port, or the response is incomplete.
    pub async fn page(&self, path: &str) -> Outcome<String> {
        self.page_for("tests", path).await
    }

    /// The same with `agent` as the user agent.
    ///
    /// # Errors
    /// As [`Server::page`].
    pub async fn page_for(&self, agent: &str, path: &str) -> Outcome<String> {
        let url = self.0.url_of("monitoring");
        let address = url.and_then(|url| url.strip_prefix("http://"));
        let address = address.ok_or("no monitoring port")?.parse()?;
        get_for(address, agent, path, START_LIMIT).await
    }

    /// Whether the process still runs.
    ///
    /// # Errors
    /// The system call fails.
    pub fn is_running(&mut self) -> Outcome<bool> {
        Ok(self.0.try_wait()?.is_none())
    }

    /// Sends a signal without waiting for its effect.
    ///
    /// # Errors
    /// The process has already ended.
    pub fn signal(&self, signal: Signal) -> Outcome {
        Ok(self.0.process().signal(signal)?)
    }

    /// Waits for the process to end.
    ///
    /// # Errors
    /// It still runs at the deadline.
    pub async fn ended(&mut self, limit: Duration) -> Outcome<ExitStatus> {
        eventually("the end of the server", limit, || async {
            Ok(self.0.try_wait()?)
        })
        .await
    }

    /// Kills the process as `kill -9` does and waits until it is gone.
    ///
    /// # Errors
    /// It has already ended.
    pub async fn kill(&mut self) -> Outcome {
        self.signal(Signal::KILL)?;
        self.ended(END_LIMIT).await?;
        Ok(())
    }

    /// `SIGINT`, and how the process ended.
    ///
    /// # Errors
    /// It has already ended, or does not end in time.
    pub async fn interrupt(&mut self) -> Outcome<ExitStatus> {
        self.signal(Signal::INT)?;
        self.ended(END_LIMIT).await
    }

    /// `SIGTERM`, and how the process ended.
    ///
    /// # Errors
    /// It has already ended, or does not end in time.
    pub async fn terminate(&mut self) -> Outcome<ExitStatus> {
        self.signal(Signal::TERM)?;
        self.ended(END_LIMIT).await
    }

    /// Stops the server, and gives it the store in the archive `path`.
    ///
    /// # Errors
    /// The server does not stop cleanly, or the archive cannot be unpacked.
    pub async fn replace_store(&mut self, path: &Path) -> Outcome {
        if !self.terminate().await?.success() {
            return Err("the server has not stopped cleanly".into());
        }
        let store = self.dir().join("store");
        std::fs::remove_dir_all(&store)?;
        std::fs::create_dir(&store)?;
        let unpacked = std::process::Command::new("tar")
            .arg("-xJf")
            .arg(path)
            .arg("-C")
            .arg(&store)
            .status()?;
        if !unpacked.success() {
            return Err(format!("tar cannot unpack {}", path.display()).into());
        }
        Ok(())
    }

    /// Sets the configuration for the next start.
    pub fn reconfigure(&mut self, config: &str) {
        self.0.launcher.config = Some(config.to_owned());
    }

    /// Reloads the server with another configuration, and waits until it logs the reload. The next start uses it too.
    ///
    /// # Errors
    /// It is refused, or takes longer than a start may.
    pub async fn reload(&mut self, config: &str) -> Outcome {
        let said = |log: &str| {
            log.matches("[INF] Reloaded server configuration (sha256:")
                .count()
        };
        let before = said(&self.log()?);
        self.0.reload(config)?;
        eventually("the reload", START_LIMIT, || async {
            Ok((said(&self.log()?) > before).then_some(()))
        })
        .await
    }

    /// Starts again on the same store; a process that still runs is killed first.
    ///
    /// # Errors
    /// As [`Server::start`].
    pub async fn restart(&mut self) -> Outcome {
        self.0 = self.0.respawn()?;
        self.await_port().await
    }

    /// Waits until the server accepts clients, without blocking the test's other tasks.
    async fn await_port(&mut self) -> Outcome {
        let ready = eventually("the ports file of the server", START_LIMIT, || {
            let ready = self.0.poll_ready();
            async move { Ok(ready?.then_some(())) }
        })
        .await;
        ready.map_err(|error| format!("{error}\n{}", self.0.diagnostics()).into())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The directory is about to be removed, so save the log in case the test fails.
        wait::keep_log(self.0.diagnostics());
    }
}

/// Returns `count` ports that no other test uses.
///
/// # Errors
/// Too few ports are free.
pub fn free_ports(count: usize) -> Outcome<Vec<u16>> {
    Ok(natterjack_launcher::free_ports(count)?)
}

/// Fetches a monitoring page from `address`, including the HTTP header.
///
/// # Errors
/// The connection fails, or the response is not complete within `limit`.
pub async fn get(address: SocketAddr, path: &str, limit: Duration) -> Outcome<String> {
    get_for(address, "tests", path, limit).await
}

async fn get_for(address: SocketAddr, agent: &str, path: &str, limit: Duration) -> Outcome<String> {
    // HTTP/1.0 rules out a chunked body.
    let request = format!("GET {path} HTTP/1.0\r\nHost: localhost\r\nUser-Agent: {agent}\r\n\r\n");
    within("a page", limit, async {
        let mut connection = TcpStream::connect(address).await?;
        connection.write_all(request.as_bytes()).await?;
        let mut answer = Vec::new();
        connection.read_to_end(&mut answer).await?;
        Ok(String::from_utf8_lossy(&answer).into_owned())
    })
    .await
}
