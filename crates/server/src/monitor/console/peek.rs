//! `POST /ui/messages`: shows a stream's messages to a console user who logs in. The server opens a client connection
//! to itself as that user, so that all client rules apply: who may log in from where, and which requests are allowed.

use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream as Pair;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use hyper::{Request, StatusCode};
use natterjack_broker::broker::Broker;
use natterjack_broker::conn::Conn;
use natterjack_frontend::client::accept::serve_or_refuse;
use natterjack_jsapi::errors;
use natterjack_net::descriptors::first_reserved;
use natterjack_net::socket::io::Io;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{sleep, timeout};

/// Longest request, bytes.
const REQUEST_BYTES_MAX: usize = 16 * 1024;
/// Most messages per response.
const MESSAGES_MAX: u64 = 20;
/// Most base64 characters shown per message. A multiple of four, so that the truncated text still decodes.
const DATA_CHARS_MAX: usize = 4 * 2048;
/// Timeout of the whole request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which a request checks whether its connection has ended.
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Prefix of the reply subjects.
const INBOX: &str = "_INBOX.console";

/// The HTTP client of a console request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HttpClient {
    /// The address of the browser, or of a proxy in front of it.
    pub(crate) address: SocketAddr,
    /// Whether the connection uses HTTPS.
    pub(crate) is_encrypted: bool,
}

/// An HTTP status and an error message.
type HttpError = (StatusCode, String);

fn http_error<T>(status: StatusCode, text: impl Into<String>) -> Result<T, HttpError> {
    Err((status, text.into()))
}

/// Why the console accepts no logins, or `None` if it does.
fn unavailable_reason(broker: &Broker, http_client: HttpClient) -> Option<&'static str> {
    let config = broker.config.load();
    if !config.presentation.console || !config.presentation.console_messages {
        return Some("Messages are not shown here: http_console_messages is off.");
    }
    if !config.requires_auth() {
        return Some("Messages are shown to users only, and this server has none.");
    }
    let encryption = &config.tls.encryption;
    let tls = encryption.tls.as_ref().filter(|_| encryption.is_required());
    if tls.is_some_and(|tls| tls.verify || tls.map || !tls.pinned.is_empty()) {
        return Some("Clients of this server need a certificate, which the console cannot present.");
    }
    if tls.is_some() && !http_client.is_encrypted {
        return Some("Passwords of this server go over TLS only: open the console on https_port.");
    }
    None
}

/// Reports whether the console can show messages, and if not, why.
pub(crate) fn availability(broker: &Broker, http_client: HttpClient) -> (StatusCode, Value) {
    let reason = unavailable_reason(broker, http_client);
    (
        StatusCode::OK,
        json!({"available": reason.is_none(), "reason": reason.unwrap_or_default()}),
    )
}

/// Answers a request for messages.
pub(crate) async fn handle(
    broker: &Arc<Broker>,
    request: Request<Incoming>,
    http_client: HttpClient,
) -> (StatusCode, Value) {
    let found = match timeout(REQUEST_TIMEOUT, fetch_messages(broker, request, http_client)).await {
        Ok(found) => found,
        Err(_) => http_error(StatusCode::GATEWAY_TIMEOUT, "The request timed out."),
    };
    match found {
        Ok(messages) => (StatusCode::OK, json!({"messages": messages})),
        Err((status, text)) => (status, json!({"error": text})),
    }
}

async fn fetch_messages(
    broker: &Arc<Broker>,
    request: Request<Incoming>,
    http_client: HttpClient,
) -> Result<Vec<Value>, HttpError> {
    if let Some(reason) = unavailable_reason(broker, http_client) {
        return http_error(StatusCode::FORBIDDEN, reason);
    }
    // A cross-origin page cannot send this content type without a CORS preflight, which is not granted.
    let kind = request.headers().get(CONTENT_TYPE);
    if kind.is_none_or(|kind| kind.as_bytes() != b"application/json") {
        return http_error(StatusCode::UNSUPPORTED_MEDIA_TYPE, "The request must be JSON.");
    }
    let body = Limited::new(request.into_body(), REQUEST_BYTES_MAX)
        .collect()
        .await;
    let body = body.map_err(|e| (StatusCode::PAYLOAD_TOO_LARGE, e.to_string()))?;
    let params: Value = serde_json::from_slice(&body.to_bytes()).map_err(|_| {
        (
            StatusCode::BAD_REQUEST,
            "The request is not valid JSON.".to_owned(),
        )
    })?;
    let text = |name: &str| params[name].as_str().unwrap_or_default();
    let stream = text("stream");
    let is_name = |c: char| c.is_ascii_graphic() && !".*>/\\".contains(c);
    if stream.is_empty()
        || !stream
            .chars()
            .all(|c| is_name(c) || (!c.is_ascii() && !c.is_whitespace()))
    {
        return http_error(StatusCode::BAD_REQUEST, "There is no such stream.");
    }
    if text("password").is_empty() && text("token").is_empty() {
        return http_error(StatusCode::UNAUTHORIZED, "Log in with a password or a token.");
    }
    let mut client = Client::open(broker, http_client.address)?;
    let messages = read_messages(&mut client, stream, &params).await;
    client.close(broker).await;
    messages
}

/// Logs in with the credentials in `params`, and reads one page of the messages of `stream`.
async fn read_messages(client: &mut Client, stream: &str, params: &Value) -> Result<Vec<Value>, HttpError> {
    let text = |name: &str| params[name].as_str().unwrap_or_default();
    let mut connect = json!({
        "verbose": false, "pedantic": false, "headers": true, "no_responders": true, "protocol": 1,
        "name": "Console", "lang": "console", "version": env!("CARGO_PKG_VERSION"),
    });
    for (field, name) in [("user", "user"), ("pass", "password"), ("auth_token", "token")] {
        if !text(name).is_empty() {
            connect[field] = text(name).into();
        }
    }
    client.log_in(&connect).await?;
    let account = Arc::clone(&client.conn.state.lock().account);
    if *account.name != *text("account") {
        let text = format!("This user belongs to the account {:?}.", &*account.name);
        return http_error(StatusCode::FORBIDDEN, text);
    }
    let mut next = params["from"].as_u64().unwrap_or(1).max(1);
    let mut messages = Vec::new();
    for _ in 0..MESSAGES_MAX {
        let body = json!({"seq": next, "next_by_subj": ">"}).to_string();
        let Some(message) = client.get_message(stream, &body).await? else {
            break;
        };
        next = message["seq"].as_u64().unwrap_or(next) + 1;
        messages.push(message);
    }
    Ok(messages)
}

/// The console's end of a connection to its own server.
struct Client {
    stream: BufReader<UnixStream>,
    conn: Arc<Conn>,
}

impl Drop for Client {
    fn drop(&mut self) {
        self.conn
            .close(natterjack_broker::conn::CloseReason::ClientClosed);
    }
}

fn connection_error(error: impl std::fmt::Display) -> HttpError {
    (
        StatusCode::BAD_GATEWAY,
        format!("The connection failed: {error}."),
    )
}

impl Client {
    /// Opens an in-process connection that is treated as coming from `address`.
    fn open(broker: &Arc<Broker>, address: SocketAddr) -> Result<Self, HttpError> {
        let open = || {
            let (console_end, server_end) = Pair::pair()?;
            console_end.set_nonblocking(true)?;
            server_end.set_nonblocking(true)?;
            let is_surplus = console_end.as_raw_fd().max(server_end.as_raw_fd()) >= first_reserved();
            // Client connections need a `TcpStream`, which can wrap a Unix socket too.
            let server_end = TcpStream::from_std(OwnedFd::from(server_end).into())?;
            Ok((UnixStream::from_std(console_end)?, server_end, is_surplus))
        };
        let (console_end, server_end, is_surplus) =
            open().map_err(|error: std::io::Error| connection_error(error))?;
        let limits = &broker.options.limits;
        let conn = Conn::new(
            broker.next_conn_id(),
            Io::tcp(server_end),
            address,
            broker.global_account(),
            limits.max_pending_bytes,
            limits.write_retry,
        );
        let conn = Arc::new(conn.into_console());
        serve_or_refuse(broker, Arc::clone(&conn), is_surplus);
        Ok(Self {
            stream: BufReader::new(console_end),
            conn,
        })
    }

    /// Closes the connection and waits until the server has removed it, so that it does not count against the connection
    /// limits of the user's next request.
    async fn close(self, broker: &Broker) {
        let id = self.conn.id;
        drop(self);
        while broker.connection(id).is_some() {
            sleep(CLOSE_POLL_INTERVAL).await;
        }
    }

    async fn send(&mut self, text: &str) -> Result<(), HttpError> {
        self.stream
            .write_all(text.as_bytes())
            .await
            .map_err(connection_error)
    }

    /// Reads the next line other than PING and INFO. An `-ERR` becomes an error.
    async fn read_line(&mut self) -> Result<String, HttpError> {
        loop {
            let mut line = String::new();
            let read = self.stream.read_line(&mut line).await.map_err(connection_error)?;
            let line = line.trim_end();
            if read == 0 {
                return http_error(StatusCode::BAD_GATEWAY, "The connection was closed.");
            }
            if let Some(error) = line.strip_prefix("-ERR ") {
                let status = if error.starts_with("'Authorization") {
                    StatusCode::UNAUTHORIZED
                } else {
                    StatusCode::FORBIDDEN
                };
                return http_error(status, error.trim_matches('\''));
            }
            match line {
                "PING" => self.send("PONG\r\n").await?,
                _ if line.starts_with("INFO ") => {}
                _ => return Ok(line.to_owned()),
            }
        }
    }

    async fn log_in(&mut self, connect: &Value) -> Result<(), HttpError> {
        self.send(&format!("CONNECT {connect}\r\nPING\r\n")).await?;
        while self.read_line().await? != "PONG" {}
        self.send(&format!("SUB {INBOX}.{0} 1\r\nPING\r\n", self.conn.id))
            .await?;
        while self.read_line().await? != "PONG" {}
        Ok(())
    }

    /// Sends a STREAM.MSG.GET request, and returns the message with its data truncated for display.
    async fn get_message(&mut self, stream: &str, body: &str) -> Result<Option<Value>, HttpError> {
        let (inbox, len) = (format!("{INBOX}.{}", self.conn.id), body.len());
        self.send(&format!(
            "PUB $JS.API.STREAM.MSG.GET.{stream} {inbox} {len}\r\n{body}\r\n"
        ))
        .await?;
        let line = self.read_line().await?;
        let size = line
            .rsplit(' ')
            .next()
            .and_then(|size| size.parse::<usize>().ok());
        let mut response = vec![0; size.ok_or_else(|| connection_error(&line))? + 2];
        self.stream
            .read_exact(&mut response)
            .await
            .map_err(connection_error)?;
        if line.starts_with("HMSG") {
            return http_error(StatusCode::NOT_FOUND, "No server responds for this stream.");
        }
        let mut response: Value = serde_json::from_slice(&response).map_err(connection_error)?;
        let error = &response["error"];
        if error["err_code"] == errors::NO_MESSAGE_FOUND.err_code {
            return Ok(None);
        }
        if let Some(text) = error["description"].as_str() {
            return http_error(StatusCode::NOT_FOUND, text);
        }
        let mut message = response["message"].take();
        if let Some(Value::String(data)) = message.get_mut("data") {
            let padding = data.bytes().rev().take_while(|byte| *byte == b'=').count();
            let size = data.len() / 4 * 3 - padding;
            data.truncate(DATA_CHARS_MAX);
            message["size"] = size.into();
        }
        Ok(Some(message))
    }
}
