//! Receives Unix signals, and sends them to another server for `--signal`.

use std::io;
use std::sync::Arc;

use natterjack_net::platform::platform;
use rustix::process::{Pid, kill_process};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Notify;

/// The action that a signal requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SignalAction {
    /// Shut down (SIGINT).
    Stop,
    /// Shut down, unless lame duck mode is in progress (SIGTERM).
    Terminate,
    /// Reload the configuration (SIGHUP).
    Reload,
    /// Reopen the log file (SIGUSR1).
    Reopen,
    /// Enter lame duck mode (SIGUSR2).
    LameDuck,
}

impl SignalAction {
    /// The signal's name in Go.
    const fn name(self) -> &'static str {
        match self {
            Self::Stop => "interrupt",
            Self::Terminate => "terminated",
            Self::Reload => "hangup",
            Self::Reopen => "user defined signal 1",
            Self::LameDuck => "user defined signal 2",
        }
    }
}

/// The installed signal handlers.
#[derive(Debug)]
pub(crate) struct Signals {
    /// Stops the server like an interrupt, but without a log line.
    shutdown_requested: Arc<Notify>,
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
    usr1: Signal,
    usr2: Signal,
}

impl Signals {
    /// Installs the handlers.
    ///
    /// # Errors
    /// A handler cannot be installed.
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self {
            shutdown_requested: Arc::default(),
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: signal(SignalKind::hangup())?,
            usr1: signal(SignalKind::user_defined1())?,
            usr2: signal(SignalKind::user_defined2())?,
        })
    }

    /// Treats a notification of `requested` as an interrupt.
    pub(crate) fn stop_on(&mut self, requested: Arc<Notify>) {
        self.shutdown_requested = requested;
    }

    /// Waits for the next signal and logs it.
    pub(crate) async fn next(&mut self) -> SignalAction {
        let action = tokio::select! {
            _ = self.interrupt.recv() => SignalAction::Stop,
            _ = self.terminate.recv() => SignalAction::Terminate,
            _ = self.hangup.recv() => SignalAction::Reload,
            _ = self.usr1.recv() => SignalAction::Reopen,
            _ = self.usr2.recv() => SignalAction::LameDuck,
            () = self.shutdown_requested.notified() => return SignalAction::Stop,
        };
        tracing::info!("Trapped \"{}\" signal", action.name());
        action
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    #[error("unknown signal \"{0}\"")]
    UnknownSignal(String),
    #[error("invalid pid: {0}")]
    InvalidPid(String),
    #[error("{0}: {1}")]
    PidFile(String, io::Error),
    #[error("unable to resolve pid, try providing one")]
    Unresolved,
    #[error("no {0} processes running")]
    NoProcess(String),
    #[error("multiple {name} processes running:\n{}", pids.join("\n"))]
    Ambiguous { name: String, pids: Vec<String> },
    #[error(transparent)]
    Kill(#[from] rustix::io::Errno),
}

/// Sends the signal `name` to `target`, a process id or a PID file. An empty target means the only other process with
/// this program's name; `12*` means all such processes whose ids start with 12.
pub(crate) fn send(name: &str, target: &str) -> Result<(), SendError> {
    let signal = match name {
        "stop" => rustix::process::Signal::KILL,
        "quit" => rustix::process::Signal::INT,
        "term" => rustix::process::Signal::TERM,
        "reopen" => rustix::process::Signal::USR1,
        "reload" => rustix::process::Signal::HUP,
        "ldm" => rustix::process::Signal::USR2,
        _ => return Err(SendError::UnknownSignal(name.to_owned())),
    };
    let send_one = |pid: i32| {
        let pid = Pid::from_raw(pid.max(0)).ok_or_else(|| SendError::InvalidPid(pid.to_string()))?;
        Ok(kill_process(pid, signal)?)
    };
    // Signal all processes, even if one fails.
    let outcomes: Vec<_> = resolve(target)?.into_iter().map(send_one).collect();
    outcomes.into_iter().collect()
}

fn resolve(target: &str) -> Result<Vec<i32>, SendError> {
    let prefix = target.strip_suffix('*');
    if prefix.is_none() && !target.is_empty() {
        if let Ok(pid) = target.parse() {
            return Ok(vec![pid]);
        }
        let text =
            natterjack_files::read_text(target).map_err(|e| SendError::PidFile(target.to_owned(), e))?;
        let pid = text.trim().parse();
        return Ok(vec![
            pid.map_err(|_| SendError::InvalidPid(text.trim().to_owned()))?,
        ]);
    }
    let (name, mut pids) = processes_with_same_name().ok_or(SendError::Unresolved)?;
    pids.retain(|pid| pid.to_string().starts_with(prefix.unwrap_or_default()));
    match pids.len() {
        0 => Err(SendError::NoProcess(name)),
        2.. if prefix.is_none() => Err(SendError::Ambiguous {
            name,
            pids: pids.iter().map(i32::to_string).collect(),
        }),
        _ => Ok(pids),
    }
}

/// The name of this process, and the other processes with that name.
fn processes_with_same_name() -> Option<(String, Vec<i32>)> {
    let mut all = platform().process_names();
    all.sort_unstable();
    let own = all.iter().position(|(pid, _)| *pid == std::process::id())?;
    let (_, name) = all.remove(own);
    let others = all.iter().filter(|(_, other)| *other == name);
    let pids = others.map(|(pid, _)| pid.cast_signed()).collect();
    Some((name, pids))
}
