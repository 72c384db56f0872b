//! Sets up a gateway connection and its TLS, which starts before any protocol line.

use std::sync::Arc;

use natterjack_net::tls::Endpoint;
use natterjack_proto::route::Scope;
use tokio::net::TcpStream;

use super::Gateways;
use crate::broker::Broker;
use crate::conn::Kind;
use crate::link::remote::{Timers, open_tcp_link};
use crate::link::{Refused, ServerLink, tls};

impl Gateways {
    /// Creates the link for a new gateway connection.
    pub(super) fn open_link(
        &self,
        broker: &Arc<Broker>,
        stream: TcpStream,
        address: std::net::SocketAddr,
    ) -> ServerLink {
        let (limits, pings) = (&broker.options.limits, self.options.pings);
        let interval_ns = pings.interval_ns.unwrap_or(limits.ping_interval_ns);
        let timers = Timers {
            ping_interval_ns: interval_ns.min(natterjack_config::Gateways::PING_INTERVAL_NS_MAX),
            ping_max: pings.max.unwrap_or(limits.ping_max),
            handshake_ns: self.options.auth_timeout_ns,
            writes: *self.writes.lock(),
        };
        let mut link = open_tcp_link(broker, stream, address, Kind::Gateway, timers);
        link.parser.scope = Scope::Gateway;
        link
    }

    /// Runs the TLS handshake with `endpoint`, if there is one; `host` is set on the dialling side.
    pub(super) async fn tls_handshake(
        link: &ServerLink,
        endpoint: Option<&Arc<Endpoint>>,
        host: Option<&str>,
    ) -> Result<(), Refused> {
        let (Some(endpoint), Some(stream)) = (endpoint, link.conn.io.socket()) else {
            return Ok(());
        };
        let result = tls::handshake(&link.conn, &stream, endpoint, host, false).await;
        result.map_err(|_| tls::FAILED)
    }
}
