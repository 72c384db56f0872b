//! The server's entry point: command line, configuration, start-up, signal handling and shutdown.

use std::io::Write as _;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_broker::account::remote_connections;
use natterjack_broker::active_config::{self, ActiveConfig, tls_renewal};
use natterjack_broker::broker::Broker;
use natterjack_broker::link::{gateway, leaf, route};
use natterjack_broker::ocsp::staple::Stapler;
use natterjack_broker::{ocsp, operator, system};
use natterjack_config::operator::Resolver;
use natterjack_config::{Command, Flags, Settings, USAGE, flags};
use natterjack_frontend::client::accept;
use natterjack_frontend::{mqtt, websocket};
use natterjack_jetstream_server::storage;
use natterjack_jsapi::versioning::NATS_SERVER_VERSION;
use natterjack_net::listen::{self, Listener};
use natterjack_net::log::{self, FATAL, Logger};
use natterjack_net::{descriptors, tls};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::task::JoinHandle;

use crate::configuration::{explain, options, settings};
use crate::process::signal::{self, SignalAction, Signals};
use crate::process::{lame_duck, ports, service_manager, shutdown};
use crate::server::Server;
use crate::system_api::{requests, stats};
use crate::tools::{fsck, migrate};
use crate::{banner, monitor, reload};

/// How the server stopped.
enum Exit {
    /// The shutdown completed.
    Graceful(shutdown::Deadline),
    /// Start-up was interrupted, and may still be running on its thread.
    DuringStart,
}

pub(crate) fn print_stdout(text: &str) {
    let _ignored = writeln!(std::io::stdout().lock(), "{text}");
}

pub(crate) fn print_stderr(text: &str) {
    let _ignored = writeln!(std::io::stderr().lock(), "{text}");
}

/// Runs the server. The first element of `args` is the program name.
#[must_use]
pub fn main(args: &[String]) -> ExitCode {
    if let Some(status) = migrate::command(args.get(1..).unwrap_or_default()) {
        return status;
    }
    match flags::parse(args.get(1..).unwrap_or_default()) {
        Command::Run(flags) => match load_settings(&flags, false) {
            Ok((settings, tls)) => {
                let status = run(settings, tls, &flags);
                log::flush();
                status
            }
            Err(text) => {
                print_stderr(&format!("nats-server: {text}"));
                ExitCode::FAILURE
            }
        },
        Command::Check(flags) if flags.explains() => match explain(&flags) {
            Ok(text) => {
                print_stdout(&text);
                ExitCode::SUCCESS
            }
            Err(text) => {
                print_stderr(&format!("nats-server: {text}"));
                ExitCode::FAILURE
            }
        },
        Command::Check(flags) => check_file(&flags),
        Command::Version => {
            print_stdout(&format!("nats-server: v{NATS_SERVER_VERSION}"));
            ExitCode::SUCCESS
        }
        Command::Help => {
            print_stdout(USAGE);
            ExitCode::SUCCESS
        }
        Command::Signal { signal, target } => match signal::send(&signal, &target) {
            Ok(()) => ExitCode::SUCCESS,
            Err(text) => {
                print_stderr(&format!("nats-server: {text}"));
                ExitCode::FAILURE
            }
        },
        Command::Fsck {
            dir,
            repair,
            json,
            export,
            config,
        } => {
            let flags = Flags::with_config(config);
            let (text, status) = match options(&flags, false) {
                Ok(options) => {
                    let encryption = storage::encryption(&options);
                    fsck::run(&dir, export.as_deref(), repair, json, encryption.as_ref())
                }
                Err(text) => (text, ExitCode::FAILURE),
            };
            print_stdout(&text);
            status
        }
        Command::Refused { text, usage, status } => {
            print_stderr(&text);
            if usage {
                print_stdout(USAGE);
            }
            ExitCode::from(status)
        }
    }
}

/// Loads the settings and the certificates that they name.
fn load_settings(flags: &Flags, strict: bool) -> Result<(Settings, tls::LoadedTls), String> {
    let settings = settings(flags, strict)?;
    let tls = tls::LoadedTls::new(&settings)?;
    Ok((settings, tls))
}

fn check_file(flags: &Flags) -> ExitCode {
    let file = flags.config.clone().unwrap_or_default();
    match load_settings(flags, true) {
        Ok((settings, _)) => {
            print_stderr(&format!(
                "nats-server: configuration file {file} is valid ({})",
                settings.options.config_digest
            ));
            ExitCode::SUCCESS
        }
        Err(text) => {
            print_stderr(&format!("nats-server: {text}"));
            ExitCode::FAILURE
        }
    }
}

/// Keeps keys and passwords out of core dumps. Only the soft limit is lowered, so `prlimit` can allow them again.
fn disable_core_dumps() {
    let none = Rlimit {
        current: Some(0),
        ..getrlimit(Resource::Core)
    };
    let _ignored = setrlimit(Resource::Core, none);
}

fn run(settings: Settings, tls: tls::LoadedTls, flags: &Flags) -> ExitCode {
    descriptors::raise_limit();
    disable_core_dumps();
    match Logger::new(&settings.options.logging, &settings.presentation) {
        Ok(logger) => logger.install(),
        Err(text) => {
            print_stderr(&format!("nats-server: {text}"));
            return ExitCode::FAILURE;
        }
    }
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.on_thread_unpark(storage::inline_commit::mark_worker_idle);
    let runtime = match builder.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!(target: FATAL, "{error}");
            return ExitCode::FAILURE;
        }
    };
    let staplers = match runtime.block_on(ocsp::staple::enable(&settings.options, &tls)) {
        Ok(staplers) => staplers,
        Err(text) => {
            print_stderr(&format!("nats-server: {text}"));
            return ExitCode::FAILURE;
        }
    };
    match runtime.block_on(serve(settings, tls, staplers, flags)) {
        Ok(Exit::Graceful(_deadline)) => {
            // This waits for blocking tasks.
            drop(runtime);
            ExitCode::SUCCESS
        }
        Ok(Exit::DuringStart) => {
            runtime.shutdown_background();
            ExitCode::SUCCESS
        }
        Err(text) => {
            tracing::error!(target: FATAL, "{text}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the server from start-up to shutdown. Signals are handled throughout.
async fn serve(
    settings: Settings,
    tls: tls::LoadedTls,
    staplers: Vec<Stapler>,
    flags: &Flags,
) -> Result<Exit, String> {
    let server = Server::new(settings.options, flags.clone())?;
    let broker = &server.broker;
    let mut signals = Signals::new(Arc::clone(&broker.shutdown_requested)).map_err(|e| e.to_string())?;
    let handlers = requests::Handlers(Arc::downgrade(&server));
    let _already_set = broker.request_handlers.set(Box::new(handlers));
    reload::prepare_tls(broker, &tls);
    let config = ActiveConfig::new(broker.options.clone())
        .with_tls(Arc::new(tls.clients))
        .with_logins(Arc::new(settings.logins))
        .with_presentation(settings.presentation)
        .with_trust(settings.trust)
        .with_mqtt(settings.mqtt)
        .with_leafnodes(Arc::new(settings.leafnodes.clone().unwrap_or_default()));
    config.log_login_warnings();
    active_config::set_leaf_node_limits(&broker.accounts, &config);
    broker.config.store(Arc::new(config));
    if let Some(cluster) = settings.cluster {
        route::init(broker, cluster, tls.routes);
    }
    if let Some(gateways) = settings.gateways {
        gateway::init(broker, gateways, tls.gateways);
    }
    leaf::init(broker, settings.leafnodes.unwrap_or_default(), tls.leafnodes);
    broker.accounts.apply_imports(&settings.links);
    settings.remarks.iter().for_each(|line| tracing::warn!("{line}"));
    prepare_operators(broker, settings.operators.resolver)?;
    let starting = Arc::clone(&server);
    // On a blocking thread, since recovering large streams takes a while.
    let mut starting = tokio::task::spawn_blocking(move || start(&starting));
    let mut reload_requested = false;
    let started = loop {
        let action = tokio::select! {
            started = &mut starting => break started,
            action = signals.next() => action,
        };
        match action {
            SignalAction::Reopen => log::reopen(),
            SignalAction::Reload => reload_requested = true,
            // No clients are connected yet, and the store tolerates an exit at any point.
            SignalAction::Stop | SignalAction::Terminate | SignalAction::LameDuck => {
                tracing::info!("Initiating Shutdown...");
                tracing::info!("Server Exiting..");
                return Ok(Exit::DuringStart);
            }
        }
    };
    let (listener, websockets) = started.map_err(|e| e.to_string())??;
    ocsp::staple::spawn_refresh_tasks(broker, staplers);
    tls_renewal::start(broker);
    start_links(broker)?;
    operator::fetch_system_account(broker);
    let clients = accept::accept(Arc::clone(broker), listener);
    let websockets = websocket::accept(Arc::clone(broker), server.mqtt.get().cloned(), websockets);
    let accepting = tokio::spawn(async {
        tokio::join!(clients, websockets);
    });
    write_ports(&server);
    service_manager::notify(service_manager::READY);
    if reload_requested {
        spawn_reload(&server);
    }
    handle_signals(&server, &mut signals, accepting).await;
    let deadline = shutdown::set_deadline();
    service_manager::notify(service_manager::STOPPING);
    tokio::select! {
        () = shutdown::stop(&server) => {}
        () = handle_signals_during_shutdown(&mut signals) => {}
    }
    Ok(Exit::Graceful(deadline))
}

/// Starts leaf nodes, gateways and routes, and reports the server ready.
fn start_links(broker: &Arc<Broker>) -> Result<(), String> {
    // Routes announce the ports for leaf nodes and gateways, so those are bound first.
    leaf::start(broker)?;
    gateway::start(broker)?;
    broker.ready.store(true, Ordering::Release);
    tracing::info!("Server is ready");
    route::start(broker)
}

/// Writes the ports file, if configured.
fn write_ports(server: &Server) {
    if let Some(folder) = &server.broker.options.ports_file_dir
        && let Err(error) = ports::write_ports(server, folder)
    {
        tracing::error!("{error}");
    }
}

/// In operator mode, starts the account resolver and the expiry of imports.
fn prepare_operators(broker: &Arc<Broker>, resolver: Option<Resolver>) -> Result<(), String> {
    let config = broker.config.load();
    let Some(trust) = &config.trust else {
        return Ok(());
    };
    broker.accounts.set_tags_from_jwts(trust);
    if let Some(resolver) = resolver {
        operator::store_preloaded(trust, &resolver)?;
        if let Resolver::Cache(folder) = &resolver {
            tracing::info!("Managing some jwt in exclusive directory {}", folder.dir);
        }
        if let Resolver::Full(folder) = &resolver {
            tracing::info!("Managing all jwt in exclusive directory {}", folder.dir);
            tokio::spawn(operator::sync_periodically(Arc::clone(broker), folder.clone()));
        }
        let _already_set = broker.resolver.set(resolver);
    }
    tokio::spawn(operator::expire_imports(Arc::clone(broker)));
    Ok(())
}

/// Starts all configured subsystems. Returns the listeners for clients and for WebSocket clients.
fn start(server: &Arc<Server>) -> Result<(Listener, Option<Listener>), String> {
    banner::log_server(&server.broker);
    if let Some(path) = &server.broker.options.pid_file {
        ports::write_pid(path).map_err(|reason| format!("Could not write pidfile: {reason}"))?;
    }
    for account in server.broker.accounts.all() {
        system::subscribe(&server.broker, &account);
    }
    remote_connections::subscribe_to_reports(&server.broker);
    if !server.broker.options.no_system_account {
        tokio::spawn(stats::publish_periodically(Arc::clone(server)));
    }
    monitor::start(server)?;
    if server.broker.options.jetstream.enabled {
        let mut accounts = server.broker.options.accounts.iter();
        if accounts
            .any(|account| account.name == server.broker.system_account() && account.jetstream.is_some())
        {
            return Err("Not allowed to enable JetStream on the system account".into());
        }
        server
            .jetstream_host
            .start_peers()
            .map_err(|error| error.to_string())?;
        server
            .jetstream_host
            .start()
            .map_err(|reason| format!("Can't start JetStream: {reason}"))?;
    }
    if let Some(mqtt) = mqtt::start(&server.broker)? {
        let _already_set = server.mqtt.set(mqtt);
    }
    let websockets = websocket::listen(&server.broker)?;
    let (host, port) = (&server.broker.options.host, server.broker.options.port);
    let listener = listen::bind("Client", host, port)
        .map_err(|e| format!("Error listening on port: {host}:{port}, {e:?}"))?;
    let _already_set = server.broker.listening.set(listener.address);
    let address = listen::join_host_port(host, listener.address.port());
    tracing::info!("Listening for client connections on {address}");
    if server.broker.options.proxy_protocol {
        tracing::info!("PROXY protocol enabled for client connections");
    }
    banner::log_tls(&server.broker);
    Ok((listener, websockets))
}

/// Reloads the configuration in a separate task, so that a stop signal need not wait for it.
fn spawn_reload(server: &Arc<Server>) {
    let server = Arc::clone(server);
    tokio::spawn(async move {
        let _logged = reload::reload(&server).await;
    });
}

/// Handles signals until one stops the server, or lame duck mode has finished.
async fn handle_signals(server: &Arc<Server>, signals: &mut Signals, accepting: JoinHandle<()>) {
    let mut lame_duck_task = std::pin::pin!(None);
    loop {
        let action = match lame_duck_task.as_mut().as_pin_mut() {
            None => signals.next().await,
            Some(task) => tokio::select! {
                () = task => return,
                action = signals.next() => action,
            },
        };
        match action {
            SignalAction::Terminate | SignalAction::LameDuck if lame_duck_task.is_some() => {}
            SignalAction::Stop | SignalAction::Terminate => {
                accepting.abort();
                return;
            }
            // A reload could turn JetStream on again.
            SignalAction::Reload if lame_duck_task.is_some() => {
                tracing::warn!("Server configuration is not reloaded in lame duck mode");
            }
            SignalAction::Reload => spawn_reload(server),
            SignalAction::Reopen => log::reopen(),
            SignalAction::LameDuck => {
                accepting.abort();
                lame_duck_task.set(Some(lame_duck::run(server)));
            }
        }
    }
}

/// During shutdown, only reopening the log file is still handled.
async fn handle_signals_during_shutdown(signals: &mut Signals) {
    loop {
        if signals.next().await == SignalAction::Reopen {
            log::reopen();
        }
    }
}
