//! Runs the server as a process: limits, the logger, and signal handling from start-up to shutdown.

use std::io;
use std::process::ExitCode;
use std::sync::Arc;

use natterjack_broker::ocsp::staple::Stapler;
use natterjack_config::Options;
use natterjack_net::descriptors;
use natterjack_net::log::{self, FATAL, Logger};
use natterjack_net::tls::LoadedTls;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::task::JoinHandle;

use super::signal::{SignalAction, Signals};
use super::{lame_duck, service_manager, shutdown};
use crate::command_line::fail;
use crate::configuration::ConfigSource;
use crate::error::StartError;
use crate::server::Server;
use crate::tools::migrate::Program;
use crate::{reload, startup};

/// How the server stopped.
enum Exit {
    /// The shutdown completed.
    Graceful(shutdown::Deadline),
    /// Start-up was interrupted, and may still be running on its thread.
    DuringStart,
}

/// Keeps keys and passwords out of core dumps. Only the soft limit is lowered, so `prlimit` can allow them again.
fn disable_core_dumps() {
    let none = Rlimit {
        current: Some(0),
        ..getrlimit(Resource::Core)
    };
    let _ignored = setrlimit(Resource::Core, none);
}

fn fatal(error: impl std::fmt::Display) -> ExitCode {
    tracing::error!(target: FATAL, "{error}");
    ExitCode::FAILURE
}

pub(crate) fn run(source: ConfigSource) -> ExitCode {
    let (options, tls) = match source.load() {
        Ok(loaded) => loaded,
        Err(error) => return fail(error),
    };
    descriptors::raise_limit();
    disable_core_dumps();
    match Logger::new(&options.logging, &options.presentation) {
        Ok(logger) => logger.install(),
        Err(error) => return fail(error),
    }
    let runtime = match startup::runtime() {
        Ok(runtime) => runtime,
        Err(error) => return fatal(error),
    };
    let staplers = match runtime.block_on(startup::fetch_staples(&options, &tls)) {
        Ok(staplers) => staplers,
        Err(error) => return fail(error),
    };
    match runtime.block_on(serve(options, tls, staplers, source)) {
        // This waits for blocking tasks.
        Ok(Exit::Graceful(_deadline)) => drop(runtime),
        Ok(Exit::DuringStart) => runtime.shutdown_background(),
        Err(error) => return fatal(error),
    }
    ExitCode::SUCCESS
}

/// Runs the server from start-up to shutdown. Signals are handled throughout.
async fn serve(
    options: Options,
    tls: LoadedTls,
    staplers: Vec<Stapler>,
    source: ConfigSource,
) -> Result<Exit, StartError> {
    let mut signals = Signals::new()?;
    let server = startup::prepare(options, tls, source, Program::Binary)?;
    signals.stop_on(Arc::clone(&server.broker.shutdown_requested));
    let starting = Arc::clone(&server);
    let mut starting = tokio::task::spawn_blocking(move || startup::recover(&starting));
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
    let accepting = startup::accept(&server, started.map_err(io::Error::other)??, staplers)?;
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
