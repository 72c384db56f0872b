//! Cluster configuration: the route listener, the routes to solicit, and their options.

use natterjack_auth::SubjectRules;
use percent_encoding::percent_decode_str;

use crate::options::Secret;
use crate::security::tls::Tls;
use crate::topology::link::{RttThresholds, WritePolicy};

const SECOND_NS: u64 = 1_000_000_000;
/// The port for route URLs without one.
const DEFAULT_PORT: u16 = 6222;
/// The default number of routes to each other server.
const DEFAULT_POOL_SIZE: usize = 3;
/// The maximum ping interval of a route, in nanoseconds, regardless of the configuration.
pub const PING_INTERVAL_NS_MAX: u64 = 30 * SECOND_NS;

/// The URL of another server's route, gateway or leaf node listener.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RouteUrl {
    /// Host name or address.
    pub host: String,
    /// Port.
    pub port: u16,
    /// User to present.
    pub user: Option<String>,
    /// Password to present.
    pub password: Option<Secret>,
    /// Whether the URL asks for TLS.
    pub tls: bool,
    /// The request path, if the connection is a WebSocket.
    pub websocket: Option<String>,
}

impl RouteUrl {
    /// Parses `nats://user:password@host:port`. Everything but the host is optional.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        Self::parse_with_port(text, DEFAULT_PORT)
    }

    /// Like [`Self::parse`], with `default_port` for URLs without a port. Any scheme is accepted, and only `tls` has an
    /// effect.
    pub(crate) fn parse_with_port(text: &str, default_port: u16) -> Option<Self> {
        let text = text.trim();
        let (scheme, rest) = text.split_once("://").unwrap_or(("nats", text));
        let is_scheme = |byte: u8| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte);
        if !scheme.starts_with(|c: char| c.is_ascii_alphabetic()) || !scheme.bytes().all(is_scheme) {
            return None;
        }
        let tls = scheme.eq_ignore_ascii_case("tls");
        let rest = rest.split(['/', '?', '#']).next().unwrap_or_default();
        let (login, address) = match rest.rsplit_once('@') {
            Some((login, address)) => (Some(login), address),
            None => (None, rest),
        };
        let (host, port) = match address.rsplit_once(':') {
            // An IPv6 address without a port.
            Some((host, _)) if host.contains(':') && !host.ends_with(']') => (address, default_port),
            Some((host, port)) => (host, port.parse().ok()?),
            None => (address, default_port),
        };
        let host = host.trim_matches(['[', ']']);
        if host.trim_matches(':').is_empty() || host.contains(|c: char| c.is_whitespace() || c == '"') {
            return None;
        }
        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let (user, password) = match login.map(|login| login.split_once(':').unwrap_or((login, ""))) {
            Some((user, password)) => (Some(decode(user)), Some(Secret::new(decode(password)))),
            None => (None, None),
        };
        Some(Self {
            host: host.to_owned(),
            port,
            user: user.filter(|user| !user.is_empty()),
            password: password.filter(|password| !password.expose().is_empty()),
            tls,
            websocket: None,
        })
    }

    /// Host and port, as they are dialled and logged.
    #[must_use]
    pub fn address(&self) -> String {
        address(&self.host, self.port)
    }
}

/// Formats `host:port`, with brackets around an IPv6 address.
pub(crate) fn address(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// A compression mode for connections between servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    /// No compression.
    Off,
    /// The other server decides.
    Accept,
    /// Chosen by round-trip time: the slower the network, the stronger the compression.
    Auto,
    /// S2 framing without compression.
    Uncompressed,
    /// Fast S2 compression.
    Fast,
    /// Better S2 compression.
    Better,
    /// The strongest S2 compression.
    Best,
}

impl Compression {
    const NAMES: [(Self, &'static str); 7] = [
        (Self::Off, "off"),
        (Self::Accept, "accept"),
        (Self::Auto, "s2_auto"),
        (Self::Uncompressed, "s2_uncompressed"),
        (Self::Fast, "s2_fast"),
        (Self::Better, "s2_better"),
        (Self::Best, "s2_best"),
    ];

    /// Parses a mode from the configuration or from another server's `INFO`, by nats-server's names.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let text = match text.to_ascii_lowercase().as_str() {
            "" => return Some(Self::Accept),
            "disabled" | "false" => "off".to_owned(),
            "on" | "enabled" | "true" => "s2_fast".to_owned(),
            "auto" | "fast" | "better" | "best" | "uncompressed" => {
                format!("s2_{}", text.to_ascii_lowercase())
            }
            other => other.to_owned(),
        };
        let found = Self::NAMES.iter().find(|(_, name)| *name == text);
        found.map(|(mode, _)| *mode)
    }

    /// The mode as sent to other servers.
    #[must_use]
    pub fn name(self) -> &'static str {
        let found = Self::NAMES.iter().find(|(mode, _)| *mode == self);
        found.map_or("off", |(_, name)| name)
    }

    /// Negotiates the mode with a server that announced `theirs`. Both sides agree on whether to compress, but may use
    /// different levels.
    #[must_use]
    pub fn agreed(self, theirs: &str) -> Self {
        let theirs = match theirs {
            "" => Self::Off,
            theirs => Self::parse(theirs).unwrap_or(Self::Off),
        };
        match (self, theirs) {
            (Self::Off, _) | (_, Self::Off) | (Self::Accept, Self::Accept) => Self::Off,
            (Self::Accept, Self::Auto) => Self::Fast,
            (Self::Accept, theirs) => theirs,
            (ours, _) => ours,
        }
    }
}

/// The cluster a server belongs to.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Cluster {
    /// Name; if empty, the server generates one.
    pub name: String,
    /// Listen address for routes.
    pub host: String,
    /// Port; 0 disables the listener, -1 picks a free one.
    pub port: i32,
    /// Listen address for raft traffic; empty means `host`.
    pub raft_host: String,
    /// Port for raft traffic; 0 shares the route port, -1 picks a free one.
    pub raft_port: i32,
    /// The raft election timeout of JetStream, in nanoseconds.
    pub election_timeout_ns: u64,
    /// Servers to connect to.
    pub routes: Vec<RouteUrl>,
    /// User that other servers present.
    pub user: Option<String>,
    /// Password that other servers present.
    pub password: Option<Secret>,
    /// Authentication timeout for routes, in nanoseconds.
    pub auth_timeout_ns: u64,
    /// Advertised host and port of routes.
    pub advertise: String,
    /// Whether the other servers' addresses are withheld from clients.
    pub no_advertise: bool,
    /// Connection retries for discovered servers.
    pub connect_retries: u32,
    /// Whether the delay between attempts doubles, up to 30 s.
    pub connect_backoff: bool,
    /// Subjects for which this server sends its interest to other servers.
    pub import: SubjectRules,
    /// Subjects for which this server accepts interest from other servers.
    pub export: SubjectRules,
    /// Routes to each other server; 0 disables pooling and uses a single route.
    pub pool_size: usize,
    /// Accounts with a dedicated route.
    pub accounts: Vec<String>,
    /// Compression as configured: `off`, `accept`, `s2_fast`…
    pub compression: String,
    /// The round-trip times at which `s2_auto` changes its level.
    pub rtt_thresholds: RttThresholds,
    /// Ping interval, in nanoseconds.
    pub ping_interval_ns: u64,
    /// Maximum unanswered pings; `None` uses the limit for clients.
    pub ping_max: Option<u32>,
    /// `write_deadline` as configured, nanoseconds.
    pub write_deadline_ns: Option<u64>,
    /// `write_timeout`, as in [`WritePolicy::retry`].
    pub write_retry: Option<bool>,
    /// TLS between servers.
    pub tls: Option<Tls>,
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            name: String::new(),
            host: "0.0.0.0".into(),
            port: 0,
            raft_host: String::new(),
            raft_port: 0,
            election_timeout_ns: 1_000_000_000,
            routes: Vec::new(),
            user: None,
            password: None,
            auth_timeout_ns: 2 * SECOND_NS,
            advertise: String::new(),
            no_advertise: false,
            connect_retries: 0,
            connect_backoff: false,
            import: SubjectRules::default(),
            export: SubjectRules::default(),
            pool_size: DEFAULT_POOL_SIZE,
            accounts: Vec::new(),
            compression: "accept".into(),
            rtt_thresholds: RttThresholds::default(),
            ping_interval_ns: PING_INTERVAL_NS_MAX,
            ping_max: None,
            write_deadline_ns: None,
            write_retry: None,
            tls: None,
        }
    }
}

impl Cluster {
    /// `write_deadline` and `write_timeout` of routes.
    #[must_use]
    pub const fn write_policy(&self) -> WritePolicy {
        WritePolicy {
            deadline_ns: self.write_deadline_ns,
            retry: self.write_retry,
        }
    }

    /// The host and port of the raft listener, unless raft traffic shares the route port.
    #[must_use]
    pub fn raft_address(&self) -> Option<(&str, i32)> {
        let host = if self.raft_host.is_empty() {
            &self.host
        } else {
            &self.raft_host
        };
        (self.raft_port != 0).then_some((host, self.raft_port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Option<(String, Option<String>, bool)> {
        RouteUrl::parse(text).map(|url| (url.address(), url.user, url.tls))
    }

    #[test]
    fn route_urls_are_parsed_leniently() {
        let plain = |address: &str| Some((address.to_owned(), None, false));
        assert_eq!(read("nats://h:1"), plain("h:1"));
        assert_eq!(read("nats-route://h"), plain("h:6222"));
        assert_eq!(read("leaf://h:1"), plain("h:1"), "nats-server takes any scheme");
        assert_eq!(read(" h:7 "), plain("h:7"));
        assert_eq!(read("nats://[::1]:7/"), plain("[::1]:7"));
        assert_eq!(read("::1"), plain("[::1]:6222"));
        assert_eq!(
            read("tls://a%40b:p@h:1"),
            Some(("h:1".into(), Some("a@b".into()), true))
        );
        for wrong in [
            "",
            "://h:1",
            "a b://h:1",
            "nats://h:x",
            "nats://h:1 y",
            "nats://:1",
        ] {
            assert_eq!(read(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn raft_traffic_may_have_its_own_port() {
        let address = |raft_host: &str, raft_port| {
            let cluster = Cluster {
                host: "h".into(),
                raft_host: raft_host.into(),
                raft_port,
                ..Cluster::default()
            };
            cluster.raft_address().map(|(host, port)| (host.to_owned(), port))
        };
        assert_eq!(address("", 0), None);
        assert_eq!(address("", -1), Some(("h".into(), -1)));
        assert_eq!(address("i", 7), Some(("i".into(), 7)));
    }

    #[test]
    fn passwords_are_not_shown() {
        let url = RouteUrl::parse("nats://u:hidden@h:1").unwrap();
        assert_eq!(url.password.as_ref().map(Secret::expose), Some("hidden"));
        assert!(!format!("{url:?}").contains("hidden"));
    }
}
