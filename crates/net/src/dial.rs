//! Opens TCP connections to other servers, for routes, gateways and leaf nodes.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use natterjack_config::cluster::RouteUrl;
use parking_lot::Mutex;
use rand::seq::SliceRandom as _;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

/// Longest wait for one address. Allows for a lost SYN on a link with round trips of a second.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Head start of an address over the next one, so that a dead host does not hold up the others.
const STAGGER: Duration = Duration::from_millis(500);
/// Most addresses for which [`TlsNames`] remembers a name.
const TLS_NAMES_MAX: usize = 1024;

/// Connects to any address of `host_port`, waiting up to `limit` for each.
pub async fn connect(host_port: &str, limit: Duration) -> io::Result<TcpStream> {
    connect_any(resolve(host_port).await?, limit).await
}

/// Returns the addresses of `host_port` in random order. Only the system resolver's own timeouts apply.
pub async fn resolve(host_port: &str) -> io::Result<Vec<SocketAddr>> {
    let mut addresses: Vec<_> = lookup_host(host_port).await?.collect();
    addresses.shuffle(&mut rand::rng());
    Ok(addresses)
}

/// Tries `addresses` in order, and returns the first connection or the last error.
pub async fn connect_any(addresses: Vec<SocketAddr>, limit: Duration) -> io::Result<TcpStream> {
    let mut error = io::Error::new(io::ErrorKind::NotFound, "no such host");
    let mut untried = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    loop {
        attempts.extend(untried.next().map(|to| timeout(limit, TcpStream::connect(to))));
        match timeout(STAGGER, attempts.next()).await {
            Ok(Some(Ok(Ok(stream)))) => return Ok(stream),
            Ok(Some(Ok(Err(failure)))) => error = failure,
            Ok(Some(Err(_))) => error = io::Error::new(io::ErrorKind::TimedOut, "i/o timeout"),
            Ok(None) => return Err(error),
            Err(_) => {}
        }
    }
}

/// Whether a connection to `address` would reach this server's own `listener`.
pub fn is_own(address: SocketAddr, listener: SocketAddr) -> bool {
    address.port() == listener.port()
        && (address.ip() == listener.ip() || (listener.ip().is_unspecified() && is_local(address)))
}

/// Whether `address` belongs to this machine, which the kernel shows by choosing it as the source too. Sends nothing.
/// Binding alone proves nothing on hosts with `ip_nonlocal_bind`.
fn is_local(address: SocketAddr) -> bool {
    let any = match address {
        SocketAddr::V4(_) => IpAddr::from([0; 4]),
        SocketAddr::V6(_) => IpAddr::from([0; 16]),
    };
    let source = || {
        let socket = UdpSocket::bind((any, 0))?;
        socket.connect(address)?;
        socket.local_addr()
    };
    address.ip().is_loopback() || source().is_ok_and(|source| source.ip() == address.ip())
}

/// Whether `host` is a DNS name, not an IP address.
pub fn is_host_name(host: &str) -> bool {
    host.parse::<IpAddr>().is_err()
}

/// Chooses the name that a dialled server's certificate must have. Servers announce each other by IP address, while
/// their certificates may have that address or a configured host name, so failed handshakes rotate through these.
#[derive(Debug, Default)]
pub struct TlsNames {
    /// Number of failed TLS handshakes by IP address and port, which selects the next name to try.
    failures: Mutex<HashMap<(String, u16), usize>>,
}

impl TlsNames {
    /// Returns the name for the next handshake with `host` and `port`.
    pub fn choose(&self, host: &str, port: u16, configured: &[RouteUrl]) -> String {
        if is_host_name(host) {
            return host.to_owned();
        }
        let hosts = configured.iter().map(|url| url.host.as_str());
        let mut names: Vec<&str> = hosts.filter(|host| is_host_name(host)).collect();
        names.dedup();
        let is_configured = configured.iter().any(|url| url.host == host && url.port == port);
        names.insert(usize::from(!is_configured).min(names.len()), host);
        let failures = self.failures.lock().get(&(host.to_owned(), port)).copied();
        names[failures.unwrap_or(0) % names.len()].to_owned()
    }

    /// Moves on to the next name for `url`.
    pub fn reject(&self, url: &RouteUrl) {
        let mut failures = self.failures.lock();
        if failures.len() >= TLS_NAMES_MAX {
            failures.clear();
        }
        *failures.entry((url.host.clone(), url.port)).or_default() += 1;
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn only_the_local_listener_is_own() {
        let own = |address: &str, listener: &str| is_own(address.parse().unwrap(), listener.parse().unwrap());
        assert!(own("127.0.0.2:6222", "127.0.0.2:6222") && own("127.0.0.2:6222", "0.0.0.0:6222"));
        assert!(!own("127.0.0.3:6222", "127.0.0.2:6222") && !own("127.0.0.2:6223", "0.0.0.0:6222"));
    }

    #[tokio::test]
    async fn a_refused_address_is_skipped() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let unused = tokio::net::TcpSocket::new_v4().unwrap();
        unused.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let (open, closed) = (listener.local_addr().unwrap(), unused.local_addr().unwrap());
        let stream = connect_any(vec![closed, open], CONNECT_TIMEOUT).await.unwrap();
        assert_eq!(stream.peer_addr().unwrap(), open);
        assert!(connect_any(vec![closed], CONNECT_TIMEOUT).await.is_err());
    }

    #[test]
    fn an_address_is_checked_against_itself_and_each_configured_name() {
        let url = |text: &str| RouteUrl::parse(text).unwrap();
        let (names, configured) = (TlsNames::default(), [url("nats://a:1"), url("nats://b:1")]);
        for expected in ["a", "127.0.0.2", "b", "a"] {
            assert_eq!(names.choose("127.0.0.2", 1, &configured), expected);
            assert_eq!(names.choose("127.0.0.3", 1, &configured), "a");
            assert_eq!(names.choose("b", 1, &configured), "b");
            names.reject(&url("nats://127.0.0.2:1"));
        }
    }
}
