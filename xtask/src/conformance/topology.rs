//! The named servers that one case starts: their ports, configurations, logs and monitoring pages.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::server::Server;
use super::transcript::Header;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const HTTP_TIMEOUT: Duration = Duration::from_secs(10);
/// Elections and reconnects of nats-server take several seconds.
const CONDITION_TIMEOUT: Duration = Duration::from_secs(30);

/// The servers of one case. Dropping it ends them.
pub(super) struct Topology<'a> {
    first: &'a Server,
    header: &'a Header,
    ports: BTreeMap<String, u16>,
    servers: BTreeMap<String, Server>,
}

impl<'a> Topology<'a> {
    /// Its servers run the same program as `first`.
    pub(super) fn new(first: &'a Server, header: &'a Header) -> Self {
        Self {
            first,
            header,
            ports: BTreeMap::new(),
            servers: BTreeMap::new(),
        }
    }

    /// The ports handed out so far.
    pub(super) fn ports(&self) -> impl Iterator<Item = u16> {
        self.ports.values().copied()
    }

    /// Starts the server `name`, or restarts it on its old store.
    pub(super) fn start(&mut self, name: &str, config: &str) -> Result<()> {
        let config = self.configuration(name, config)?;
        if let Some(server) = self.servers.get_mut(name) {
            return server.restart(&config);
        }
        let server = self.first.start_named(&config)?;
        self.servers.insert(name.to_owned(), server);
        Ok(())
    }

    /// Reloads `name` with `config`; returns whether the server took it.
    pub(super) fn reload(&mut self, name: &str, config: &str) -> Result<bool> {
        let config = self.configuration(name, config)?;
        let server = self.server(name)?;
        let logged_before = server.log().len();
        server.reload(&config)?;
        let mut taken = false;
        let ended = eventually(|| {
            let log = server.log();
            let new = log.get(logged_before..).unwrap_or_default();
            taken = new.contains("Reloaded server configuration");
            Ok(taken || new.contains("Failed to reload"))
        })?;
        anyhow::ensure!(ended, "{name} logged no result of the reload");
        Ok(taken)
    }

    pub(super) fn server(&mut self, name: &str) -> Result<&mut Server> {
        self.servers.get_mut(name).context("no such server")
    }

    /// The body of a monitoring page.
    pub(super) fn page(&mut self, name: &str, path: &str) -> Result<String> {
        let port = self.port(&format!("{name}.http"))?;
        let mut stream = TcpStream::connect(SocketAddr::from((Ipv4Addr::LOCALHOST, port)))?;
        stream.set_read_timeout(Some(HTTP_TIMEOUT))?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        let (_, body) = answer.split_once("\r\n\r\n").context("no HTTP answer")?;
        Ok(body.to_owned())
    }

    /// The whole file of `name`, with definitions and ports filled in.
    fn configuration(&mut self, name: &str, config: &str) -> Result<String> {
        let mut text = format!(
            "server_name: {name}\nlisten: \"127.0.0.1:<port:{name}>\"\nhttp: \"127.0.0.1:<port:{name}.http>\"\n{config}\n"
        );
        // Last first, so that a definition can use earlier ones.
        for (defined, value) in self.header.definitions.iter().rev() {
            text = text.replace(&format!("<{defined}>"), value);
        }
        text = text.replace("<name>", name);
        while let Some((before, rest)) = text.split_once("<port:") {
            let (port, after) = rest.split_once('>').context("`<port:` without `>`")?;
            text = format!("{before}{}{after}", self.port(port)?);
        }
        Ok(text)
    }

    fn port(&mut self, name: &str) -> Result<u16> {
        if let Some(port) = self.ports.get(name) {
            return Ok(*port);
        }
        let port = natterjack_launcher::free_ports(1)?[0];
        self.ports.insert(name.to_owned(), port);
        Ok(port)
    }
}

/// Polls `holds` until it is true; false if it never was.
pub(super) fn eventually(mut holds: impl FnMut() -> Result<bool>) -> Result<bool> {
    let deadline = Instant::now() + CONDITION_TIMEOUT;
    while Instant::now() < deadline {
        if holds()? {
            return Ok(true);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(false)
}
