//! The server process that a transcript runs against, and the further servers that its cases start.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::Result;
use natterjack_launcher::Launcher;

use super::transcript::Header;

/// A running server with its own directory. Dropping it kills the process.
#[derive(Debug)]
pub(super) struct Server {
    inner: natterjack_launcher::Server,
    /// The client address.
    pub(super) address: SocketAddr,
}

impl Server {
    /// Starts `program` on a free loopback port, as the transcript's header asks.
    pub(super) fn start(program: &Path, header: &Header) -> Result<Self> {
        Self::launch(Launcher {
            args: header.flags.clone(),
            config: (!header.config.is_empty()).then(|| header.config.clone()),
            jetstream: !header.no_jetstream,
            ..Launcher::new(program)
        })
    }

    /// Starts the same program with `config`. Returns its output and exit code, or `<started>`.
    pub(super) fn start_another(&self, config: &[u8]) -> Result<Vec<String>> {
        let mut other = self
            .same_program(format!("{}\n", String::from_utf8_lossy(config)))
            .spawn()?;
        let ready = other.wait_until_ready();
        let Some(code) = other.try_wait()?.and_then(|status| status.code()) else {
            ready?;
            return Ok(vec!["<started>".to_owned()]);
        };
        let log = other.log()?.replace(&format!("{}/", other.dir().display()), "");
        let lines = log.lines().filter(|line| !line.is_empty()).map(str::to_owned);
        Ok(lines.chain([format!("<exit {code}>")]).collect())
    }

    /// Starts the same program with only `config`, in which `<dir>` is the server's directory.
    pub(super) fn start_named(&self, config: &str) -> Result<Self> {
        Self::launch(Launcher {
            port: None,
            ..self.same_program(config.to_owned())
        })
    }

    /// Kills a named server if it runs, and starts it in the same directory.
    pub(super) fn restart(&mut self, config: &str) -> Result<()> {
        self.inner.launcher.config = Some(config.to_owned());
        self.inner.restart()?;
        self.address = self.inner.address()?;
        Ok(())
    }

    /// Replaces the configuration of a named server and signals it.
    pub(super) fn reload(&mut self, config: &str) -> Result<()> {
        Ok(self.inner.reload(config)?)
    }

    pub(super) fn kill(&self) {
        self.inner.process().kill();
    }

    /// The output since the last start.
    pub(super) fn log(&self) -> String {
        self.inner.log().unwrap_or_default()
    }

    fn same_program(&self, config: String) -> Launcher {
        Launcher {
            config: Some(config),
            jetstream: false,
            ..Launcher::new(&self.inner.launcher.program)
        }
    }

    fn launch(launcher: Launcher) -> Result<Self> {
        let inner = launcher.start()?;
        let address = inner.address()?;
        Ok(Self { inner, address })
    }
}
