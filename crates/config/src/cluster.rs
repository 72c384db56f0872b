//! Configuration of a server's cluster: where it listens for other servers, which ones it connects to, and how.

use natterjack_auth::SubjectRules;

use crate::link::{RttThresholds, Writes};
use crate::options::Secret;
use crate::tls::Tls;

const SECOND_NS: u64 = 1_000_000_000;
/// Port of routes that are named without one.
const PORT: u16 = 6222;
/// Connections to each other server unless configured otherwise.
const POOL: usize = 3;
/// A route is pinged at least this often, whatever is configured, nanoseconds.
pub const PING_INTERVAL_NS_MAX: u64 = 30 * SECOND_NS;

/// Address of another server's port for routes.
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
    /// Path at which a WebSocket is asked for; none where the connection is one by itself.
    pub websocket: Option<String>,
}

impl RouteUrl {
    /// Reads `nats://user:password@host:port`; the scheme and everything but the host may be missing.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        Self::read(text, PORT)
    }

    /// The same for another kind of port: `usual` is the one without a number. Any scheme will do, and `tls` is the one that
    /// means something.
    pub(crate) fn read(text: &str, usual: u16) -> Option<Self> {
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
            // An address of IPv6 without a port.
            Some((host, _)) if host.contains(':') && !host.ends_with(']') => (address, usual),
            Some((host, port)) => (host, port.parse().ok()?),
            None => (address, usual),
        };
        let host = host.trim_matches(['[', ']']);
        if host.trim_matches(':').is_empty() || host.contains(|c: char| c.is_whitespace() || c == '"') {
            return None;
        }
        let (user, password) = match login.map(|login| login.split_once(':').unwrap_or((login, ""))) {
            Some((user, password)) => (Some(decoded(user)), Some(Secret::new(decoded(password)))),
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

/// Host and port as one text, with brackets around an address of IPv6.
pub(crate) fn address(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// `%41` as the byte it stands for; anything that is no escape stays.
fn decoded(text: &str) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [first, left @ ..] = rest {
        let escaped = (*first == b'%')
            .then(|| left.get(..2))
            .flatten()
            .and_then(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok());
        match escaped {
            Some(byte) => {
                bytes.push(byte);
                rest = &left[2..];
            }
            None => {
                bytes.push(*first);
                rest = left;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Compression of a connection between servers, as one of them wants it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    /// None.
    Off,
    /// The other server decides.
    Accept,
    /// By the round trip time: the slower the network, the harder.
    Auto,
    /// In the form of compression, without any.
    Uncompressed,
    /// Quick.
    Fast,
    /// Better.
    Better,
    /// As much as possible.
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

    /// Reads a mode as it is configured or told, in the names that nats-server has for it.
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

    /// The mode that both sides use, when the other one has said `theirs`. Both come to the same kind, not to the same strength.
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
    /// Name; empty lets the server make one up.
    pub name: String,
    /// Address of the port for routes.
    pub host: String,
    /// Port; 0 listens for none, -1 takes a free one.
    pub port: i32,
    /// Address of the port for other servers with JetStream; empty is that of routes.
    pub raft_host: String,
    /// Port for them; 0 is that of routes, -1 takes a free one.
    pub raft_port: i32,
    /// Silence of a leader's server after which JetStream elects another leader, nanoseconds.
    pub election_timeout_ns: u64,
    /// Servers to connect to.
    pub routes: Vec<RouteUrl>,
    /// User that other servers present.
    pub user: Option<String>,
    /// Password that other servers present.
    pub password: Option<Secret>,
    /// How long another server may take to present them, nanoseconds.
    pub auth_timeout_ns: u64,
    /// Advertised host and port of routes.
    pub advertise: String,
    /// Whether clients are not told where the other servers are.
    pub no_advertise: bool,
    /// Retries when a server that others named cannot be reached.
    pub connect_retries: u32,
    /// Whether the pause between attempts doubles, up to 30 s.
    pub connect_backoff: bool,
    /// Subjects whose interest other servers may learn from this one.
    pub import: SubjectRules,
    /// Subjects whose interest is taken over from other servers.
    pub export: SubjectRules,
    /// Connections to each other server; 0 is one for everything.
    pub pool_size: usize,
    /// Accounts with a connection of their own.
    pub accounts: Vec<String>,
    /// Compression as configured: `off`, `accept`, `s2_fast`…
    pub compression: String,
    /// Where `s2_auto` changes its level.
    pub rtt_thresholds: RttThresholds,
    /// Between pings, nanoseconds.
    pub ping_interval_ns: u64,
    /// Pings that may go unanswered; `None` is the clients' limit.
    pub ping_max: Option<u32>,
    /// `write_deadline` as configured, nanoseconds.
    pub write_deadline_ns: Option<u64>,
    /// `write_timeout`, as in [`Writes::retry`].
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
            pool_size: POOL,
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
    pub const fn writes(&self) -> Writes {
        Writes {
            deadline_ns: self.write_deadline_ns,
            retry: self.write_retry,
        }
    }

    /// Host and port that only other servers with JetStream connect to, if they do not share those of routes.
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
    fn route_urls_are_read_as_people_write_them() {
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
    fn servers_with_jetstream_may_have_a_port_of_their_own() {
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
