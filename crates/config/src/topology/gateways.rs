//! Gateway configuration: the listener for other clusters, its credentials, and the clusters to connect to.

use crate::check::StartError;
use crate::options::{Options, Secret};
use crate::reload::{NotReloadable, require_block_unchanged};
use crate::security::tls::Tls;
use crate::topology::cluster::{Cluster, RouteUrl};
use crate::topology::link::{Pings, WritePolicy};

const SECOND_NS: u64 = 1_000_000_000;
/// The default authentication timeout, in nanoseconds.
pub(crate) const AUTH_TIMEOUT_NS: u64 = 2 * SECOND_NS;
/// The port for gateway URLs without one.
const DEFAULT_PORT: u16 = 7222;

/// The `gateway` block. All servers of a cluster use the same name, and each has its own listener.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gateways {
    /// Name of the cluster.
    pub name: String,
    /// Listen address for gateways.
    pub host: String,
    /// Port; -1 picks a free one.
    pub port: i32,
    /// User that other clusters present, and that this one presents.
    pub user: Option<String>,
    /// The password.
    pub password: Option<Secret>,
    /// Authentication timeout, in nanoseconds.
    pub auth_timeout_ns: u64,
    /// TLS between the clusters.
    pub tls: Option<Tls>,
    /// Advertised host and port of gateways.
    pub advertise: String,
    /// Connection retries for discovered clusters.
    pub connect_retries: u32,
    /// Whether the delay between attempts doubles, up to 30 s.
    pub connect_backoff: bool,
    /// Whether clusters that are not in `remotes` are refused.
    pub reject_unknown: bool,
    /// When a stalled connection is closed.
    pub write_policy: WritePolicy,
    /// When a silent connection is closed.
    pub pings: Pings,
    /// Other clusters to connect to.
    pub remotes: Vec<Remote>,
}

impl Default for Gateways {
    fn default() -> Self {
        Self {
            name: String::new(),
            host: "0.0.0.0".into(),
            port: 0,
            user: None,
            password: None,
            auth_timeout_ns: AUTH_TIMEOUT_NS,
            tls: None,
            advertise: String::new(),
            connect_retries: 0,
            connect_backoff: false,
            reject_unknown: false,
            write_policy: WritePolicy::default(),
            pings: Pings::default(),
            remotes: Vec::new(),
        }
    }
}

/// Another cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Remote {
    /// Its name.
    pub name: String,
    /// Addresses of its servers.
    pub urls: Vec<RouteUrl>,
    /// TLS for connections to this cluster, overriding that of the `gateway` block.
    pub tls: Option<Tls>,
}

impl Remote {
    /// Parses a gateway URL.
    #[must_use]
    pub fn url(text: &str) -> Option<RouteUrl> {
        RouteUrl::parse_with_port(text, DEFAULT_PORT)
    }
}

impl Gateways {
    /// Longest ping interval, nanoseconds.
    pub const PING_INTERVAL_NS_MAX: u64 = 15_000_000_000;

    /// Whether the gateway is enabled. nats-server ignores a block that has neither a name nor a port.
    pub(crate) const fn is_enabled(&self) -> bool {
        !self.name.is_empty() || self.port != 0
    }

    /// Checks a reload from `old` to `new`. Only TLS settings, `write_deadline` and `write_timeout` may change.
    ///
    /// # Errors
    /// [`NotReloadable`] if anything else has changed.
    pub fn check_reload(old: Option<&Self>, new: Option<&Self>) -> Result<(), NotReloadable> {
        let rest = |gateways: &Self| {
            let has_tls = (
                gateways.tls.is_some(),
                gateways.remotes.iter().map(|remote| remote.tls.is_some()),
            );
            let has_tls: (bool, Vec<bool>) = (has_tls.0, has_tls.1.collect());
            let mut rest = gateways.clone();
            rest.tls = None;
            rest.write_policy = WritePolicy::default();
            rest.remotes.iter_mut().for_each(|remote| remote.tls = None);
            (has_tls, rest)
        };
        require_block_unchanged("Gateway", &old.map(rest), &new.map(rest))
    }

    /// Validates the block before the server starts, with nats-server's error texts.
    pub(crate) fn check(
        &self,
        options: &Options,
        cluster: Option<&Cluster>,
        has_leafnodes: bool,
    ) -> Result<(), StartError> {
        let fail = |text: String| Err(StartError(text));
        let name = &self.name;
        if name.is_empty() {
            return fail("gateway has no name".into());
        }
        if self.port == 0 {
            return fail(format!(
                "gateway {name:?} has no port specified (select -1 for random port)"
            ));
        }
        for (at, remote) in self.remotes.iter().enumerate() {
            let name = &remote.name;
            if name.is_empty() {
                return fail(format!("gateway in the list {at} has no name"));
            }
            if remote.urls.is_empty() {
                return fail(format!("gateway {name:?} has no URL"));
            }
        }
        if cluster.is_some_and(|cluster| cluster.name != *name) {
            return fail("cluster name conflicts between cluster and gateway definitions".into());
        }
        if has_leafnodes && options.system_account.is_empty() {
            return fail(
                "leaf nodes and gateways (both being defined) require a system account to also be configured"
                    .into(),
            );
        }
        if self.port > i32::from(u16::MAX) || self.port < -1 {
            return fail(format!("gateway: invalid port {}", self.port));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::Gateways;
    use crate::{Loaded, Options, load};

    fn read(text: &str) -> Result<Options, String> {
        let loaded = load(text, "g.conf", &mut natterjack_conf::NoSource, Options::default());
        let Loaded {
            options: mut settings,
            warnings,
        } = loaded.map_err(|errors| errors.join("\n"))?;
        if let Some(warning) = warnings.into_iter().next() {
            return Err(warning);
        }
        settings.name_cluster();
        crate::check(&settings).map_err(|error| error.0)?;
        Ok(settings)
    }

    #[test]
    fn invalid_blocks_get_nats_server_error_texts() {
        let within = |more: &str| format!("gateway {{ name: A, port: 7222, {more} }}");
        let b = "gateways: [ { name: B, url: \"nats://h:1\" } ]";
        for (text, expected) in [
            ("gateway { port: 7222 }".into(), "gateway has no name"),
            (
                "gateway { name: A }".into(),
                "gateway \"A\" has no port specified (select -1 for random port)",
            ),
            (
                "gateway { name: \"A B\", port: 1 }".into(),
                "g.conf:1:10: gateway name cannot contain spaces",
            ),
            (
                "gateway: 5".into(),
                "g.conf:1:0: Expected gateway to be a map, got int64",
            ),
            (
                within("gateways: [ { url: \"nats://h:1\" } ]"),
                "gateway in the list 0 has no name",
            ),
            (within("gateways: [ { name: B } ]"), "gateway \"B\" has no URL"),
            (
                within("gateways: [ { name: B, url: \"nats://h:x\" } ]"),
                "g.conf:1:54: error parsing gateway url [\"nats://h:x\"]",
            ),
            (
                within("gateways: [ { name: B, urls: [\"nats://h:1\", \"nats://h:1\"] } ]"),
                "g.conf:1:76: invalid use of field \"nats://h:1\": Duplicate gateway entry detected",
            ),
            (
                within("gateways: [ x ]"),
                "g.conf:1:43: Expected gateway entry to be a map/struct, got x",
            ),
            (within("foo: 1"), "g.conf:1:31: unknown field \"foo\""),
            (
                within("authorization { token: c }"),
                "g.conf:1:31: Gateway authorization does not support tokens",
            ),
            (
                within("authorization { users: [ { user: a, password: b } ] }"),
                "g.conf:1:31: Gateway authorization does not allow multiple users",
            ),
            (
                format!("cluster {{ name: C, port: 6222 }}\n{}", within(b)),
                "cluster name conflicts between cluster and gateway definitions",
            ),
            (
                format!("leafnodes {{ port: 7422 }}\n{}", within(b)),
                "leaf nodes and gateways (both being defined) require a system account to also be configured",
            ),
        ] {
            assert_eq!(read(&text).unwrap_err(), expected, "{text}");
        }
    }

    #[test]
    fn a_reload_changes_nothing_but_certificates() {
        let block = |more: &str| {
            read(&format!("gateway {{ name: A, port: 7222, {more} }}"))
                .unwrap()
                .gateways
        };
        let check = |old: Option<Gateways>, new: Option<Gateways>| {
            Gateways::check_reload(old.as_ref(), new.as_ref()).map_err(|error| error.to_string())
        };
        let b = "gateways: [ { name: B, url: \"nats://h:1\" } ]";
        assert_eq!(check(block(b), block(b)), Ok(()));
        assert_eq!(check(block("tls { verify: true }"), block("tls {}")), Ok(()));
        let refused = "config reload not supported for Gateway: old=(as started), new=(as in the file)";
        for new in [None, block(""), block("tls {}"), block("reject_unknown: true")] {
            assert_eq!(check(block(b), new), Err(refused.to_owned()));
        }
    }

    #[test]
    fn the_cluster_takes_the_name_of_the_gateway() {
        let settings = read("cluster { port: 6222 }\ngateway { name: A, port: -1 }").unwrap();
        assert_eq!(settings.cluster.unwrap().name, "A");
        assert_eq!(read("gateway {}").unwrap().gateways, None);
    }
}
