//! TLS of routes: the handshake comes first, and both servers present certificates. Like nats-server's `createRoute`
//! and `isRouterAuthorized`.

use std::net::IpAddr;
use std::sync::Arc;

use natterjack_config::cluster::RouteUrl;

use super::task::{Origin, Task};
use crate::clock;
use crate::conn::{CloseReason, Conn};
use crate::tls::Endpoint;

impl Task {
    /// Runs the TLS handshake, if configured; returns `false` if it ended the connection.
    pub(super) async fn encrypt(&mut self) -> bool {
        let conn = Arc::clone(&self.link.conn);
        let (Some(endpoint), Some(stream)) = (self.cluster.tls.load_full(), conn.io.socket()) else {
            return true;
        };
        let label = conn.label();
        let done = match &self.origin {
            Origin::Dialled { url, .. } => {
                tracing::debug!("{label} - Starting TLS route client handshake");
                let is_address = url.host.parse::<IpAddr>().is_ok();
                let name = self.cluster.certified_name(&url.host);
                let done = endpoint.connect(&stream, &name).await;
                if is_address && done.as_ref().is_err_and(|failure| failure.is_about_name()) {
                    // Its certificate may name the address instead.
                    *self.cluster.tls_name.lock() = None;
                }
                done
            }
            Origin::Accepted { .. } => {
                tracing::debug!("{label} - Starting TLS route server handshake");
                endpoint.accept(&stream, &[]).await
            }
        };
        match done {
            Ok(session) => {
                conn.io.encrypt(session, false);
                self.link.deadline = Some(clock::mono() + self.cluster.current().auth_timeout_ns);
                true
            }
            Err(failure) => {
                if let Some(detail) = failure.detail() {
                    tracing::debug!("{label} - {detail}");
                }
                let text = failure.text(stream.local_addr().ok(), conn.address);
                tracing::error!("{label} - TLS route handshake error: {text}");
                conn.close(CloseReason::TlsHandshakeFailure);
                false
            }
        }
    }

    /// Whether the other server's certificate admits it; `None` if certificates do not decide.
    pub(super) fn is_known_by_certificate(&self) -> Option<bool> {
        let endpoint = self.cluster.tls.load_full()?;
        let routes = self.cluster.configured_routes();
        let options = self.cluster.current();
        admits(&endpoint, &self.link.conn, &routes, options.user.as_deref())
    }
}

/// Whether the certificate of `conn` admits the other server, because it names one of the configured `urls`, or `user`.
/// `None` if certificates do not decide.
pub(crate) fn admits(
    endpoint: &Endpoint,
    conn: &Conn,
    urls: &[RouteUrl],
    user: Option<&str>,
) -> Option<bool> {
    let (map, check_urls) = (endpoint.options.map, endpoint.options.check_known_urls);
    if !map && !check_urls {
        return None;
    }
    let Some(peer) = conn.io.tls().and_then(|tls| tls.peer.as_ref()) else {
        return Some(false);
    };
    let is_known = |name: &String| urls.iter().any(|url| names(name, url));
    let is_user = user.is_some_and(|user| peer.names.stands_for(user));
    Some((check_urls && peer.names.dns.iter().any(is_known)) || (map && is_user))
}

/// Whether a certificate name, which may begin with `*.`, matches the host of `url`.
fn names(name: &str, url: &RouteUrl) -> bool {
    let (name, host) = (name.to_lowercase(), url.host.to_lowercase());
    match name.strip_prefix("*.") {
        Some(rest) => host.split_once('.').is_some_and(|(_, host)| host == rest),
        None => name == host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_name_hosts_of_routes() {
        let url = RouteUrl::parse("nats://N1.example.com:6222").unwrap();
        assert!(names("n1.example.com", &url) && names("*.example.com", &url));
        assert!(!names("*.com", &url) && !names("example.com", &url) && !names("*", &url));
    }
}
