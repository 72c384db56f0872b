//! Servers for tests. `NATTERJACK_SERVER` names another program, such as nats-server.

/// A running server, gone with its files when it is dropped.
#[derive(Debug)]
pub(crate) struct Server(natterjack_client::Server);

/// Shows the end of the log if the test fails, since the files go with the server.
impl Drop for Server {
    #[expect(clippy::print_stderr, reason = "the test harness shows it with the failure")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("---- a server of this test\n{}", self.0.log());
        }
    }
}

impl Server {
    /// Starts a server with JetStream.
    pub(crate) fn start() -> Self {
        Self::start_with(&[])
    }

    /// Starts a server with JetStream and further flags.
    pub(crate) fn start_with(flags: &[&str]) -> Self {
        let mut builder = natterjack_client::Server::builder();
        for flag in flags {
            builder = builder.arg(flag);
        }
        Self(builder.start().unwrap_or_else(|error| panic!("{error}")))
    }

    /// Starts a server with JetStream and a configuration.
    pub(crate) fn configured(config: &str) -> Self {
        let started = natterjack_client::Server::builder().config(config).start();
        Self(started.unwrap_or_else(|error| panic!("{error}")))
    }

    /// Starts nats-server with a configuration: the program `NATS_PEER` names, or that of `cargo xtask clients`. `None`
    /// where there is neither.
    pub(crate) fn peer(config: &str) -> Option<Self> {
        let installed = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../target/clients/venv/bin/nats-server"
        );
        let program =
            std::env::var_os("NATS_PEER").map_or_else(|| installed.into(), std::path::PathBuf::from);
        if !program.is_file() {
            let note = format!("left out: no nats-server at {}\n", program.display());
            std::io::Write::write_all(&mut std::io::stderr(), note.as_bytes()).unwrap();
            return None;
        }
        let started = natterjack_client::Server::builder()
            .program(program)
            .config(config)
            .start();
        Some(Self(started.unwrap_or_else(|error| panic!("{error}"))))
    }

    /// Where clients connect.
    pub(crate) fn url(&self) -> String {
        self.0.url()
    }
}
