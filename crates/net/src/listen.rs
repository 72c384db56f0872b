//! TCP listeners, and the accept loop for clients.

use std::io::{Error, ErrorKind, Result as IoResult};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;

use rustix::io::Errno;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use crate::descriptors::first_reserved;

/// Connections that may wait to be accepted.
const BACKLOG: i32 = 4096;
/// Connections accepted before the task yields, so that a burst of new connections does not delay existing clients.
const ACCEPT_BATCH_MAX: u32 = 8;
/// Initial backoff after a failed accept; it doubles up to `BACKOFF_MAX`.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// A bound TCP listener.
#[derive(Debug)]
pub struct Listener {
    socket: TcpListener,
    /// Kind of connection, for the log.
    kind: &'static str,
    /// The local address. An unspecified address is kept as configured, and covers both IPv4 and IPv6.
    pub address: SocketAddr,
    backoff: Duration,
    /// Connections accepted since the task last yielded.
    accepted_in_batch: u32,
    /// The lowest reserved descriptor; refreshed whenever an accepted socket reaches it.
    first_reserved_fd: RawFd,
}

/// An accepted connection.
#[derive(Debug)]
pub struct Incoming {
    pub stream: TcpStream,
    /// The remote address, with IPv4-mapped addresses converted to IPv4.
    pub address: SocketAddr,
    /// Whether the socket uses a descriptor that is reserved for the store.
    pub uses_reserved_fd: bool,
}

/// Why a listener cannot be opened, in Go's words.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error("listen tcp: address {0}: invalid port")]
    InvalidPort(i32),
    #[error("listen tcp {host}:{port}: {}", bind_error_text(.error))]
    Io { host: String, port: i32, error: Error },
}

fn bind_error_text(error: &Error) -> String {
    match error.kind() {
        ErrorKind::AddrInUse => "bind: address already in use".to_owned(),
        ErrorKind::AddrNotAvailable => "bind: cannot assign requested address".to_owned(),
        ErrorKind::PermissionDenied => "bind: permission denied".to_owned(),
        _ => error.to_string(),
    }
}

/// Formats host and port like Go's `JoinHostPort`.
pub fn join_host_port(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Listens on `host` and `port` for connections of `kind`. Port -1 picks a free port.
///
/// # Errors
/// The port is invalid or cannot be bound.
pub fn bind(kind: &'static str, host: &str, port: i32) -> Result<Listener, BindError> {
    if port < -1 || port > i32::from(u16::MAX) {
        return Err(BindError::InvalidPort(port));
    }
    open(host, port)
        .and_then(|socket| {
            let mut address = socket.local_addr()?;
            if address.ip().is_unspecified() {
                address.set_ip(host.parse().unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)));
            }
            Ok(Listener {
                socket,
                kind,
                address,
                backoff: BACKOFF_MIN,
                accepted_in_batch: 0,
                first_reserved_fd: first_reserved(),
            })
        })
        .map_err(|error| BindError::Io {
            host: host.to_owned(),
            port,
            error,
        })
}

/// Listens on the first address of `host` that this machine has.
fn open(host: &str, port: i32) -> IoResult<TcpListener> {
    let port = u16::try_from(port).unwrap_or(0);
    let mut last_error = Error::other(format!("lookup {host}: no such host"));
    for address in addresses(host, port)? {
        match open_one(address) {
            Err(error) if is_address_unavailable(&error) => last_error = error,
            opened => return opened,
        }
    }
    Err(last_error)
}

/// Whether the error means that the address, or its whole address family, is not available on this machine.
fn is_address_unavailable(error: &Error) -> bool {
    error.kind() == ErrorKind::AddrNotAvailable
        || error.raw_os_error() == Some(Errno::AFNOSUPPORT.raw_os_error())
}

/// Addresses to try for `host`, in Go's order. An unspecified address of either family covers both; a name resolves to
/// its IPv4 addresses first.
fn addresses(host: &str, port: u16) -> IoResult<Vec<SocketAddr>> {
    let ips = match host.parse::<IpAddr>() {
        Ok(ip) if !ip.is_unspecified() => vec![ip],
        Err(_) if !host.is_empty() => {
            let mut ips: Vec<IpAddr> = (host, port).to_socket_addrs()?.map(|a| a.ip()).collect();
            ips.sort_by_key(IpAddr::is_ipv6);
            ips
        }
        _ => vec![Ipv6Addr::UNSPECIFIED.into(), Ipv4Addr::UNSPECIFIED.into()],
    };
    Ok(ips.into_iter().map(|ip| SocketAddr::new(ip, port)).collect())
}

fn open_one(address: SocketAddr) -> IoResult<TcpListener> {
    let domain = socket2::Domain::for_address(address);
    let socket = socket2::Socket::new(domain, socket2::Type::STREAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(!address.ip().is_unspecified())?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    // Accepted sockets inherit this.
    socket.set_tcp_nodelay(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

impl Listener {
    /// Passes each connection to `admit`, until the future is dropped. Backs off after a connection that uses a reserved
    /// descriptor, which `admit` should refuse.
    pub async fn accept_all(mut self, mut admit: impl FnMut(Incoming)) {
        loop {
            let incoming = self.next().await;
            let uses_reserved_fd = incoming.uses_reserved_fd;
            admit(incoming);
            if uses_reserved_fd {
                self.back_off_for_reserved_fd().await;
            }
        }
    }

    /// Waits for the next connection. After an error such as descriptor exhaustion, logs it and backs off instead of
    /// spinning.
    pub async fn next(&mut self) -> Incoming {
        self.accepted_in_batch = (self.accepted_in_batch + 1) % ACCEPT_BATCH_MAX;
        if self.accepted_in_batch == 0 {
            tokio::task::yield_now().await;
        }
        loop {
            match self.socket.accept().await {
                Ok((stream, mut address)) => {
                    address.set_ip(address.ip().to_canonical());
                    if stream.as_raw_fd() >= self.first_reserved_fd {
                        self.first_reserved_fd = first_reserved();
                    }
                    let uses_reserved_fd = stream.as_raw_fd() >= self.first_reserved_fd;
                    if !uses_reserved_fd {
                        self.backoff = BACKOFF_MIN;
                    }
                    return Incoming {
                        stream,
                        address,
                        uses_reserved_fd,
                    };
                }
                // The client disconnected before the accept.
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                Err(error) => self.back_off(&error.to_string()).await,
            }
        }
    }

    /// Backs off after a connection has used a reserved descriptor.
    async fn back_off_for_reserved_fd(&mut self) {
        self.back_off("too many open files: the remaining descriptors are reserved for the store")
            .await;
    }

    /// Logs the accept error and waits, with exponential backoff.
    async fn back_off(&mut self, reason: &str) {
        let (kind, ms) = (self.kind, self.backoff.as_millis());
        tracing::error!("Temporary {kind} Accept Error({reason}), sleeping {ms}ms");
        sleep(self.backoff).await;
        self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unspecified_address_means_both_families() {
        let both = vec!["[::]:4222".parse().unwrap(), "0.0.0.0:4222".parse().unwrap()];
        for host in ["", "0.0.0.0", "::"] {
            assert_eq!(addresses(host, 4222).unwrap(), both, "{host}");
        }
        assert_eq!(addresses("::1", 1).unwrap(), ["[::1]:1".parse().unwrap()]);
        let local = addresses("localhost", 1).unwrap();
        assert_eq!(local.first(), Some(&"127.0.0.1:1".parse().unwrap()));
    }

    #[test]
    fn hosts_with_colons_are_bracketed() {
        assert_eq!(
            (join_host_port("::", 1), join_host_port("a.b", 2)),
            ("[::]:1".into(), "a.b:2".into())
        );
    }
}
