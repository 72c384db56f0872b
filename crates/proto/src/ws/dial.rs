//! The client side of the WebSocket handshake, for a server that connects to another: writes the upgrade request and
//! checks the response.

use data_encoding::BASE64;
use httparse::{EMPTY_HEADER, Status};

use super::upgrade::{EXTENSION, HEADERS_MAX, NO_MASKING, accept_key};

/// The HTTP status of a successful upgrade.
const SWITCHING: u16 = 101;

/// A WebSocket upgrade request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dial {
    /// Host and port as in the URL.
    pub host: String,
    /// Path, with its slash.
    pub path: String,
    /// 16 random bytes for `Sec-WebSocket-Key`.
    pub nonce: [u8; 16],
    /// Whether messages may be compressed.
    pub offers_compression: bool,
    /// Whether frames go out without masks if the other side agrees.
    pub refuses_masks: bool,
}

/// A successful upgrade response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Opened {
    /// Length of the response in bytes; frames follow it.
    pub len: usize,
    /// Whether messages are compressed.
    pub is_compressed: bool,
    /// Whether frames need no masks.
    pub is_unmasked: bool,
}

impl Dial {
    fn key(&self) -> String {
        BASE64.encode(&self.nonce)
    }

    /// Appends the request.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let (host, path, key) = (&self.host, &self.path, self.key());
        let mut head = format!(
            "GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
             Sec-WebSocket-Key: {key}\r\n"
        );
        if self.offers_compression {
            let terms = "server_no_context_takeover; client_no_context_takeover";
            head += &format!("Sec-WebSocket-Extensions: {EXTENSION}; {terms}\r\n");
        }
        if self.refuses_masks {
            head += &format!("{NO_MASKING}: true\r\n");
        }
        head += "\r\n";
        out.extend_from_slice(head.as_bytes());
    }

    /// Parses the response at the start of `input`. Returns `None` if it is incomplete.
    ///
    /// # Errors
    /// nats-server's error text if the upgrade failed.
    pub fn parse_response(&self, input: &[u8]) -> Result<Option<Opened>, &'static str> {
        const INVALID: &str = "invalid websocket connection";
        let mut headers = [EMPTY_HEADER; HEADERS_MAX];
        let mut response = httparse::Response::new(&mut headers);
        let len = match response.parse(input) {
            Ok(Status::Complete(len)) => len,
            Ok(Status::Partial) => return Ok(None),
            Err(_) => return Err(INVALID),
        };
        let header = |name: &str| {
            let mut all = response.headers.iter();
            let found = all.find(|header| header.name.eq_ignore_ascii_case(name))?;
            std::str::from_utf8(found.value).ok().map(str::trim)
        };
        let is = |name: &str, word: &str| header(name).is_some_and(|value| value.eq_ignore_ascii_case(word));
        let opens = response.code == Some(SWITCHING)
            && is("Upgrade", "websocket")
            && is("Connection", "Upgrade")
            && header("Sec-WebSocket-Accept") == Some(&*accept_key(&self.key()));
        if !opens {
            return Err(INVALID);
        }
        let extension = header("Sec-WebSocket-Extensions").unwrap_or_default();
        let mut terms = extension.split(';').map(str::trim);
        let is_compressed = self.offers_compression && terms.next() == Some(EXTENSION);
        // Both sides must agree to `no_context_takeover`.
        let has_no_takeover = |side: &str| extension.contains(&format!("{side}_no_context_takeover"));
        if is_compressed && !(has_no_takeover("server") && has_no_takeover("client")) {
            return Err("compression negotiation error");
        }
        Ok(Some(Opened {
            len,
            is_compressed,
            is_unmasked: self.refuses_masks && is(NO_MASKING, "true"),
        }))
    }
}

/// Appends an HTTP proxy `CONNECT` request for `host`, which includes the port. `login` is a user and password.
pub fn put_tunnel(out: &mut Vec<u8>, host: &str, login: Option<(&str, &str)>) {
    let mut head = format!("CONNECT {host} HTTP/1.1\r\nHost: {host}\r\n");
    if let Some((user, password)) = login {
        let both = BASE64.encode(format!("{user}:{password}").as_bytes());
        head += &format!("Proxy-Authorization: Basic {both}\r\n");
    }
    head += "\r\n";
    out.extend_from_slice(head.as_bytes());
}

/// Parses a proxy's response to `CONNECT`, and returns its length once it is complete.
///
/// # Errors
/// The HTTP status if the proxy refused.
pub fn parse_tunnel_response(input: &[u8]) -> Result<Option<usize>, String> {
    let mut headers = [EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    match response.parse(input) {
        Ok(Status::Complete(len)) if response.code == Some(200) => Ok(Some(len)),
        Ok(Status::Complete(_)) => {
            let (code, reason) = (response.code.unwrap_or(0), response.reason.unwrap_or_default());
            Err(format!("{code} {reason}"))
        }
        Ok(Status::Partial) => Ok(None),
        Err(_) => Err("malformed HTTP response".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ws::{Request, Terms, accept};

    fn dial(offers_compression: bool, refuses_masks: bool) -> Dial {
        Dial {
            host: "hub:80".into(),
            path: "/a/leafnode".into(),
            nonce: *b"the sample nonce",
            offers_compression,
            refuses_masks,
        }
    }

    #[test]
    fn both_sides_agree() {
        for (compresses, unmasked) in [(false, false), (true, false), (false, true), (true, true)] {
            let dial = dial(compresses, unmasked);
            let mut sent = Vec::new();
            dial.encode(&mut sent);
            let request = Request::read(&sent).unwrap().unwrap();
            assert_eq!((request.len, request.path()), (sent.len(), "/a/leafnode"));
            let terms = Terms {
                is_compressed: request.offers_compression(),
                is_unmasked: request.refuses_masks(),
                protocol: None,
            };
            let mut response = Vec::new();
            accept(request.check().unwrap(), &terms, &[], &mut response);
            let len = response.len();
            response.extend_from_slice(b"frames");
            assert_eq!(dial.parse_response(&response[..len - 1]), Ok(None));
            let opened = Opened {
                len,
                is_compressed: compresses,
                is_unmasked: unmasked,
            };
            assert_eq!(dial.parse_response(&response), Ok(Some(opened)));
        }
    }

    #[test]
    fn invalid_responses_are_refused() {
        let good = "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n";
        for response in [
            "HTTP/1.1 404 Not Found\r\n\r\n".to_owned(),
            "not HTTP\r\n\r\n".to_owned(),
            format!("{good}Sec-WebSocket-Accept: x\r\n\r\n"),
        ] {
            let read = dial(true, true).parse_response(response.as_bytes());
            assert_eq!(read, Err("invalid websocket connection"), "{response}");
        }
        let accepted = accept_key(&dial(true, true).key());
        let response = format!(
            "{good}Sec-WebSocket-Accept: {accepted}\r\nSec-WebSocket-Extensions: permessage-deflate\r\n\r\n"
        );
        let read = dial(true, true).parse_response(response.as_bytes());
        assert_eq!(read, Err("compression negotiation error"));
    }

    #[test]
    fn refusals_of_proxies_have_a_reason() {
        let mut sent = Vec::new();
        put_tunnel(&mut sent, "hub:80", Some(("a", "b")));
        assert!(sent.ends_with(b"Host: hub:80\r\nProxy-Authorization: Basic YTpi\r\n\r\n"));
        let refused = parse_tunnel_response(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n");
        assert_eq!(refused, Err("407 Proxy Authentication Required".into()));
        assert_eq!(parse_tunnel_response(b"HTTP/1.1 200 OK\r\n"), Ok(None));
        assert_eq!(parse_tunnel_response(b"HTTP/1.1 200 OK\r\n\r\nx"), Ok(Some(19)));
    }
}
