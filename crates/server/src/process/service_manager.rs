//! Reports the server's state to the service manager that started it, as systemd's `sd_notify` does. Does nothing without one.

use std::io;
use std::os::unix::net::UnixDatagram;

use natterjack_net::platform::platform;

/// The server accepts clients.
pub(crate) const READY: &str = "READY=1";
/// The start makes progress, and may take ten more minutes.
pub(crate) const STILL_STARTING: &str = "EXTEND_TIMEOUT_USEC=600000000";
/// The server is shutting down.
pub(crate) const STOPPING: &str = "STOPPING=1";

/// Sends `state` to the socket that `NOTIFY_SOCKET` names. A failure is only logged as a warning.
pub(crate) fn notify(state: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else {
        return;
    };
    let socket = socket.to_string_lossy();
    if let Err(error) = send(&socket, state) {
        tracing::warn!("Failed to send {state:?} to the service manager at {socket}: {error}");
    }
}

fn send(socket: &str, state: &str) -> io::Result<()> {
    UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &platform().unix_address(socket)?)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manager_gets_the_state() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("notify");
        let manager = UnixDatagram::bind(&path).unwrap();
        send(path.to_str().unwrap(), READY).unwrap();
        let mut received = [0; 32];
        let length = manager.recv(&mut received).unwrap();
        assert_eq!(&received[..length], READY.as_bytes());
        send("/nowhere/at/all", READY).unwrap_err();
    }
}
