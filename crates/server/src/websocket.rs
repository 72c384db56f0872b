//! The WebSocket listener for clients, MQTT and leaf nodes: performs the TLS handshake and the HTTP upgrade, then hands
//! the connection to the service that its path selects. Framing is in `conn/io/websocket.rs`.

mod head;

use std::collections::VecDeque;
use std::future::pending;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use natterjack_config::WebSocket;
use natterjack_proto::ws::{Refusal, Request, Status, Terms, accept as accepted};
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout_at};

use crate::conn::io::Io;
use crate::conn::io::websocket::{Cookies, Opening};
use crate::listen::{self, Incoming, Listener};
use crate::server::Server;
use crate::tls::{Endpoint, Failure};
use crate::unauthenticated::Slot;
use crate::{clock, leaf, mqtt};
use head::Head;

/// Maximum number of concurrent handshakes. Above it, the oldest is aborted.
const OPENING_MAX: usize = 4096;
/// List length at which finished handshakes are first swept.
const OPENING_MIN: usize = 64;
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
    fn at(path: &str) -> Self {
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
/// A log message.
pub(crate) fn listen(server: &Server) -> Result<Option<Listener>, String> {
    let live = server.live.load();
    let Some(port) = &live.tls.websocket else {
        return Ok(None);
    };
    let host = &port.options.host;
    let listener = listen::bind("Websocket", host, port.options.port)
        .map_err(|why| format!("Unable to listen for websocket connections: {why}"))?;
    let _first = server.websockets.set(listener.address);
    let address = listen::join(host, listener.address.port());
    let scheme = if port.endpoint().is_some() { "wss" } else { "ws" };
    tracing::info!("Listening for websocket clients on {scheme}://{address}");
    if port.endpoint().is_none() {
        tracing::warn!("Websocket not configured with TLS. DO NOT USE IN PRODUCTION!");
    }
    Ok(Some(listener))
}

/// Accepts WebSocket clients until the task is aborted.
pub(crate) async fn accept(server: Arc<Server>, listener: Option<Listener>) {
    let Some(mut listener) = listener else {
        return pending().await;
    };
    let mut openings = Openings::default();
    let budget = Arc::new(Semaphore::new(head::SHARED_BYTES));
    loop {
        let incoming = listener.next().await;
        let is_surplus = incoming.is_surplus;
        let address = incoming.address.ip();
        let fits = {
            let live = server.live.load();
            server.unauthenticated.fits(address, &live.options.limits)
        };
        if fits {
            let task = tokio::spawn(open(Arc::clone(&server), incoming, Arc::clone(&budget)));
            openings.push(task.abort_handle());
        }
        if is_surplus {
            listener.pause_for_store().await;
        }
    }
}

/// Handshake tasks, oldest first. May include finished ones until the next sweep.
#[derive(Debug, Default)]
struct Openings {
    tasks: VecDeque<AbortHandle>,
    /// Length that triggers the next sweep.
    full: usize,
}

impl Openings {
    fn push(&mut self, task: AbortHandle) {
        if self.tasks.len() >= self.full {
            self.tasks.retain(|task| !task.is_finished());
            while self.tasks.len() >= OPENING_MAX
                && let Some(oldest) = self.tasks.pop_front()
            {
                oldest.abort();
            }
            self.full = (2 * self.tasks.len()).clamp(OPENING_MIN, OPENING_MAX);
        }
        self.tasks.push_back(task);
    }
}

/// Runs the TLS handshake and the HTTP upgrade within the handshake timeout.
async fn open(server: Arc<Server>, incoming: Incoming, budget: Arc<Semaphore>) {
    let live = server.live.load_full();
    let Some(port) = &live.tls.websocket else { return };
    let _unsupported = incoming.stream.set_nodelay(true);
    let counted = Slot::take(&server, incoming.address.ip());
    let (address, is_surplus) = (incoming.address, incoming.is_surplus);
    let visit = Visit {
        io: Io::tcp(incoming.stream),
        address,
        has_mqtt: live.mqtt.port != 0,
        pre_auth_bytes_max: live.options.limits.pre_auth_bytes_max,
    };
    let deadline = Instant::now() + Duration::from_nanos(port.options.handshake_timeout_ns());
    if let Some(endpoint) = port.endpoint()
        && Box::pin(visit.encrypt(endpoint, deadline)).await.is_err()
    {
        return;
    }
    let head = Head::new(visit.pre_auth_bytes_max, budget);
    let service = match timeout_at(deadline, visit.welcome(&port.options, head)).await {
        Ok(Ok(service)) => service,
        // The cause was logged, unless the client just disconnected.
        Ok(Err(_)) => return,
        Err(_) => return tracing::debug!("{address} - websocket handshake timeout"),
    };
    // A client is counted by its session from here on.
    drop(counted);
    match service {
        Service::Clients => listen::admit(&server, visit.io, address, is_surplus),
        Service::LeafNodes => leaf::admit(&server, visit.io, address),
        Service::Mqtt => mqtt::admit(&server, visit.io, address, is_surplus),
    }
}

/// A connection before its WebSocket upgrade.
#[derive(Debug)]
struct Visit {
    io: Io,
    address: SocketAddr,
    /// Whether MQTT is enabled.
    has_mqtt: bool,
    pre_auth_bytes_max: usize,
}

impl Visit {
    /// Responds to HTTP requests until one upgrades the connection.
    async fn welcome(&self, options: &WebSocket, mut head: Head) -> io::Result<Service> {
        loop {
            match self.look(&head, options) {
                Verdict::Incomplete => {
                    let mut chunk = Vec::new();
                    self.io.read_onto(&mut chunk).await?;
                    head.push(&chunk);
                }
                Verdict::Opened(answer) => {
                    self.io.write_whole(&answer.head).await?;
                    self.io.frame(answer.opening);
                    return Ok(answer.service);
                }
                Verdict::Refused { answer, used } => {
                    self.io.write_whole(&answer).await?;
                    head.consume(used);
                }
                Verdict::Ended { answer } => {
                    self.io.write_whole(&answer).await?;
                    self.io.shutdown();
                    return Err(ErrorKind::ConnectionAborted.into());
                }
            }
        }
    }

    async fn encrypt(&self, endpoint: &Endpoint, deadline: Instant) -> io::Result<()> {
        let stream = self.io.socket().ok_or(ErrorKind::NotConnected)?;
        let accepted = timeout_at(deadline, endpoint.accept(&stream, &[])).await;
        let failure = match accepted.unwrap_or(Err(Failure::Late)) {
            Ok(session) => {
                self.io.encrypt(session, false);
                return Ok(());
            }
            Err(failure) => failure,
        };
        if matches!(failure, Failure::NotTls) {
            let _gone = self.io.try_write(NOT_TLS);
        }
        let address = self.address;
        let text = failure.text(stream.local_addr().ok(), address);
        tracing::error!("websocket: TLS handshake error from {address}: {text}");
        Err(ErrorKind::ConnectionAborted.into())
    }

    /// Handles the first request in `head`.
    fn look(&self, head: &Head, options: &WebSocket) -> Verdict {
        let mut answer = Vec::new();
        let request = match head.request() {
            Ok(Some(request)) => request,
            Ok(None) => return Verdict::Incomplete,
            Err(refusal) => {
                refusal.encode(None, "", &mut answer);
                return Verdict::Ended { answer };
            }
        };
        let why = match judge(&request, options, self) {
            Ok(opened) if request.len == head.len() => return Verdict::Opened(opened),
            // The extra data would have to be read as frames, before the upgrade was confirmed.
            Ok(_) => "client sent data before handshake is complete".into(),
            Err(refusal) => {
                refusal.encode(Some(&request), &clock::http_date(), &mut answer);
                refusal.why
            }
        };
        tracing::error!("{} - websocket handshake error: {why}", self.address);
        if answer.is_empty() || request.is_last() {
            return Verdict::Ended { answer };
        }
        let used = request.len;
        Verdict::Refused { answer, used }
    }
}

/// The result of handling the client's input.
#[derive(Debug)]
enum Verdict {
    /// The request is incomplete.
    Incomplete,
    /// The upgrade is accepted.
    Opened(Answer),
    /// The request of `used` bytes is rejected; the client may send another.
    Refused { answer: Vec<u8>, used: usize },
    /// The request is rejected, and the connection must be closed.
    Ended { answer: Vec<u8> },
}

/// An accepted upgrade: the HTTP response, the negotiated parameters and the selected service.
#[derive(Debug)]
struct Answer {
    head: Vec<u8>,
    opening: Opening,
    service: Service,
}

/// Validates `request` as a WebSocket upgrade.
fn judge(request: &Request<'_>, options: &WebSocket, visit: &Visit) -> Result<Answer, Refusal> {
    let service = Service::at(request.path());
    if service == Service::Mqtt && !visit.has_mqtt {
        let why = "mqtt websocket endpoint not enabled";
        return Err(Refusal::new(Status::NotFound, why));
    }
    let key = request.check()?;
    let origin = request.header("Origin").filter(|origin| !origin.is_empty());
    let origin = origin.or_else(|| request.header("Sec-WebSocket-Origin"));
    options
        .check_origin(
            origin.unwrap_or_default(),
            request.header("Host").unwrap_or_default(),
        )
        .map_err(|why| Refusal::new(Status::Forbidden, format!("origin not allowed: {why}")))?;
    let cookie = |name: &Option<String>| {
        let name = name.as_ref().filter(|_| service != Service::LeafNodes)?;
        // These stay in memory until the login.
        request
            .cookie(name)
            .filter(|value| value.len() <= visit.pre_auth_bytes_max)
            .map(str::to_owned)
    };
    let opening = Opening {
        is_compressed: options.compression && request.offers_compression(),
        is_unmasked: request.refuses_masks(),
        forwarded: request.header(FORWARDED).and_then(|ip| ip.parse().ok()),
        cookies: Cookies {
            jwt: cookie(&options.jwt_cookie),
            user: cookie(&options.user_cookie),
            password: cookie(&options.password_cookie),
            token: cookie(&options.token_cookie),
        },
        ..Opening::default()
    };
    let terms = Terms {
        is_compressed: opening.is_compressed,
        is_unmasked: opening.is_unmasked,
        protocol: (service == Service::Mqtt).then_some("mqtt"),
    };
    let mut head = Vec::new();
    accepted(key, &terms, &options.headers, &mut head);
    Ok(Answer {
        head,
        opening,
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
            assert_eq!(Service::at(path), wanted, "{path}");
        }
    }

    #[tokio::test]
    async fn the_oldest_gives_way() {
        let mut openings = Openings::default();
        let tasks: Vec<_> = (0..=OPENING_MAX)
            .map(|_| {
                let task = tokio::spawn(pending::<()>());
                openings.push(task.abort_handle());
                task
            })
            .collect();
        let mut tasks = tasks.into_iter();
        assert!(tasks.next().unwrap().await.unwrap_err().is_cancelled());
        assert!(tasks.all(|task| !task.is_finished()));
        assert_eq!(openings.tasks.len(), OPENING_MAX);
    }
}
