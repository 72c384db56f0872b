//! The URL of an HTTP server that this server queries: an account server or an OCSP responder.

use natterjack_text::go::quote;

use crate::options::Secret;
use crate::topology::cluster::{RouteUrl, address};

/// An HTTP server and a base path.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HttpUrl {
    /// Host name or address.
    pub host: String,
    /// Port.
    pub port: u16,
    /// Whether to use HTTPS.
    pub tls: bool,
    /// The base path of requests; ends with a slash.
    pub path: String,
    /// `user:password` to present, if there is one.
    pub login: Option<Secret>,
}

impl HttpUrl {
    /// Parses `http://user:password@host:port/path`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (scheme, rest) = text.trim().split_once("://")?;
        let (tls, port) = match scheme.to_ascii_lowercase().as_str() {
            "http" => (false, 80),
            "https" => (true, 443),
            _ => return None,
        };
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let is_plain = path
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && !b"?#\"".contains(&byte));
        let has_port = authority
            .rsplit('@')
            .next()?
            .rsplit_once(':')
            .is_some_and(|(_, port)| !port.contains(']'));
        let address = if has_port {
            authority.to_owned()
        } else {
            format!("{authority}:{port}")
        };
        let url = RouteUrl::parse(&address).filter(|_| is_plain)?;
        let password = url.password.as_ref().map_or("", Secret::expose);
        let login = url.user.map(|user| Secret::new(format!("{user}:{password}")));
        let path = path.trim_end_matches('/');
        Some(Self {
            host: url.host,
            port: url.port,
            tls,
            path: if path.is_empty() {
                "/".into()
            } else {
                format!("/{path}/")
            },
            login,
        })
    }

    /// Host and port, as they are dialled.
    #[must_use]
    pub fn address(&self) -> String {
        address(&self.host, self.port)
    }

    /// The quoted URL of the account `key` for log lines, without credentials.
    #[must_use]
    pub fn redacted(&self, key: &str) -> String {
        let scheme = if self.tls { "https" } else { "http" };
        quote(format!("{scheme}://{}{}{key}", self.address(), self.path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_parsed_leniently() {
        for (text, expected) in [
            (
                "http://localhost:9090/jwt/v1/accounts/",
                "\"http://localhost:9090/jwt/v1/accounts/A\"",
            ),
            (
                "https://u:hidden@example.com/accounts",
                "\"https://example.com:443/accounts/A\"",
            ),
            (" HTTP://[::1]:80 ", "\"http://[::1]:80/A\""),
            ("http://[::1]/x", "\"http://[::1]:80/x/A\""),
        ] {
            let server = HttpUrl::parse(text).unwrap();
            assert_eq!(server.redacted("A"), expected);
            assert!(!format!("{server:?}").contains("hidden"));
        }
        for text in [
            "",
            "nats://a:1/",
            "http://",
            "http://a:x/",
            "http://a/b c",
            "http://a/?q",
        ] {
            assert_eq!(HttpUrl::parse(text), None, "{text}");
        }
    }
}
