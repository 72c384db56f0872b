//! `POST /ui/messages`: the console's requests that need a login. For each, the server opens a client connection to
//! itself as that user, so that all client rules apply: who may log in from where, and which requests are allowed.
//!
//! A user with an nkey signs the nonce of that connection. `POST /ui/challenge` therefore opens it in advance, and the
//! browser sends the signature with its request.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream as Pair;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::HeaderMap;
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use natterjack_broker::broker::Broker;
use natterjack_broker::conn::{CloseReason, Conn};
use natterjack_console::Failure;
use natterjack_console::session::{self, Connection, Operation, Request};
use natterjack_frontend::client::accept::serve_or_refuse;
use natterjack_net::descriptors::first_reserved;
use natterjack_net::socket::io::Io;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{sleep, timeout};

use crate::monitor::access::{self, HttpClient};
use crate::server::Server;

/// Longest request, bytes. It may hold a message to publish.
const REQUEST_BYTES_MAX: usize = 128 * 1024;
/// Timeout of the whole request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which a request checks whether its connection has ended.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Most connections that wait for a signature. The server's authentication timeout applies to them too.
const CHALLENGES_MAX: usize = 64;

/// The connections that wait for a signature, by their nonce.
#[derive(Debug, Default)]
pub(super) struct Challenges(Mutex<HashMap<String, Client>>);

/// Why the console accepts no logins, or `None` if it does.
pub(super) fn login_obstacle(broker: &Broker, http_client: HttpClient) -> Option<&'static str> {
    let config = broker.config.load();
    if !config.requires_auth() {
        return Some("This server has no users who could log in.");
    }
    if access::requires_certificate(broker) {
        return Some("Clients of this server need a certificate, which the console cannot present.");
    }
    let encryption = &config.tls.encryption;
    if encryption.tls.is_some() && encryption.is_required() && !http_client.is_encrypted {
        return Some("Passwords of this server go over TLS only: open the console on https_port.");
    }
    None
}

/// Why the console shows no messages, or `None` if it does.
fn messages_obstacle(broker: &Broker, http_client: HttpClient) -> Option<&'static str> {
    let config = broker.config.load();
    if !config.presentation.console_messages {
        return Some("Messages are not shown here: http_console_messages is off.");
    }
    if !config.requires_auth() {
        return Some("Messages are shown to users only, and this server has none.");
    }
    login_obstacle(broker, http_client)
}

/// Reports whether the console can show messages, and if not, why. `actions` and `providers` are present if there
/// are any. `view` is present if a login can show more servers: `guest` needs none, and `reason` says why none is possible.
pub(super) fn availability(broker: &Arc<Broker>, headers: &HeaderMap, http_client: HttpClient) -> Value {
    let reason = messages_obstacle(broker, http_client);
    let mut answer = json!({"available": reason.is_none(), "reason": reason.unwrap_or_default()});
    if reason.is_none() && broker.config.load().presentation.console_actions {
        answer["actions"] = true.into();
    }
    let obstacle = login_obstacle(broker, http_client);
    let providers = super::oidc::providers(broker);
    if obstacle.is_none() && !providers.is_empty() {
        answer["providers"] = providers.into();
    }
    if !super::collect::is_alone(broker) {
        let is_open = access::is_open_to(broker, http_client);
        let foreign = access::foreign_host(broker, headers, http_client).filter(|_| is_open);
        let reason = foreign.as_deref().or(obstacle).unwrap_or_default();
        answer["view"] = json!({"guest": is_open && foreign.is_none(), "reason": reason});
    }
    answer
}

/// Checks that messages can be shown, and reads the request's body.
pub(super) async fn read_body(
    broker: &Broker,
    request: hyper::Request<Incoming>,
    http_client: HttpClient,
) -> Result<Bytes, Failure> {
    match messages_obstacle(broker, http_client) {
        Some(reason) => Err(Failure::new(403, reason)),
        None => read_json(request).await,
    }
}

pub(super) async fn read_json(request: hyper::Request<Incoming>) -> Result<Bytes, Failure> {
    // A cross-origin page cannot send this content type without a CORS preflight, which is not granted.
    let kind = request.headers().get(CONTENT_TYPE);
    if kind.is_none_or(|kind| kind.as_bytes() != b"application/json") {
        return Err(Failure::new(415, "The request must be JSON."));
    }
    let body = Limited::new(request.into_body(), REQUEST_BYTES_MAX)
        .collect()
        .await;
    let too_large = |_| {
        Failure::new(
            413,
            format!("The request must be shorter than {REQUEST_BYTES_MAX} bytes."),
        )
    };
    Ok(body.map_err(too_large)?.to_bytes())
}

pub(super) async fn in_time(work: impl Future<Output = Result<Value, Failure>>) -> Result<Value, Failure> {
    let outcome = timeout(REQUEST_TIMEOUT, Box::pin(work)).await;
    outcome.unwrap_or_else(|_| Err(Failure::new(504, "The request timed out.")))
}

/// Opens a connection for a signed login, and returns its nonce.
pub(super) async fn challenge(
    server: &Server,
    request: hyper::Request<Incoming>,
    http_client: HttpClient,
) -> Result<Value, Failure> {
    in_time(async {
        if let Some(reason) = login_obstacle(&server.broker, http_client) {
            return Err(Failure::new(403, reason));
        }
        read_json(request).await?;
        let (client, nonce) = Client::open(&server.broker, http_client.address).await?;
        if nonce.is_empty() {
            return Err(Failure::new(
                401,
                "No user of this server logs in with an nkey or a JWT.",
            ));
        }
        let mut waiting = server.console.challenges.0.lock();
        waiting.retain(|_, client| !client.guard.0.is_closed());
        if waiting.len() >= CHALLENGES_MAX {
            return Err(Failure::new(429, "Too many logins are in progress. Try again."));
        }
        waiting.insert(nonce.clone(), client);
        Ok(json!({"nonce": nonce}))
    })
    .await
}

/// Answers a request that needs a login.
pub(super) async fn handle(
    server: &Server,
    request: hyper::Request<Incoming>,
    http_client: HttpClient,
) -> Result<Value, Failure> {
    let broker = &server.broker;
    in_time(async {
        let request = Request::parse(&read_body(broker, request, http_client).await?)?;
        if request.is_action() && !broker.config.load().presentation.console_actions {
            return Err(Failure::new(
                403,
                "The console changes nothing here: http_console_actions is off.",
            ));
        }
        let mut client = Client::for_request(server, &request, http_client).await?;
        let outcome = client.run(&request).await;
        if outcome.is_ok() && request.op == Operation::Follow {
            return server.console.feeds.start(client, request.account, http_client);
        }
        client.close(broker).await;
        outcome
    })
    .await
}

/// Closes the server's end of a connection when it is dropped.
#[derive(Debug)]
struct CloseGuard(Arc<Conn>);

impl Drop for CloseGuard {
    fn drop(&mut self) {
        self.0.close(CloseReason::ClientClosed);
    }
}

/// A connection of the console to its own server.
#[derive(Debug)]
pub(super) struct Client {
    guard: CloseGuard,
    pub(super) connection: Connection<UnixStream>,
}

impl Client {
    /// Opens an in-process connection that is treated as coming from `address`, and returns it with its nonce.
    async fn open(broker: &Arc<Broker>, address: SocketAddr) -> Result<(Self, String), Failure> {
        let open = || {
            let (console_end, server_end) = Pair::pair()?;
            console_end.set_nonblocking(true)?;
            server_end.set_nonblocking(true)?;
            let is_surplus = console_end.as_raw_fd().max(server_end.as_raw_fd()) >= first_reserved();
            // Client connections need a `TcpStream`, which can wrap a Unix socket too.
            let server_end = TcpStream::from_std(OwnedFd::from(server_end).into())?;
            Ok((UnixStream::from_std(console_end)?, server_end, is_surplus))
        };
        let (console_end, server_end, is_surplus) = open()
            .map_err(|error: std::io::Error| Failure::new(502, format!("The connection failed: {error}.")))?;
        let limits = &broker.options.limits;
        let conn = Conn::new(
            broker.next_conn_id(),
            Io::tcp(server_end),
            address,
            broker.global_account(),
            limits.max_pending_bytes,
            limits.write_retry,
        );
        let guard = CloseGuard(Arc::new(conn.into_console()));
        serve_or_refuse(broker, Arc::clone(&guard.0), is_surplus);
        let (connection, nonce) = Connection::open(console_end).await?;
        Ok((Self { guard, connection }, nonce))
    }

    /// A new connection, or the one whose nonce `request` has signed.
    pub(super) async fn for_request(
        server: &Server,
        request: &Request,
        http_client: HttpClient,
    ) -> Result<Self, Failure> {
        if request.nonce.is_empty() {
            return Ok(Self::open(&server.broker, http_client.address).await?.0);
        }
        let waiting = server.console.challenges.0.lock().remove(&request.nonce);
        // Users can be bound to addresses, and the connection has that of the challenge.
        let waiting = waiting.filter(|client| client.guard.0.address.ip() == http_client.address.ip());
        waiting.ok_or_else(|| Failure::new(401, "The login took too long. Try again."))
    }

    /// The server's end of the connection.
    pub(super) fn conn(&self) -> &Conn {
        &self.guard.0
    }

    pub(super) async fn run(&mut self, request: &Request) -> Result<Value, Failure> {
        self.connection.log_in(request, rand::random()).await?;
        let account = Arc::clone(&self.guard.0.state.lock().account);
        let is_login = request.op == Operation::Login;
        // Otherwise the user would see a stream of the same name in their own account, under the wrong heading.
        if *account.name != *request.account && !(is_login && request.account.is_empty()) {
            return Err(Failure::new(
                403,
                format!("This user belongs to the account {:?}.", account.tag()),
            ));
        }
        if is_login {
            return Ok(json!({"account": &*account.name, "account_label": account.tag()}));
        }
        session::run(&mut self.connection, request).await
    }

    /// Closes the connection and waits until the server has removed it, so that it does not count against the connection
    /// limits of the user's next request.
    pub(super) async fn close(self, broker: &Broker) {
        let id = self.guard.0.id;
        drop(self);
        while broker.connection(id).is_some() {
            sleep(CLOSE_POLL_INTERVAL).await;
        }
    }
}
