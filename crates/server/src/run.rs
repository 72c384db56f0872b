//! The server's entry point: command line, configuration, start-up, signal handling and shutdown.

use std::io::Write as _;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use natterjack_config::operator::Resolver;
use natterjack_config::{Command, Flags, Settings, USAGE, flags};
use natterjack_jsapi::versioning::NATS_SERVER_VERSION;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::task::JoinHandle;

use crate::account::elsewhere;
use crate::configuration::{explained, options, settings};
use crate::descriptors;
use crate::host::start_jetstream;
use crate::jetstream::storage;
use crate::listen::Listener;
use crate::live::{self, Live};
use crate::log::{FATAL, Lines};
use crate::ocsp::staple::Watch;
use crate::server::Server;
use crate::signal::{Asked, Signals};
use crate::{
    banner, fsck, gateway, lame_duck, leaf, listen, log, monitor, moving, mqtt, ocsp, operator, peers, ports,
    reload, route, service_manager, shutdown, signal, system, tls, websocket,
};

/// How the server stopped.
enum Ending {
    /// The shutdown completed.
    Orderly(shutdown::Deadline),
    /// Start-up was interrupted, and may still be running on its thread.
    DuringStart,
}

pub(crate) fn out(text: &str) {
    let _nobody_reads = writeln!(std::io::stdout().lock(), "{text}");
}

pub(crate) fn err(text: &str) {
    let _nobody_reads = writeln!(std::io::stderr().lock(), "{text}");
}

/// Runs the server. The first element of `args` is the program name.
#[must_use]
pub fn main(args: &[String]) -> ExitCode {
    if let Some(status) = moving::command(args.get(1..).unwrap_or_default()) {
        return status;
    }
    match flags::parse(args.get(1..).unwrap_or_default()) {
        Command::Run(flags) => match with_files(&flags, false) {
            Ok((settings, tls)) => {
                let status = run(settings, tls, &flags);
                log::flush();
                status
            }
            Err(text) => {
                err(&format!("nats-server: {text}"));
                ExitCode::FAILURE
            }
        },
        Command::Check(flags) if flags.explains() => match explained(&flags) {
            Ok(text) => {
                out(&text);
                ExitCode::SUCCESS
            }
            Err(text) => {
                err(&format!("nats-server: {text}"));
                ExitCode::FAILURE
            }
        },
        Command::Check(flags) => check_file(&flags),
        Command::Version => {
            out(&format!("nats-server: v{NATS_SERVER_VERSION}"));
            ExitCode::SUCCESS
        }
        Command::Help => {
            out(USAGE);
            ExitCode::SUCCESS
        }
        Command::Signal { signal, target } => match signal::send(&signal, &target) {
            Ok(()) => ExitCode::SUCCESS,
            Err(text) => {
                err(&format!("nats-server: {text}"));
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
            out(&text);
            status
        }
        Command::Refused { text, usage, status } => {
            err(&text);
            if usage {
                out(USAGE);
            }
            ExitCode::from(status)
        }
    }
}

/// Loads the settings and the certificates that they name.
fn with_files(flags: &Flags, strict: bool) -> Result<(Settings, tls::Loaded), String> {
    let settings = settings(flags, strict)?;
    let tls = tls::Loaded::new(&settings)?;
    Ok((settings, tls))
}

fn check_file(flags: &Flags) -> ExitCode {
    let file = flags.config.clone().unwrap_or_default();
    match with_files(flags, true) {
        Ok((settings, _)) => {
            err(&format!(
                "nats-server: configuration file {file} is valid ({})",
                settings.options.config_digest
            ));
            ExitCode::SUCCESS
        }
        Err(text) => {
            err(&format!("nats-server: {text}"));
            ExitCode::FAILURE
        }
    }
}

/// Keeps keys and passwords out of core dumps. Only the soft limit is lowered, so `prlimit` can allow them again.
fn forbid_core_dumps() {
    let none = Rlimit {
        current: Some(0),
        ..getrlimit(Resource::Core)
    };
    let _as_before = setrlimit(Resource::Core, none);
}

fn run(settings: Settings, tls: tls::Loaded, flags: &Flags) -> ExitCode {
    descriptors::raise_limit();
    forbid_core_dumps();
    match Lines::new(&settings.options.logging, &settings.presentation) {
        Ok(lines) => lines.install(),
        Err(text) => {
            err(&format!("nats-server: {text}"));
            return ExitCode::FAILURE;
        }
    }
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.on_thread_unpark(crate::jetstream::rounds::note_pause);
    let runtime = match builder.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!(target: FATAL, "{error}");
            return ExitCode::FAILURE;
        }
    };
    let watches = match runtime.block_on(ocsp::staple::enable(&settings.options, &tls)) {
        Ok(watches) => watches,
        Err(text) => {
            err(&format!("nats-server: {text}"));
            return ExitCode::FAILURE;
        }
    };
    match runtime.block_on(serve(settings, tls, watches, flags)) {
        Ok(Ending::Orderly(_deadline)) => {
            // This waits for blocking tasks.
            drop(runtime);
            ExitCode::SUCCESS
        }
        Ok(Ending::DuringStart) => {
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
    tls: tls::Loaded,
    watches: Vec<Watch>,
    flags: &Flags,
) -> Result<Ending, String> {
    let mut signals = Signals::new().map_err(|e| e.to_string())?;
    let server = Server::new(settings.options)?;
    reload::prepare_tls(&server, &tls);
    let live = Live::new(server.options.clone())
        .with_tls(Arc::new(tls.clients))
        .with_logins(Arc::new(settings.logins))
        .with_presentation(settings.presentation)
        .with_trust(settings.trust)
        .with_mqtt(settings.mqtt)
        .with_leafnodes(Arc::new(settings.leafnodes.clone().unwrap_or_default()));
    live.check_logins();
    live::limit_leaf_nodes(&server.accounts, &live);
    server.live.store(Arc::new(live));
    if let Some(cluster) = settings.cluster {
        route::join(&server, cluster, tls.routes);
    }
    if let Some(gateways) = settings.gateways {
        gateway::join(&server, gateways, tls.gateways);
    }
    leaf::prepare(&server, settings.leafnodes.unwrap_or_default(), tls.leafnodes);
    server.accounts.link(&settings.links);
    settings.remarks.iter().for_each(|line| tracing::warn!("{line}"));
    prepare_operators(&server, settings.operators.resolver)?;
    let _first = server.flags.set(flags.clone());
    let starting = Arc::clone(&server);
    // On a blocking thread, since recovering large streams takes a while.
    let mut starting = tokio::task::spawn_blocking(move || start(&starting));
    let mut reload_wanted = false;
    let started = loop {
        let asked = tokio::select! {
            started = &mut starting => break started,
            asked = signals.next() => asked,
        };
        match asked {
            Asked::Reopen => log::reopen(),
            Asked::Reload => reload_wanted = true,
            // No clients are connected yet, and the store tolerates an exit at any point.
            Asked::Stop | Asked::Terminate | Asked::LameDuck => {
                tracing::info!("Initiating Shutdown...");
                tracing::info!("Server Exiting..");
                return Ok(Ending::DuringStart);
            }
        }
    };
    let (listener, websockets) = started.map_err(|e| e.to_string())??;
    ocsp::staple::watch(&server, watches);
    tls::renewal::start(&server);
    start_links(&server)?;
    operator::fetch_system(&server);
    let clients = listen::accept(Arc::clone(&server), listener);
    let websockets = websocket::accept(Arc::clone(&server), websockets);
    let accepting = tokio::spawn(async {
        tokio::join!(clients, websockets);
    });
    write_ports(&server);
    service_manager::tell(service_manager::READY);
    if reload_wanted {
        reload_aside(&server);
    }
    obey(&server, &mut signals, accepting).await;
    let deadline = shutdown::set_deadline();
    service_manager::tell(service_manager::STOPPING);
    tokio::select! {
        () = shutdown::stop(&server) => {}
        () = obey_while_stopping(&mut signals) => {}
    }
    Ok(Ending::Orderly(deadline))
}

/// Starts leaf nodes, gateways and routes, and reports the server ready.
fn start_links(server: &Arc<Server>) -> Result<(), String> {
    // Routes announce the ports for leaf nodes and gateways, so those are bound first.
    leaf::start(server)?;
    gateway::start(server)?;
    server.ready.store(true, Ordering::Release);
    tracing::info!("Server is ready");
    route::start(server)
}

/// Writes the ports file, if configured.
fn write_ports(server: &Server) {
    if let Some(folder) = &server.options.ports_file_dir
        && let Err(error) = ports::write_ports(server, folder)
    {
        tracing::error!("{error}");
    }
}

/// In operator mode, starts the account resolver and the expiry of imports.
fn prepare_operators(server: &Arc<Server>, resolver: Option<Resolver>) -> Result<(), String> {
    let live = server.live.load();
    let Some(trust) = &live.trust else {
        return Ok(());
    };
    server.accounts.name_by(trust);
    if let Some(resolver) = resolver {
        operator::keep(trust, &resolver)?;
        if let Resolver::Cache(folder) = &resolver {
            tracing::info!("Managing some jwt in exclusive directory {}", folder.dir);
        }
        if let Resolver::Full(folder) = &resolver {
            tracing::info!("Managing all jwt in exclusive directory {}", folder.dir);
            tokio::spawn(operator::catch_up(Arc::clone(server), folder.clone()));
        }
        let _first = server.resolver.set(resolver);
    }
    tokio::spawn(operator::end_imports(Arc::clone(server)));
    Ok(())
}

/// Starts all configured subsystems. Returns the listeners for clients and for WebSocket clients.
fn start(server: &Arc<Server>) -> Result<(Listener, Option<Listener>), String> {
    banner::server(server);
    if let Some(path) = &server.options.pid_file {
        ports::write_pid(path).map_err(|why| format!("Could not write pidfile: {why}"))?;
    }
    for account in server.accounts.all() {
        system::serve(server, &account);
    }
    elsewhere::follow(server);
    system::start(server);
    monitor::start(server)?;
    if server.options.jetstream.enabled {
        let mut accounts = server.options.accounts.iter();
        if accounts.any(|account| account.name == server.system_account() && account.jetstream.is_some()) {
            return Err("Not allowed to enable JetStream on the system account".into());
        }
        peers::start(server)?;
        start_jetstream(server).map_err(|why| format!("Can't start JetStream: {why}"))?;
    }
    mqtt::start(server)?;
    let websockets = websocket::listen(server)?;
    let (host, port) = (&server.options.host, server.options.port);
    let listener = listen::bind("Client", host, port)
        .map_err(|e| format!("Error listening on port: {host}:{port}, {e:?}"))?;
    let _first = server.listening.set(listener.address);
    let address = listen::join(host, listener.address.port());
    tracing::info!("Listening for client connections on {address}");
    if server.options.proxy_protocol {
        tracing::info!("PROXY protocol enabled for client connections");
    }
    banner::encryption(server);
    Ok((listener, websockets))
}

/// Reloads the configuration in a separate task, so that a stop signal need not wait for it.
fn reload_aside(server: &Arc<Server>) {
    let server = Arc::clone(server);
    tokio::spawn(async move {
        let _logged = reload::reload(&server).await;
    });
}

/// Handles signals until one stops the server, or lame duck mode has finished.
async fn obey(server: &Arc<Server>, signals: &mut Signals, accepting: JoinHandle<()>) {
    let mut leaving = std::pin::pin!(None);
    loop {
        let asked = match leaving.as_mut().as_pin_mut() {
            None => signals.next().await,
            Some(left) => tokio::select! {
                () = left => return,
                asked = signals.next() => asked,
            },
        };
        match asked {
            Asked::Terminate | Asked::LameDuck if leaving.is_some() => {}
            Asked::Stop | Asked::Terminate => {
                accepting.abort();
                return;
            }
            // A reload could turn JetStream on again.
            Asked::Reload if leaving.is_some() => {
                tracing::warn!("Server configuration is not reloaded in lame duck mode");
            }
            Asked::Reload => reload_aside(server),
            Asked::Reopen => log::reopen(),
            Asked::LameDuck => {
                accepting.abort();
                leaving.set(Some(lame_duck::send_away(server)));
            }
        }
    }
}

/// During shutdown, only reopening the log file is still handled.
async fn obey_while_stopping(signals: &mut Signals) {
    loop {
        if signals.next().await == Asked::Reopen {
            log::reopen();
        }
    }
}
