//! The steps of a start, which the binary and an embedded server share: [`prepare`], [`recover`] and [`accept`].

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_broker::account::remote_connections;
use natterjack_broker::active_config::{ActiveConfig, tls_renewal};
use natterjack_broker::broker::Broker;
use natterjack_broker::link::{gateway, leaf, route};
use natterjack_broker::login::oidc;
use natterjack_broker::ocsp::staple::Stapler;
use natterjack_broker::{ocsp, operator, system};
use natterjack_config::Options;
use natterjack_config::operator::Resolver;
use natterjack_frontend::{client, websocket};
use natterjack_jetstream_server::storage;
use natterjack_mqtt_server as mqtt;
use natterjack_net::listen::{self, Listener};
use natterjack_net::tls::LoadedTls;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use crate::configuration::ConfigSource;
use crate::error::StartError;
use crate::process::ports;
use crate::server::Server;
use crate::system_api::{requests, stats};
use crate::tools::migrate::{Program, Swap};
use crate::{banner, monitor, reload};

/// The bound ports of clients, which accept no connection yet.
pub(crate) struct Listeners {
    clients: Listener,
    websockets: Option<Listener>,
}

impl Listeners {
    pub(crate) const fn client_address(&self) -> std::net::SocketAddr {
        self.clients.address
    }
}

pub(crate) fn runtime() -> io::Result<Runtime> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    storage::inline_commit::install_hooks(&mut builder);
    builder.enable_all().build()
}

/// Fetches the OCSP status of the server's certificates, where stapling is configured.
pub(crate) async fn fetch_staples(options: &Options, tls: &LoadedTls) -> Result<Vec<Stapler>, StartError> {
    let staplers = ocsp::staple::enable(options, tls).await;
    staplers.map_err(|error| StartError::Ocsp(error.into()))
}

/// Creates the server and applies its configuration. Opens no port and no store.
pub(crate) fn prepare(
    mut options: Options,
    tls: LoadedTls,
    source: ConfigSource,
    program: Program,
) -> Result<Arc<Server>, StartError> {
    let remarks = std::mem::take(&mut options.remarks);
    let server = Server::new(options.clone(), source)?;
    let broker = &server.broker;
    let handlers = requests::Handlers(Arc::downgrade(&server));
    let _already_set = broker.request_handlers.set(Box::new(handlers));
    let _already_set = server.jetstream_host.store_check.set(Box::new(Swap(program)));
    reload::prepare_tls(broker, &tls);
    let config = ActiveConfig::serving(broker.options.clone(), tls.clients);
    config.log_login_warnings();
    broker.config.store(Arc::new(config));
    if let Some(cluster) = options.cluster {
        route::init(broker, cluster, tls.routes);
    }
    if let Some(gateways) = options.gateways {
        gateway::init(broker, gateways, tls.gateways);
    }
    leaf::init(broker, options.leafnodes, tls.leafnodes);
    broker.accounts.apply_imports(&options.links);
    remarks.iter().for_each(|line| tracing::warn!("{line}"));
    prepare_operators(broker, options.operators.resolver)?;
    Ok(server)
}

/// In operator mode, starts the account resolver and the expiry of imports.
fn prepare_operators(broker: &Arc<Broker>, resolver: Option<Resolver>) -> Result<(), StartError> {
    let config = broker.config.load();
    let Some(trust) = &config.trust else {
        return Ok(());
    };
    broker.accounts.set_tags_from_jwts(trust);
    if let Some(resolver) = resolver {
        operator::store_preloaded(trust, &resolver).map_err(StartError::config)?;
        if let Resolver::Cache(folder) = &resolver {
            tracing::info!("Managing some jwt in exclusive directory {}", folder.dir);
        }
        if let Resolver::Full(folder) = &resolver {
            tracing::info!("Managing all jwt in exclusive directory {}", folder.dir);
            tokio::spawn(operator::sync_periodically(Arc::clone(broker), folder.clone()));
        }
        let _already_set = broker.operator.resolver.set(resolver);
    }
    tokio::spawn(operator::expire_imports(Arc::clone(broker)));
    Ok(())
}

/// Starts monitoring, JetStream and MQTT, and binds the client ports. Blocks while streams are recovered from disk.
pub(crate) fn recover(server: &Arc<Server>) -> Result<Listeners, StartError> {
    let broker = &server.broker;
    banner::log_server(broker);
    if let Some(path) = &broker.options.pid_file {
        ports::write_pid(path)
            .map_err(|error| io::Error::other(format!("Could not write pidfile: {error}")))?;
    }
    for account in broker.accounts.all() {
        system::subscribe(broker, &account);
    }
    remote_connections::subscribe_to_reports(broker);
    if !broker.options.no_system_account {
        tokio::spawn(stats::publish_periodically(Arc::clone(server)));
    }
    monitor::start(server).map_err(StartError::listen)?;
    if broker.options.jetstream.enabled {
        let mut accounts = broker.options.accounts.iter();
        if accounts.any(|account| account.name == broker.system_account() && account.jetstream.is_some()) {
            return Err(StartError::config(
                "Not allowed to enable JetStream on the system account",
            ));
        }
        server.jetstream_host.start_peers().map_err(StartError::listen)?;
        server
            .jetstream_host
            .start()
            .map_err(|error| StartError::JetStream(error.into()))?;
    }
    tokio::spawn(monitor::healthz::limit_wait_for_links(Arc::clone(server)));
    tokio::spawn(monitor::console::recorder::run(Arc::clone(server)));
    let _already_set = server.mqtt.set(mqtt::start(broker).map_err(StartError::listen)?);
    let websockets = websocket::listen(broker).map_err(StartError::listen)?;
    let (host, port) = (&broker.options.host, broker.options.port);
    let listener = listen::bind("Client", host, port).map_err(|error| {
        StartError::listen(format!(
            "Error listening on port: {host}:{port}, {:?}",
            error.to_string()
        ))
    })?;
    let _already_set = broker.listening.set(listener.address);
    let address = listen::join_host_port(host, listener.address.port());
    tracing::info!("Listening for client connections on {address}");
    if broker.options.proxy_protocol {
        tracing::info!("PROXY protocol enabled for client connections");
    }
    banner::log_tls(broker);
    Ok(Listeners {
        clients: listener,
        websockets,
    })
}

/// Connects to other servers and accepts clients. Aborting the returned task closes the client ports.
pub(crate) fn accept(
    server: &Server,
    listeners: Listeners,
    staplers: Vec<Stapler>,
) -> Result<JoinHandle<()>, StartError> {
    let broker = &server.broker;
    ocsp::staple::spawn_refresh_tasks(broker, staplers);
    tls_renewal::start(broker);
    oidc::refresh_keys(broker);
    start_links(broker)?;
    operator::fetch_system_account(broker);
    let clients = client::accept::accept(Arc::clone(broker), listeners.clients);
    let websockets = websocket::accept(Arc::clone(broker), listeners.websockets);
    let accepting = tokio::spawn(async {
        tokio::join!(clients, websockets);
    });
    write_ports(server);
    Ok(accepting)
}

/// Starts leaf nodes, gateways and routes, and reports the server ready.
fn start_links(broker: &Arc<Broker>) -> Result<(), StartError> {
    // Routes announce the ports for leaf nodes and gateways, so those are bound first.
    leaf::start(broker).map_err(StartError::listen)?;
    gateway::start(broker).map_err(StartError::listen)?;
    broker.ready.store(true, Ordering::Release);
    tracing::info!("Server is ready");
    route::start(broker).map_err(StartError::listen)
}

/// Writes the ports file, if configured.
fn write_ports(server: &Server) {
    if let Some(folder) = &server.broker.options.ports_file_dir
        && let Err(error) = ports::write_ports(server, folder)
    {
        tracing::error!("{error}");
    }
}
