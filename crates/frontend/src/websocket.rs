//! The WebSocket listener for clients, MQTT and leaf nodes: performs the TLS handshake and the HTTP upgrade, then hands
//! the connection to the service that its path selects. Framing is in `natterjack_net::socket::io::websocket`.

mod head;

use std::collections::VecDeque;
use std::future::pending;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use natterjack_broker::broker::Broker;
use natterjack_broker::link::leaf;
use natterjack_broker::login::unauthenticated::Slot;
use natterjack_config::WebSocket;
use natterjack_net::clock;
pub use natterjack_net::listen;
use natterjack_net::listen::{Incoming, Listener};
use natterjack_net::socket::io::Io;
use natterjack_net::socket::io::websocket::{Cookies, UpgradeParams};
use natterjack_net::tls::{Endpoint, Failure};
use natterjack_proto::ws::{Refusal, Request, Status, Terms, accept as accepted};
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout_at};

use crate::ListenError;

use head::RequestBuffer;

/// Maximum number of concurrent handshakes. Above it, the oldest is aborted.
const HANDSHAKES_MAX: usize = 4096;
/// List length at which finished handshakes are first swept.
const SWEEP_MIN: usize = 64;
/// The header in which a proxy reports the client's address.
const FORWARDED: &str = "X-Forwarded-For";
/// The response to plain HTTP on a TLS listener, as Go's HTTP server sends it.
const NOT_TLS: &[u8] = b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";

/// Service that a WebSocket is opened for, by the end of its path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Service {
    Clients,
    LeafNodes,
    Mqtt,
}

impl Service {
    /// A proxy may put anything before the path.
    fn from_path(path: &str) -> Self {
        if path.ends_with("/leafnode") {
            Self::LeafNodes
        } else if path.ends_with("/mqtt") {
            Self::Mqtt
        } else {
            Self::Clients
        }
    }
}

/// Binds the WebSocket listener, if configured.
///
/// # Errors
/// The listener cannot bind.
pub fn listen(broker: &Broker) -> Result<Option<Listener>, ListenError> {
    let config = broker.config.load();
    let Some(port) = &config.tls.websocket else {
        return Ok(None);
    };
    let host = &port.options.host;
    let listener = listen::bind("Websocket", host, port.options.port).map_err(ListenError::WebSocket)?;
    let _already_set = broker.websockets.set(listener.address);
    let address = listen::join_host_port(host, listener.address.port());
    let scheme = if port.endpoint().is_some() { "wss" } else { "ws" };
    tracing::info!("Listening for websocket clients on {scheme}://{address}");
    if port.endpoint().is_none() {
        tracing::warn!("Websocket not configured with TLS. DO NOT USE IN PRODUCTION!");
    }
    Ok(Some(listener))
}

/// Accepts WebSocket clients until the task is aborted.
pub async fn accept(broker: Arc<Broker>, listener: Option<Listener>) {
    let Some(listener) = listener else {
        return pending().await;
    };
    let mut handshakes = PendingHandshakes::default();
    let budget = Arc::new(Semaphore::new(head::SHARED_BYTES));
    let start_handshake = |incoming: Incoming| {
        let address = incoming.address.ip();
        let has_capacity = {
            let config = broker.config.load();
            broker
                .logins
                .unauthenticated
                .has_capacity(address, &config.options.limits)
        };
        if has_capacity {
            let task = tokio::spawn(open(Arc::clone(&broker), incoming, Arc::clone(&budget)));
            handshakes.push(task.abort_handle());
        }
    };
    listener.accept_all(start_handshake).await;
}

/// Handshake tasks, oldest first. May include finished ones until the next sweep.
#[derive(Debug, Default)]
struct PendingHandshakes {
    tasks: VecDeque<AbortHandle>,
    /// Length that triggers the next sweep.
    sweep_at: usize,
}

impl PendingHandshakes {
    fn push(&mut self, task: AbortHandle) {
        if self.tasks.len() >= self.sweep_at {
            self.tasks.retain(|task| !task.is_finished());
            while self.tasks.len() >= HANDSHAKES_MAX
                && let Some(oldest) = self.tasks.pop_front()
            {
                oldest.abort();
            }
            self.sweep_at = (2 * self.tasks.len()).clamp(SWEEP_MIN, HANDSHAKES_MAX);
        }
        self.tasks.push_back(task);
    }
}

/// Runs the TLS handshake and the HTTP upgrade within the handshake timeout.
async fn open(broker: Arc<Broker>, incoming: Incoming, budget: Arc<Semaphore>) {
    let config = broker.config.load_full();
    let Some(port) = &config.tls.websocket else { return };
    let slot = Slot::take(&broker, incoming.address.ip());
    let (address, uses_reserved_fd) = (incoming.address, incoming.uses_reserved_fd);
    let handshake = Handshake {
        io: Io::tcp(incoming.stream),
        address,
        has_mqtt: broker.mqtt.get().is_some(),
        pre_auth_bytes_max: config.options.limits.pre_auth_bytes_max,
    };
    let deadline = Instant::now() + Duration::from_nanos(port.options.handshake_timeout_ns());
    if let Some(endpoint) = port.endpoint()
        && Box::pin(handshake.upgrade_to_tls(endpoint, deadline))
            .await
            .is_err()
    {
        return;
    }
    let head = RequestBuffer::new(handshake.pre_auth_bytes_max, budget);
    let service = match timeout_at(deadline, handshake.upgrade(&port.options, head)).await {
        Ok(Ok(service)) => service,
        // The cause was logged, unless the client just disconnected.
        Ok(Err(_)) => return,
        Err(_) => return natterjack_net::debug!("{address} - websocket handshake timeout"),
    };
    // A client is counted by its session from here on.
    drop(slot);
    match service {
        Service::Clients => crate::client::accept::admit(&broker, handshake.io, address, uses_reserved_fd),
        Service::LeafNodes => leaf::admit(&broker, handshake.io, address),
        Service::Mqtt => {
            if let Some(mqtt) = broker.mqtt.get() {
                Arc::clone(mqtt).admit(&broker, handshake.io, address, uses_reserved_fd);
            }
        }
    }
}

/// A connection before its WebSocket upgrade.
#[derive(Debug)]
struct Handshake {
    io: Io,
    address: SocketAddr,
    /// Whether MQTT is enabled.
    has_mqtt: bool,
    pre_auth_bytes_max: usize,
}

impl Handshake {
    /// Responds to HTTP requests until one upgrades the connection.
    async fn upgrade(&self, options: &WebSocket, mut head: RequestBuffer) -> io::Result<Service> {
        loop {
            match self.handle_request(&head, options) {
                Verdict::Incomplete => {
                    let mut chunk = Vec::new();
                    self.io.read_append(&mut chunk).await?;
                    head.push(&chunk);
                }
                Verdict::Upgraded(response) => {
                    self.io.write_all(&response.head).await?;
                    self.io.enable_websocket(response.params);
                    return Ok(response.service);
                }
                Verdict::Rejected { response, used } => {
                    self.io.write_all(&response).await?;
                    head.consume(used);
                }
                Verdict::Close { response } => {
                    self.io.write_all(&response).await?;
                    self.io.shutdown();
                    return Err(ErrorKind::ConnectionAborted.into());
                }
            }
        }
    }

    async fn upgrade_to_tls(&self, endpoint: &Endpoint, deadline: Instant) -> io::Result<()> {
        let stream = self.io.socket().ok_or(ErrorKind::NotConnected)?;
        let accepted = timeout_at(deadline, endpoint.accept(&stream, &[])).await;
        let failure = match accepted.unwrap_or(Err(Failure::Timeout)) {
            Ok(session) => {
                self.io.enable_tls(session, false);
                return Ok(());
            }
            Err(failure) => failure,
        };
        if matches!(failure, Failure::NotTls) {
            let _ignored = self.io.try_write(NOT_TLS);
        }
        let address = self.address;
        let text = failure.text(stream.local_addr().ok(), address);
        tracing::error!("websocket: TLS handshake error from {address}: {text}");
        Err(ErrorKind::ConnectionAborted.into())
    }

    /// Handles the first request in `head`.
    fn handle_request(&self, head: &RequestBuffer, options: &WebSocket) -> Verdict {
        let mut response = Vec::new();
        let request = match head.request() {
            Ok(Some(request)) => request,
            Ok(None) => return Verdict::Incomplete,
            Err(refusal) => {
                refusal.encode(None, "", &mut response);
                return Verdict::Close { response };
            }
        };
        let reason = match validate_upgrade(&request, options, self) {
            Ok(upgraded) if request.len == head.len() => return Verdict::Upgraded(upgraded),
            // The extra data would have to be read as frames, before the upgrade was confirmed.
            Ok(_) => "client sent data before handshake is complete".into(),
            Err(refusal) => {
                refusal.encode(Some(&request), &clock::http_date(), &mut response);
                refusal.why
            }
        };
        tracing::error!("{} - websocket handshake error: {reason}", self.address);
        if response.is_empty() || request.is_last() {
            return Verdict::Close { response };
        }
        let used = request.len;
        Verdict::Rejected { response, used }
    }
}

/// The result of handling the client's input.
#[derive(Debug)]
enum Verdict {
    /// The request is incomplete.
    Incomplete,
    /// The upgrade is accepted.
    Upgraded(Upgrade),
    /// The request of `used` bytes is rejected; the client may send another.
    Rejected { response: Vec<u8>, used: usize },
    /// The request is rejected, and the connection must be closed.
    Close { response: Vec<u8> },
}

/// An accepted upgrade: the HTTP response, the negotiated parameters and the selected service.
#[derive(Debug)]
struct Upgrade {
    head: Vec<u8>,
    params: UpgradeParams,
    service: Service,
}

/// Validates `request` as a WebSocket upgrade.
fn validate_upgrade(
    request: &Request<'_>,
    options: &WebSocket,
    handshake: &Handshake,
) -> Result<Upgrade, Refusal> {
    let service = Service::from_path(request.path());
    if service == Service::Mqtt && !handshake.has_mqtt {
        let reason = "mqtt websocket endpoint not enabled";
        return Err(Refusal::new(Status::NotFound, reason));
    }
    let key = request.check()?;
    let origin = request.header("Origin").filter(|origin| !origin.is_empty());
    let origin = origin
        .or_else(|| request.header("Sec-WebSocket-Origin"))
        .unwrap_or_default();
    let header = |name| request.header(name).unwrap_or_default();
    options
        .check_origin(origin, header("Host"))
        .map_err(|reason| Refusal::new(Status::Forbidden, format!("origin not allowed: {reason}")))?;
    let cookie = |name: &Option<String>| {
        let name = name.as_ref().filter(|_| service != Service::LeafNodes)?;
        // These stay in memory until the login.
        request
            .cookie(name)
            .filter(|value| value.len() <= handshake.pre_auth_bytes_max)
            .map(str::to_owned)
    };
    let mut cookies = [
        &options.jwt_cookie,
        &options.user_cookie,
        &options.password_cookie,
        &options.token_cookie,
    ]
    .map(cookie);
    // A page cannot set any of these headers.
    let hosts = [header("Host"), header("X-Forwarded-Host")];
    if cookies.iter().any(Option::is_some)
        && !options.trusts_cookies(origin, header("Sec-Fetch-Site"), &hosts)
    {
        tracing::warn!(
            "{} - websocket cookies ignored: the page at \"{origin:.200}\" is on another site; list it in allowed_origins if it may use them",
            handshake.address
        );
        cookies = Default::default();
    }
    let [jwt, user, password, token] = cookies;
    let params = UpgradeParams {
        is_compressed: options.compression && request.offers_compression(),
        is_unmasked: request.refuses_masks(),
        forwarded: request.header(FORWARDED).and_then(|ip| ip.parse().ok()),
        cookies: Cookies {
            jwt,
            user,
            password,
            token,
        },
        ..UpgradeParams::default()
    };
    let terms = Terms {
        is_compressed: params.is_compressed,
        is_unmasked: params.is_unmasked,
        protocol: (service == Service::Mqtt).then_some("mqtt"),
    };
    let mut head = Vec::new();
    accepted(key, &terms, &options.headers, &mut head);
    Ok(Upgrade {
        head,
        params,
        service,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_of_the_path_does_not_matter() {
        for (path, wanted) in [
            ("/", Service::Clients),
            ("/a/leafnode", Service::LeafNodes),
            ("/mqtt", Service::Mqtt),
            ("/mqtt/", Service::Clients),
        ] {
            assert_eq!(Service::from_path(path), wanted, "{path}");
        }
    }

    #[tokio::test]
    async fn the_oldest_handshake_is_aborted() {
        let mut handshakes = PendingHandshakes::default();
        let tasks: Vec<_> = (0..=HANDSHAKES_MAX)
            .map(|_| {
                let task = tokio::spawn(pending::<()>());
                handshakes.push(task.abort_handle());
                task
            })
            .collect();
        let mut tasks = tasks.into_iter();
        assert!(tasks.next().unwrap().await.unwrap_err().is_cancelled());
        assert!(tasks.all(|task| !task.is_finished()));
        assert_eq!(handshakes.tasks.len(), HANDSHAKES_MAX);
    }
}
