//! The server side of the WebSocket handshake: the HTTP upgrade request and its responses. The responses match
//! nats-server's, some of which come from Go's HTTP server. The caller checks the origin and the path.

use std::borrow::Cow;

use data_encoding::BASE64;
use httparse::{EMPTY_HEADER, Error as HttpError};
use sha1::{Digest as _, Sha1};

/// Maximum headers in a response; more than browsers and proxies send together.
pub(super) const HEADERS_MAX: usize = 128;
/// Maximum headers in a request. A proxy may send each cookie in its own header.
const REQUEST_HEADERS_MAX: usize = 4096;
/// The GUID that RFC 6455 appends to the client's key.
const ACCEPT_GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// Length of a decoded `Sec-WebSocket-Key`.
const KEY_BYTES: usize = 16;
pub(super) const EXTENSION: &str = "permessage-deflate";
pub(super) const NO_MASKING: &str = "Nats-No-Masking";

/// An HTTP error status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Status {
    /// The request is invalid.
    BadRequest,
    /// The page's origin is not allowed.
    Forbidden,
    /// Nothing is served at this path.
    NotFound,
    /// The method is not GET.
    MethodNotAllowed,
    /// The headers are too long.
    HeadersTooLarge,
    /// The HTTP version is not supported.
    VersionNotSupported,
}

impl Status {
    const fn text(self) -> &'static str {
        match self {
            Self::BadRequest => "400 Bad Request",
            Self::Forbidden => "403 Forbidden",
            Self::NotFound => "404 Not Found",
            Self::MethodNotAllowed => "405 Method Not Allowed",
            Self::HeadersTooLarge => "431 Request Header Fields Too Large",
            Self::VersionNotSupported => "505 HTTP Version Not Supported",
        }
    }
}

/// Why an upgrade request is rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The status.
    pub status: Status,
    /// The reason. It is logged, or sent to the client if the request could not be parsed.
    pub why: Cow<'static, str>,
    /// Whether the request could be parsed, so that another may follow it.
    pub is_readable: bool,
}

impl Refusal {
    /// Rejects a request that could be parsed.
    #[must_use]
    pub fn new(status: Status, reason: impl Into<Cow<'static, str>>) -> Self {
        Self {
            status,
            why: reason.into(),
            is_readable: true,
        }
    }

    fn unreadable(status: Status, reason: &'static str) -> Self {
        Self {
            status,
            why: reason.into(),
            is_readable: false,
        }
    }

    /// Appends the error response. `request` is `None` if it could not be parsed; `date` is the current time in HTTP
    /// format.
    pub fn encode(&self, request: Option<&Request<'_>>, date: &str, out: &mut Vec<u8>) {
        const KIND: &str = "Content-Type: text/plain; charset=utf-8\r\n";
        let status = self.status.text();
        let Some(request) = request else {
            let colon = if self.why.is_empty() { "" } else { ": " };
            let line = format!("{status}{colon}{}", self.why);
            let text = format!("HTTP/1.1 {line}\r\n{KIND}Connection: close\r\n\r\n{line}");
            out.extend_from_slice(text.as_bytes());
            return;
        };
        let body = format!("{}\n", status.split_once(' ').map_or(status, |(_, words)| words));
        let end = if request.is_last() && !request.is_http_1_0() {
            "Connection: close\r\n"
        } else {
            ""
        };
        let head = format!(
            "HTTP/1.{} {status}\r\n{KIND}Sec-Websocket-Version: 13\r\nX-Content-Type-Options: nosniff\r\nDate: {date}\r\n\
             Content-Length: {}\r\n{end}\r\n",
            u8::from(!request.is_http_1_0()),
            body.len()
        );
        out.extend_from_slice(head.as_bytes());
        if request.method != "HEAD" {
            out.extend_from_slice(body.as_bytes());
        }
    }
}

/// A parsed HTTP request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request<'a> {
    /// Length of the request, bytes.
    pub len: usize,
    method: &'a str,
    target: &'a str,
    version: u8,
    headers: Vec<(&'a str, &'a [u8])>,
}

impl<'a> Request<'a> {
    /// Parses the request at the start of `input`. Returns `None` if it is incomplete.
    ///
    /// # Errors
    /// [`Refusal`], after which no further input can be parsed.
    pub fn read(input: &'a [u8]) -> Result<Option<Self>, Refusal> {
        let lines = input.split(|byte| *byte == b'\n').take(REQUEST_HEADERS_MAX);
        let mut headers = vec![EMPTY_HEADER; lines.count()];
        let mut request = httparse::Request::new(&mut headers);
        let len = match request.parse(input) {
            Ok(httparse::Status::Complete(len)) => len,
            Ok(httparse::Status::Partial) => return Ok(None),
            Err(error) => return Err(unreadable(error)),
        };
        let request = Self {
            len,
            method: request.method.unwrap_or_default(),
            target: request.path.unwrap_or_default(),
            version: request.version.unwrap_or_default(),
            headers: request.headers.iter().map(|h| (h.name, h.value)).collect(),
        };
        if !request.is_http_1_0() && request.header("Host").is_none() {
            let reason = "missing required Host header";
            return Err(Refusal::unreadable(Status::BadRequest, reason));
        }
        Ok(Some(request))
    }

    /// The path, without query or fragment.
    #[must_use]
    pub fn path(&self) -> &'a str {
        self.target.split(['?', '#']).next().unwrap_or_default()
    }

    /// The first UTF-8 value of the header `name`.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&'a str> {
        self.texts(name).next()
    }

    fn values(&self, name: &str) -> impl Iterator<Item = &'a [u8]> {
        let found = self
            .headers
            .iter()
            .filter(move |(n, _)| n.eq_ignore_ascii_case(name));
        found.map(|(_, value)| *value)
    }

    fn texts(&self, name: &str) -> impl Iterator<Item = &'a str> {
        self.values(name)
            .filter_map(|value| std::str::from_utf8(value).ok().map(str::trim))
    }

    /// Whether one of the headers called `name` lists `word`.
    fn header_contains(&self, name: &str, word: &str) -> bool {
        let mut words = self.texts(name).flat_map(|value| value.split(','));
        words.any(|listed| listed.trim().eq_ignore_ascii_case(word))
    }

    /// The cookie `name`. If it is repeated, the last one wins, as in nats-server.
    #[must_use]
    pub fn cookie(&self, name: &str) -> Option<&'a str> {
        // Other applications' cookies need not be UTF-8.
        let pairs = self
            .values("Cookie")
            .flat_map(|value| value.split(|byte| *byte == b';'));
        let pairs = pairs.filter_map(|pair| std::str::from_utf8(pair).ok()?.trim().split_once('='));
        let (_, value) = pairs.filter(|(key, _)| *key == name).last()?;
        Some(
            value
                .strip_prefix('"')
                .and_then(|v| v.strip_suffix('"'))
                .unwrap_or(value),
        )
    }

    fn is_http_1_0(&self) -> bool {
        self.version == 0
    }

    /// Whether no other request may follow on the connection.
    #[must_use]
    pub fn is_last(&self) -> bool {
        let has_body = self.header("Transfer-Encoding").is_some()
            || self.header("Content-Length").is_some_and(|length| length != "0");
        has_body || self.is_http_1_0() || self.header_contains("Connection", "close")
    }

    /// Whether the client offers compression. An offer that limits the server's window is declined, since such a client
    /// may be unable to decompress our messages.
    #[must_use]
    pub fn offers_compression(&self) -> bool {
        let mut offers = self
            .texts("Sec-WebSocket-Extensions")
            .flat_map(|value| value.split(','));
        offers.any(|offer| {
            let mut names = offer
                .split(';')
                .map(|part| part.split('=').next().unwrap_or(part).trim());
            names
                .next()
                .is_some_and(|name| name.eq_ignore_ascii_case(EXTENSION))
                && !names.any(|name| name.eq_ignore_ascii_case("server_max_window_bits"))
        })
    }

    /// Whether the client wants to send its frames without masks.
    #[must_use]
    pub fn refuses_masks(&self) -> bool {
        self.header(NO_MASKING) == Some("true")
    }

    /// Validates everything but the path and origin, and returns the `Sec-WebSocket-Key`.
    ///
    /// # Errors
    /// [`Refusal`] with nats-server's text.
    pub fn check(&self) -> Result<&'a str, Refusal> {
        let bad = |reason: &'static str| Err(Refusal::new(Status::BadRequest, reason));
        if self.method != "GET" {
            let reason = "request method must be GET";
            return Err(Refusal::new(Status::MethodNotAllowed, reason));
        }
        if self.header("Host").is_none_or(str::is_empty) {
            return bad("'Host' missing in request");
        }
        if !self.header_contains("Upgrade", "websocket") {
            return bad("invalid value for header 'Upgrade'");
        }
        if !self.header_contains("Connection", "Upgrade") {
            return bad("invalid value for header 'Connection'");
        }
        let Some(key) = self.header("Sec-WebSocket-Key").filter(|key| !key.is_empty()) else {
            return bad("key missing");
        };
        if BASE64.decode(key.as_bytes()).map(|key| key.len()) != Ok(KEY_BYTES) {
            return bad("invalid websocket key");
        }
        if !self.header_contains("Sec-WebSocket-Version", "13") {
            return bad("invalid version");
        }
        Ok(key)
    }
}

fn unreadable(error: HttpError) -> Refusal {
    match error {
        HttpError::HeaderName => Refusal::unreadable(Status::BadRequest, "invalid header name"),
        HttpError::TooManyHeaders => Refusal::unreadable(Status::HeadersTooLarge, ""),
        HttpError::Version => {
            Refusal::unreadable(Status::VersionNotSupported, "unsupported protocol version")
        }
        _ => Refusal::unreadable(Status::BadRequest, ""),
    }
}

/// The options negotiated in the handshake.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Terms<'a> {
    /// Whether messages are compressed.
    pub is_compressed: bool,
    /// Whether frames need no masks.
    pub is_unmasked: bool,
    /// The subprotocol, if there is one.
    pub protocol: Option<&'a str>,
}

/// Computes the `Sec-WebSocket-Accept` value for `key`.
pub(super) fn accept_key(key: &str) -> String {
    let digest = Sha1::new().chain_update(key).chain_update(ACCEPT_GUID).finalize();
    BASE64.encode(&digest)
}

/// Appends the response that accepts an upgrade request with this `key`. `extra_headers` follow the standard ones.
pub fn accept(key: &str, terms: &Terms<'_>, extra_headers: &[(String, String)], out: &mut Vec<u8>) {
    let accepted = accept_key(key);
    let mut head = format!(
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Accept: {accepted}\r\n"
    );
    if terms.is_compressed {
        let terms = "server_no_context_takeover; client_no_context_takeover";
        head += &format!("Sec-WebSocket-Extensions: {EXTENSION}; {terms}\r\n");
    }
    if terms.is_unmasked {
        head += &format!("{NO_MASKING}: true\r\n");
    }
    if let Some(protocol) = terms.protocol {
        head += &format!("Sec-Websocket-Protocol: {protocol}\r\n");
    }
    for (name, value) in extra_headers {
        head += &format!("{name}: {value}\r\n");
    }
    head += "\r\n";
    out.extend_from_slice(head.as_bytes());
}
