//! Configuration of the WebSocket listener: its address, allowed origins and logins.

use crate::check::{StartError, check_no_auth_user};
use crate::options::{Options, Secret};
use crate::security::tls::Tls;

const SECOND_NS: u64 = 1_000_000_000;
/// Headers that the server itself sends.
const OWN_HEADERS: [&str; 5] = [
    "Host",
    "Connection",
    "Upgrade",
    "Content-Length",
    "Nats-No-Masking",
];
const OWN_PREFIX: &str = "Sec-WebSocket-";

/// A `websocket` block.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct WebSocket {
    /// Address to listen on.
    pub host: String,
    /// Port; 0 disables the listener, -1 picks a free one.
    pub port: i32,
    /// Advertised host and port of clients.
    pub advertise: String,
    /// Whether the listener runs without TLS.
    pub no_tls: bool,
    /// TLS.
    pub tls: Option<Tls>,
    /// Whether the `Origin` header must match the request's host.
    pub same_origin: bool,
    /// Allowed origins; empty allows all.
    pub allowed_origins: Vec<String>,
    /// Whether messages are compressed for clients that support it.
    pub compression: bool,
    /// Timeout from accepting a connection to the end of its upgrade request, in nanoseconds; 0 is the default.
    pub handshake_timeout_ns: u64,
    /// Extra headers for the upgrade response.
    pub headers: Vec<(String, String)>,
    /// The single user.
    pub user: Option<String>,
    /// The single user's password.
    pub password: Option<Secret>,
    /// The token.
    pub token: Option<Secret>,
    /// How long a client may take to authenticate, nanoseconds; 0 is that of other clients.
    pub auth_timeout_ns: u64,
    /// The user that connections without credentials log in as.
    pub no_auth_user: Option<String>,
    /// Cookie that holds a user JWT.
    pub jwt_cookie: Option<String>,
    /// Cookie that holds a user's name.
    pub user_cookie: Option<String>,
    /// Cookie that holds a password.
    pub password_cookie: Option<String>,
    /// Cookie that holds a token.
    pub token_cookie: Option<String>,
    /// Ping interval, in nanoseconds; 0 uses that of other clients.
    pub ping_interval_ns: u64,
}

impl Default for WebSocket {
    fn default() -> Self {
        Self {
            host: "0.0.0.0".into(),
            port: 0,
            advertise: String::new(),
            no_tls: false,
            tls: None,
            same_origin: false,
            allowed_origins: Vec::new(),
            compression: false,
            handshake_timeout_ns: 0,
            headers: Vec::new(),
            user: None,
            password: None,
            token: None,
            auth_timeout_ns: 0,
            no_auth_user: None,
            jwt_cookie: None,
            user_cookie: None,
            password_cookie: None,
            token_cookie: None,
            ping_interval_ns: 0,
        }
    }
}

impl WebSocket {
    /// Timeout from accepting a connection to the end of its upgrade request, in nanoseconds.
    #[must_use]
    pub const fn handshake_timeout_ns(&self) -> u64 {
        if self.handshake_timeout_ns == 0 {
            5 * SECOND_NS
        } else {
            self.handshake_timeout_ns
        }
    }

    /// Whether WebSocket clients have their own user, token or `no_auth_user`.
    #[must_use]
    pub const fn has_own_logins(&self) -> bool {
        self.user.is_some() || self.token.is_some() || self.no_auth_user.is_some()
    }

    /// Checks that a page from `origin` may connect. `host` is the request's `Host` header.
    ///
    /// # Errors
    /// The reason, with nats-server's text.
    pub fn check_origin(&self, origin: &str, host: &str) -> Result<(), String> {
        if origin.is_empty() || (!self.same_origin && self.allowed_origins.is_empty()) {
            return Ok(());
        }
        let origin = Origin::parse(origin)?;
        if self.same_origin {
            let scheme = if self.tls.is_some() { "https" } else { "http" };
            if Origin::parse(&format!("{scheme}://{host}"))? != origin {
                return Err("not same origin".into());
            }
        }
        let mut allowed = self.allowed_origins.iter().map(|text| Origin::parse(text));
        if self.allowed_origins.is_empty() || allowed.any(|allowed| allowed.as_ref() == Ok(&origin)) {
            return Ok(());
        }
        Err("not in the allowed list".into())
    }

    /// Whether the cookies of a request that has passed [`Self::check_origin`] may log it in. A browser also sends them
    /// for the pages of other sites. `fetch_site` is the `Sec-Fetch-Site` header, which not every browser sends for a
    /// WebSocket, and `hosts` are the names by which the request has reached this server or its proxy.
    #[must_use]
    pub fn trusts_cookies(&self, origin: &str, fetch_site: &str, hosts: &[&str]) -> bool {
        let is_checked = self.same_origin || !self.allowed_origins.is_empty();
        match fetch_site {
            _ if is_checked && !origin.is_empty() => true,
            "cross-site" => false,
            "same-origin" | "same-site" => true,
            _ if origin.is_empty() => true,
            _ => Origin::parse(origin).is_ok_and(|page| {
                let mut servers = hosts
                    .iter()
                    .filter_map(|host| Origin::parse(&format!("http://{host}")).ok());
                !page.host.is_empty() && servers.any(|server| server.site() == page.site())
            }),
        }
    }

    /// Validates the block before the server starts. A block without a port is ignored.
    pub(crate) fn check(&self, options: &Options, has_operators: bool) -> Result<(), StartError> {
        let fail = |text: String| Err(StartError(text));
        if self.port == 0 {
            return Ok(());
        }
        if self.tls.is_none() && !self.no_tls {
            return fail("websocket requires TLS configuration".into());
        }
        for text in &self.allowed_origins {
            check_allowed(text).map_err(StartError)?;
        }
        if let Some(name) = &self.no_auth_user {
            check_no_auth_user(options, name)?;
        }
        let mut accounts = options.accounts.iter();
        let has_users = !options.authorization.users.is_empty() || accounts.any(|a| !a.users.is_empty());
        let single = [("username", self.user.is_some()), ("token", self.token.is_some())];
        if let Some((what, _)) = single.iter().find(|(_, is_set)| has_users && *is_set) {
            return fail(format!(
                "websocket authentication {what} not compatible with presence of users/nkeys"
            ));
        }
        if let Some(cookie) = self.jwt_cookie.as_ref().filter(|_| !has_operators) {
            return fail(format!(
                "trusted operators or trusted keys configuration is required for JWT authentication via cookie {cookie:?}"
            ));
        }
        self.check_headers()
    }

    fn check_headers(&self) -> Result<(), StartError> {
        for (name, value) in &self.headers {
            let has_prefix = name
                .get(..OWN_PREFIX.len())
                .is_some_and(|start| start.eq_ignore_ascii_case(OWN_PREFIX));
            let reason = if OWN_HEADERS.iter().any(|own| own.eq_ignore_ascii_case(name)) {
                " not allowed".to_owned()
            } else if has_prefix {
                format!(", {OWN_PREFIX:?} prefix not allowed")
            } else if format!("{name}{value}").contains(|c: char| c.is_control()) {
                // nats-server would send this, injecting another header.
                " contains a control character".to_owned()
            } else {
                continue;
            };
            return Err(StartError(format!("websocket: invalid header {name:?}{reason}")));
        }
        Ok(())
    }
}

/// Origin of a web page.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Origin {
    scheme: String,
    host: String,
    port: u16,
}

impl Origin {
    /// The registrable domain, such as `example.co.uk`, or else the whole host.
    fn site(&self) -> &str {
        let is_address = self.host.starts_with('[') || self.host.parse::<std::net::Ipv4Addr>().is_ok();
        psl::domain_str(&self.host)
            .filter(|_| !is_address)
            .unwrap_or(&self.host)
    }

    /// Parses the scheme, host and port of a URL. The errors are those of Go's `url.ParseRequestURI`.
    fn parse(text: &str) -> Result<Self, String> {
        let fail = |reason: &str| Err(format!("parse {text:?}: {reason}"));
        if text.is_empty() {
            return fail("empty url");
        }
        let (scheme, rest) = match text.split_once("://") {
            Some((scheme, rest)) if scheme.bytes().all(|b| b.is_ascii_alphanumeric()) => (scheme, rest),
            _ if text.starts_with('/') => ("", ""),
            _ => return fail("invalid URI for request"),
        };
        let scheme = scheme.to_ascii_lowercase();
        let address = rest.split(['/', '?', '#']).next().unwrap_or_default();
        let address = address.rsplit('@').next().unwrap_or_default();
        if address.contains(' ') {
            return fail("invalid character \" \" in host name");
        }
        let default_port = if scheme == "https" { 443 } else { 80 };
        let (host, port) = match address.rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => (host, port),
            _ => (address, ""),
        };
        let port = match port.parse() {
            _ if port.is_empty() => default_port,
            Ok(port) => port,
            Err(_) => return fail(&format!("invalid port {:?} after host", format!(":{port}"))),
        };
        Ok(Self {
            scheme,
            host: host.to_ascii_lowercase(),
            port,
        })
    }
}

/// Rejects an entry of `allowed_origins` that is not a valid origin.
fn check_allowed(text: &str) -> Result<(), String> {
    let origin = Origin::parse(text).map_err(|reason| format!("unable to parse allowed origin: {reason}"))?;
    let reason = if !matches!(origin.scheme.as_str(), "http" | "https") {
        "allowed origins must be absolute URLs with http or https scheme"
    } else if origin.host.is_empty() {
        "host is required"
    } else {
        return Ok(());
    };
    Err(format!("unable to parse allowed origin {text:?}: {reason}"))
}

#[cfg(test)]
mod tests {
    use natterjack_conf::NoSource;

    use super::*;
    use crate::tests::parse;

    fn checked(text: &str) -> String {
        let settings = parse(text, "m.conf", &mut NoSource).unwrap();
        let checked = crate::check(&settings);
        checked.err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn invalid_blocks_get_nats_server_error_texts() {
        let users = "authorization { users: [ { user: x, password: y } ] }";
        for (keys, expected) in [
            ("", ""),
            ("allowed_origins: [\"http://a.b\", \"https://c:8/x\"]", ""),
            (
                "origin: foo",
                "unable to parse allowed origin: parse \"foo\": invalid URI for request",
            ),
            (
                "origin: \"ftp://a\"",
                "unable to parse allowed origin \"ftp://a\": allowed origins must be absolute URLs with http or https scheme",
            ),
            (
                "origin: \"http://\"",
                "unable to parse allowed origin \"http://\": host is required",
            ),
            (
                "origin: \"http://a.b:x\"",
                "unable to parse allowed origin: parse \"http://a.b:x\": invalid port \":x\" after host",
            ),
            (
                "origin: \"http://a b/\"",
                "unable to parse allowed origin: parse \"http://a b/\": invalid character \" \" in host name",
            ),
            ("no_auth_user: x", ""),
            (
                "no_auth_user: z",
                "no_auth_user: \"z\" not present as user or nkey in authorization block or account configuration",
            ),
            (
                "authorization { user: a, password: b }",
                "websocket authentication username not compatible with presence of users/nkeys",
            ),
            (
                "authorization { token: b }",
                "websocket authentication token not compatible with presence of users/nkeys",
            ),
            (
                "jwt_cookie: j",
                "trusted operators or trusted keys configuration is required for JWT authentication via cookie \"j\"",
            ),
            (
                "headers { host: b }",
                "websocket: invalid header \"host\" not allowed",
            ),
            (
                "headers { Sec-WebSocket-X: b }",
                "websocket: invalid header \"Sec-WebSocket-X\", \"Sec-WebSocket-\" prefix not allowed",
            ),
        ] {
            let text = format!("{users}\nwebsocket {{ port: 8080, no_tls: true, {keys} }}");
            assert_eq!(checked(&text), expected, "{keys}");
            assert_eq!(
                checked(&format!("ws {{ {keys} }}")),
                "",
                "a block without a port is ignored"
            );
        }
        assert_eq!(
            checked("websocket { port: 8080 }"),
            "websocket requires TLS configuration"
        );
    }

    #[test]
    fn cookies_count_only_for_pages_of_the_same_site() {
        let mut block = WebSocket::default();
        for (origin, fetch_site, host, is_trusted) in [
            ("", "", "nats.example.com", true),
            ("https://shop.example.com", "", "NATS.example.com:8443", true),
            ("http://localhost:3000", "", "localhost:8080", true),
            ("http://[::1]:3000", "", "[::1]:8080", true),
            ("https://shop.example.com", "same-site", "upstream", true),
            ("https://example.org", "", "nats.example.com", false),
            ("https://example.com.example.org", "", "example.com", false),
            ("https://one.co.uk", "", "two.co.uk", false),
            ("https://one.github.io", "", "two.github.io", false),
            ("http://192.168.0.1", "", "10.0.0.1", false),
            ("http://example.com", "cross-site", "example.com", false),
            ("", "cross-site", "example.com", false),
            ("null", "", "example.com", false),
            ("file://", "", "", false),
        ] {
            assert_eq!(
                block.trusts_cookies(origin, fetch_site, &[host]),
                is_trusted,
                "{origin} at {host}"
            );
        }
        block.allowed_origins = vec!["https://example.org".into()];
        assert!(block.trusts_cookies("https://example.org", "cross-site", &["example.com"]));
    }

    #[test]
    fn origins_are_compared_by_scheme_host_and_port() {
        let mut block = WebSocket {
            same_origin: true,
            ..WebSocket::default()
        };
        for (origin, host, expected) in [
            ("", "a", ""),
            ("http://A", "a:80", ""),
            ("HTTP://a/x", "a", ""),
            ("https://a", "a", "not same origin"),
            ("http://a:8", "a", "not same origin"),
            ("null", "a", "parse \"null\": invalid URI for request"),
        ] {
            let checked = block.check_origin(origin, host);
            assert_eq!(checked.err().unwrap_or_default(), expected, "{origin}");
        }
        block.same_origin = false;
        block.allowed_origins = vec!["https://b".into()];
        assert_eq!(block.check_origin("https://b:443", "a"), Ok(()));
        let refused = block.check_origin("http://b", "b").unwrap_err();
        assert_eq!(refused, "not in the allowed list");
    }
}
