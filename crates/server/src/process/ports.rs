//! The PID file and the ports file. They hold no secret, and supervisors that run as other users read them, so their
//! mode follows the umask.

use std::io;
use std::path::{Path, PathBuf};

use natterjack_net::files::file_error;

use crate::server::Server;

/// A file that cannot be written, worded as Go words it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteError {
    #[error("open {path}: {reason}", path = .0.display(), reason = file_error(.1))]
    Pid(PathBuf, io::Error),
    #[error("Error writing ports file ({path}): open {path}: {reason}", path = .0.display(), reason = file_error(.1))]
    Ports(PathBuf, io::Error),
}

/// Writes the process id, without a newline, since some readers do not trim it.
pub(crate) fn write_pid(path: &str) -> Result<(), WriteError> {
    // Public: other users' scripts read it.
    std::fs::write(path, std::process::id().to_string()).map_err(|error| WriteError::Pid(path.into(), error))
}

fn path(folder: &str) -> PathBuf {
    let program = std::env::args().next().unwrap_or_default();
    let program = Path::new(&program).file_name().map_or_else(
        || "natterjack-server".into(),
        |n| n.to_string_lossy().into_owned(),
    );
    Path::new(folder).join(format!("{program}_{}.ports", std::process::id()))
}

/// Removes the file that [`write_ports`] wrote.
pub(crate) fn remove_ports(folder: &str) {
    let _ignored = std::fs::remove_file(path(folder));
}

/// Writes the listener URLs to `<folder>/<program>_<pid>.ports`.
pub(crate) fn write_ports(server: &Server, folder: &str) -> Result<(), WriteError> {
    let broker = &server.broker;
    let path = path(folder);
    let mut ports = serde_json::Map::new();
    if let Some(address) = broker.listening.get() {
        let scheme = match broker.config.load().tls.encryption.is_required() {
            true => "tls",
            false => "nats",
        };
        ports.insert("nats".into(), vec![format!("{scheme}://{address}")].into());
    }
    if let Some(address) = server.monitoring.get() {
        let scheme = match broker.config.load().tls.encryption.https_port {
            0 => "http",
            _ => "https",
        };
        ports.insert("monitoring".into(), vec![format!("{scheme}://{address}")].into());
    }
    if let Some(cluster) = broker.cluster.get()
        && let Some(address) = cluster.listening.get()
    {
        let scheme = if cluster.options.tls.is_some() {
            "tls"
        } else {
            "nats"
        };
        ports.insert("cluster".into(), vec![format!("{scheme}://{address}")].into());
    }
    let config = broker.config.load();
    if let (Some(port), Some(address)) = (&config.tls.websocket, broker.websockets.get()) {
        let scheme = if port.endpoint().is_some() { "wss" } else { "ws" };
        ports.insert("websocket".into(), vec![format!("{scheme}://{address}")].into());
    }
    if let Some(leafs) = broker.leafnodes.get()
        && let Some(address) = leafs.listening.get()
    {
        let scheme = if leafs.options.tls.is_some() {
            "tls"
        } else {
            "nats"
        };
        ports.insert("leafnodes".into(), vec![format!("{scheme}://{address}")].into());
    }
    // Written atomically, so that programs that wait for the file never see partial content.
    let temp_path = path.with_extension("ports.new");
    // Public: those programs may run as other users.
    std::fs::write(&temp_path, serde_json::Value::Object(ports).to_string())
        .and_then(|()| std::fs::rename(&temp_path, &path))
        .map_err(|error| WriteError::Ports(path, error))
}
