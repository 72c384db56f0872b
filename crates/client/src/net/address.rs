//! Parses server addresses from URLs and from a cluster's `connect_urls`. Does no DNS resolution.

use std::fmt;

use percent_encoding::percent_decode_str;

use crate::error::ConnectError;
use crate::limits;

/// User, password and token, from a URL or the connect options.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Credentials {
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    pub(crate) token: Option<String>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let secret = |given: &Option<String>| given.as_ref().map(|_| "[hidden]");
        f.debug_struct("Credentials")
            .field("user", &self.user)
            .field("password", &secret(&self.password))
            .field("token", &secret(&self.token))
            .finish()
    }
}

/// The transport selected by a URL's scheme.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scheme {
    /// TCP, upgraded to TLS if the server or the options require it.
    Nats,
    /// TCP with TLS.
    Tls,
    /// WebSocket.
    Ws,
    /// WebSocket over TLS.
    Wss,
}

impl Scheme {
    const fn default_port(self) -> &'static str {
        match self {
            Self::Nats | Self::Tls => "4222",
            Self::Ws => "80",
            Self::Wss => "443",
        }
    }

    pub(crate) const fn is_websocket(self) -> bool {
        matches!(self, Self::Ws | Self::Wss)
    }
}

/// A server to connect to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Server {
    pub(crate) address: String,
    pub(crate) credentials: Option<Credentials>,
    pub(crate) scheme: Scheme,
    /// Path of a WebSocket URL, including its leading slash.
    pub(crate) path: String,
    /// Name to verify the certificate against, if different from the host.
    pub(crate) tls_name: Option<String>,
}

impl Server {
    /// Parses `[nats|tls|ws|wss://][user:password@|token@]host[:port]`.
    pub(crate) fn parse(text: &str) -> Result<Self, ConnectError> {
        // An invalid address may contain a password, so the error shows only the part after `@`.
        let bad = || ConnectError::Address(text.rsplit('@').next().unwrap_or(text).to_owned());
        let (scheme, rest) = match text.trim().split_once("://") {
            None | Some(("nats", _)) => (Scheme::Nats, text.trim().trim_start_matches("nats://")),
            Some(("tls", rest)) => (Scheme::Tls, rest),
            Some(("ws", rest)) => (Scheme::Ws, rest),
            Some(("wss", rest)) => (Scheme::Wss, rest),
            Some(_) => return Err(bad()),
        };
        let (credentials, rest) = match rest.rsplit_once('@') {
            None => (None, rest),
            Some((userinfo, rest)) => (Some(credentials(userinfo)), rest),
        };
        let (host, path) = match rest.find('/') {
            Some(slash) if scheme.is_websocket() => rest.split_at(slash),
            _ => (rest.strip_suffix('/').unwrap_or(rest), "/"),
        };
        let name_end = host.rfind(']').map_or(0, |end| end + 1);
        let (name, port) = match host[name_end..].rfind(':') {
            Some(colon) => (&host[..name_end + colon], &host[name_end + colon + 1..]),
            None => (host, scheme.default_port()),
        };
        if name.is_empty() || name.contains([' ', '/']) || port.parse::<u16>().is_err() {
            return Err(bad());
        }
        Ok(Self {
            address: format!("{name}:{port}"),
            credentials,
            scheme,
            path: path.to_owned(),
            tls_name: None,
        })
    }

    /// Parses a comma-separated list of addresses.
    pub(crate) fn parse_list(text: &str) -> Result<Vec<Self>, ConnectError> {
        text.split(',')
            .take(limits::SERVERS_MAX)
            .map(Self::parse)
            .collect()
    }

    /// Parses an address advertised by this server. It inherits the scheme, path and credentials. If it is an IP
    /// address, its certificate is verified against this server's name.
    pub(crate) fn discovered(&self, text: &str) -> Result<Self, ConnectError> {
        let mut server = Self::parse(text)?;
        server.scheme = self.scheme;
        server.path.clone_from(&self.path);
        server.credentials.clone_from(&self.credentials);
        if server.host().parse::<std::net::IpAddr>().is_ok() {
            server.tls_name = Some(self.tls_name().to_owned());
        }
        Ok(server)
    }

    /// The host, without port and IPv6 brackets.
    pub(crate) fn host(&self) -> &str {
        let host = self.address.rsplit_once(':').map_or("", |(host, _)| host);
        host.trim_start_matches('[').trim_end_matches(']')
    }

    /// The name to verify the server's certificate against.
    pub(crate) fn tls_name(&self) -> &str {
        self.tls_name.as_deref().unwrap_or_else(|| self.host())
    }
}

pub(crate) fn credentials(userinfo: &str) -> Credentials {
    match userinfo.split_once(':') {
        Some((user, password)) => Credentials {
            user: Some(unescape(user)),
            password: Some(unescape(password)),
            token: None,
        },
        None => Credentials {
            token: Some(unescape(userinfo)),
            ..Credentials::default()
        },
    }
}

/// Decodes escapes such as `%40`. Invalid escapes stay as they are, and so does all of a text that would not be UTF-8.
fn unescape(text: &str) -> String {
    percent_decode_str(text)
        .decode_utf8()
        .unwrap_or_else(|_| text.into())
        .into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses() {
        let address = |text: &str| Server::parse(text).map(|s| s.address).ok();
        assert_eq!(address("localhost").as_deref(), Some("localhost:4222"));
        assert_eq!(address("nats://1.2.3.4:99/").as_deref(), Some("1.2.3.4:99"));
        assert_eq!(address("nats://[::1]:99").as_deref(), Some("[::1]:99"));
        assert_eq!(address("[::1]").as_deref(), Some("[::1]:4222"));
        assert_eq!(address("wss://h/nats").as_deref(), Some("h:443"));
        assert_eq!(Server::parse("ws://h:1/nats").unwrap().path, "/nats");
        for bad in ["", "nats://", "http://a", "a:b", ":4222", "a:99999", "a/b"] {
            assert_eq!(address(bad), None, "{bad}");
        }
    }

    #[test]
    fn errors_and_debug_text_hide_secrets() {
        let error = Server::parse("nats://joe:secret@a:b").unwrap_err();
        assert!(!error.to_string().contains("secret"), "{error}");
        let server = Server::parse("nats://joe:secret@a").unwrap();
        assert!(!format!("{server:?}").contains("secret"));
    }

    #[test]
    fn escapes_in_credentials() {
        let userinfo = Server::parse("nats://joe:p%40ss%2g@h")
            .unwrap()
            .credentials
            .unwrap();
        assert_eq!(userinfo.password.as_deref(), Some("p@ss%2g"));
        for literal in ["%é%", "%ff%40", "%+1"] {
            assert_eq!(unescape(literal), literal);
        }
    }

    #[test]
    fn discovered_servers_inherit_scheme_and_tls_name() {
        let seed = Server::parse("tls://joe:x@nats.example").unwrap();
        let found = seed.discovered("10.0.0.2:4222").unwrap();
        assert_eq!((found.scheme, found.tls_name()), (Scheme::Tls, "nats.example"));
        assert_eq!(found.credentials, seed.credentials);
        assert_eq!(seed.discovered("b.example").unwrap().tls_name(), "b.example");
        let next = found.discovered("[::1]:4222").unwrap();
        assert_eq!((next.host(), next.tls_name()), ("::1", "nats.example"));
    }
}
