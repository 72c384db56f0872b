//! A server within another program, on threads of its own.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

use natterjack_broker::ocsp::staple::Stapler;
use natterjack_config::{Command, flags};
use tokio::sync::Notify;

use crate::configuration::ConfigSource;
use crate::error::StartError;
use crate::process::shutdown;
use crate::server::Server;
use crate::startup;
use crate::tools::migrate::Program;

/// The settings of an [`EmbeddedServer`]. By default it serves core NATS on a free port of `127.0.0.1`.
///
/// The methods override the configuration, as flags override the file of the binary.
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct Builder {
    args: Vec<String>,
    file: Option<String>,
    text: Option<String>,
}

impl Builder {
    fn flag(mut self, name: &str, value: impl std::fmt::Display) -> Self {
        self.args.push(format!("--{name}={value}"));
        self
    }

    /// Sets the address that clients connect to; `0.0.0.0` means all addresses.
    pub fn host(self, host: &str) -> Self {
        self.flag("addr", host)
    }

    /// Sets the port that clients connect to; 0 takes a free one.
    pub fn port(self, port: u16) -> Self {
        self.flag("port", if port == 0 { -1 } else { i32::from(port) })
    }

    /// Sets the server's name, which must be unique in a cluster.
    pub fn name(self, name: &str) -> Self {
        self.flag("name", name)
    }

    /// Enables JetStream, with its store in `directory`.
    pub fn jetstream(self, directory: impl AsRef<Path>) -> Self {
        self.flag("jetstream", true)
            .flag("store_dir", directory.as_ref().display())
    }

    /// Takes the configuration from `text`, which is in the format of a configuration file. Replaces an earlier
    /// configuration.
    pub fn config(mut self, text: impl Into<String>) -> Self {
        (self.file, self.text) = (None, Some(text.into()));
        self
    }

    /// Takes the configuration from a file. Replaces an earlier configuration.
    pub fn config_file(mut self, path: impl AsRef<Path>) -> Self {
        (self.file, self.text) = (Some(path.as_ref().display().to_string()), None);
        self
    }

    /// Starts the server, and blocks until its streams are recovered, or imported from nats-server's files, and it
    /// accepts clients.
    ///
    /// # Errors
    /// The server cannot start. It has then released its ports and its store.
    pub fn start(self) -> Result<EmbeddedServer, StartError> {
        let mut flags = match flags::parse(&self.args) {
            Command::Run(flags) => *flags,
            Command::Refused { text, .. } => return Err(StartError::config(text)),
            _ => return Err(StartError::config("the settings do not describe a server")),
        };
        flags.config = self.file;
        let source = ConfigSource::embedded(flags, self.text);
        let (ready, started) = sync_channel(1);
        let thread = std::thread::Builder::new()
            .name("natterjack".into())
            .spawn(move || run(source, &ready))?;
        match started.recv() {
            Ok(handle) => Ok(EmbeddedServer {
                handle,
                thread: Some(thread),
            }),
            // The thread has ended without a server.
            Err(_) => {
                let error = thread.join().ok().and_then(Result::err);
                Err(error.unwrap_or_else(|| io::Error::other("the server panicked during its start").into()))
            }
        }
    }
}

#[derive(Debug)]
struct Handle {
    address: SocketAddr,
    requires_tls: bool,
    monitoring: Option<SocketAddr>,
    shutdown: Arc<Notify>,
    #[cfg(test)]
    broker: std::sync::Weak<natterjack_broker::broker::Broker>,
}

/// A server that runs within this process until it is shut down or dropped.
///
/// It has its own Tokio runtime, so the program may use any runtime or none. It installs no signal handler and no
/// logger: its log lines are [`tracing`] events, and the configuration's logging options have no effect. As in the
/// binary, a panic in a stream's task aborts the process rather than leave the stream unresponsive.
#[derive(Debug)]
#[must_use = "the server stops when this is dropped"]
pub struct EmbeddedServer {
    handle: Handle,
    thread: Option<JoinHandle<Result<(), StartError>>>,
}

impl EmbeddedServer {
    /// Returns the default settings.
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// The address of the client listener.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.handle.address
    }

    /// The URL at which clients on this machine reach the server, such as `nats://127.0.0.1:4222`.
    #[must_use]
    pub fn client_url(&self) -> String {
        let mut address = self.address();
        if address.ip().is_unspecified() {
            address.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        let scheme = if self.handle.requires_tls { "tls" } else { "nats" };
        format!("{scheme}://{address}")
    }

    /// The address of the monitoring listener, if one is configured.
    #[must_use]
    pub const fn monitoring_address(&self) -> Option<SocketAddr> {
        self.handle.monitoring
    }

    /// Makes all streams durable, closes all connections, and releases the ports, the store and the threads. Blocks
    /// until that is done. Dropping the server does the same.
    pub fn shutdown(self) {}
}

impl Drop for EmbeddedServer {
    fn drop(&mut self) {
        self.handle.shutdown.notify_one();
        if let Some(thread) = self.thread.take() {
            // The panic hook has reported a panic already.
            let _stopped = thread.join();
        }
    }
}

/// The server's main thread.
fn run(source: ConfigSource, ready: &SyncSender<Handle>) -> Result<(), StartError> {
    let (options, tls) = source.load().map_err(StartError::config)?;
    let runtime = startup::runtime()?;
    let staplers = runtime.block_on(startup::fetch_staples(&options, &tls))?;
    let server = runtime.block_on(async { startup::prepare(options, tls, source, Program::Embedded) })?;
    let outcome = runtime.block_on(async {
        let outcome = serve(&server, staplers, ready).await;
        shutdown::stop(&server).await;
        outcome
    });
    // Ends every task, and with them the listeners.
    drop(runtime);
    server.release();
    outcome
}

async fn serve(
    server: &Arc<Server>,
    staplers: Vec<Stapler>,
    ready: &SyncSender<Handle>,
) -> Result<(), StartError> {
    let (broker, starting) = (&server.broker, Arc::clone(server));
    let listeners = tokio::task::spawn_blocking(move || startup::recover(&starting)).await;
    let listeners = listeners.map_err(io::Error::other)??;
    let address = listeners.client_address();
    let accepting = startup::accept(server, listeners, staplers)?;
    let _builder_waits = ready.send(Handle {
        address,
        requires_tls: broker.config.load().tls.encryption.is_required(),
        monitoring: server.monitoring.get().copied(),
        shutdown: Arc::clone(&broker.shutdown_requested),
        #[cfg(test)]
        broker: Arc::downgrade(broker),
    });
    broker.shutdown_requested.notified().await;
    accepting.abort();
    Ok(())
}

#[cfg(test)]
mod tests;
