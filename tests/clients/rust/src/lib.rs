//! Starts servers for the test files of async-nats, under the names and with the arguments those files use. The
//! program is the one `NATTERJACK_SERVER` names. Each server has a folder of its own and ends with its value.

use std::path::PathBuf;
use std::process::Command;

use natterjack_launcher::Launcher;

/// A running server.
#[derive(Debug)]
pub struct Server(natterjack_launcher::Server);

/// Servers that know each other.
#[derive(Debug)]
pub struct Cluster {
    /// All of them.
    pub servers: Vec<Server>,
}

/// A server without a configuration file, on a free port.
///
/// # Panics
/// As [`run_server`].
#[must_use]
pub fn run_basic_server() -> Server {
    run_server("")
}

/// A server with the configuration in this file, on a free port; no file where the name is empty.
///
/// # Panics
/// The server does not start.
#[must_use]
pub fn run_server(config: &str) -> Server {
    run_server_with_port(config, None)
}

/// A server with the configuration in this file, on this port.
///
/// # Panics
/// As [`run_server`].
#[must_use]
pub fn run_server_with_port(config: &str, port: Option<&str>) -> Server {
    // The workspace enables two providers, so rustls cannot choose one for the client by itself.
    drop(rustls::crypto::aws_lc_rs::default_provider().install_default());
    let mut launcher = Launcher::new(program());
    launcher.port = Some(port.map_or(-1, |port| port.parse().expect("a port number")));
    // The configuration file decides whether JetStream is on.
    launcher.jetstream = false;
    launcher.args = vec!["-sd".to_owned(), "<dir>".to_owned()];
    if !config.is_empty() {
        launcher.args.extend(["-c".to_owned(), config.to_owned()]);
    }
    Server(launcher.start().unwrap_or_else(|error| panic!("{error}")))
}

/// Three servers that form a cluster.
///
/// # Panics
/// Always: the tests that ask for one are listed as left out.
#[must_use]
pub fn run_cluster(config: &str) -> Cluster {
    panic!("no cluster is started, and one was asked for with {config:?}");
}

/// Tells the server to lead its clients away and end.
///
/// # Panics
/// The order cannot be given.
pub fn set_lame_duck_mode(server: &Server) {
    let order = format!("ldm={}", server.0.process().id());
    let status = Command::new(program()).args(["-sl", &order]).status();
    assert!(status.expect("the order to end").success(), "{order} failed");
}

impl Server {
    /// Where clients connect.
    #[must_use]
    pub fn client_url(&self) -> String {
        // The test certificates are for this name.
        self.0.url().replace("tls://127.0.0.1", "tls://localhost")
    }

    /// The port clients connect to.
    ///
    /// # Panics
    /// The server said no port.
    #[must_use]
    pub fn client_port(&self) -> u16 {
        self.0.address().expect("the client address").port()
    }

    /// Kills the server and starts it again on the same port with what it has stored.
    ///
    /// # Panics
    /// It does not start again.
    pub fn restart(&mut self) {
        self.0.restart().unwrap_or_else(|error| panic!("{error}"));
    }
}

impl Cluster {
    /// Where clients connect to the first server.
    #[must_use]
    pub fn client_url(&self) -> String {
        self.servers.first().map(Server::client_url).unwrap_or_default()
    }
}

fn program() -> PathBuf {
    natterjack_launcher::server_program().expect("the server to test")
}
