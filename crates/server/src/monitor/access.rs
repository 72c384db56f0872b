//! Who may read the pages that nats-server lacks, and what they show without a login. The console's part of that is in
//! `natterjack_console::view`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use hyper::HeaderMap;
use hyper::header::{ACCEPT, ACCEPT_LANGUAGE, HOST, USER_AGENT};
use hyper::http::uri::Authority;
use natterjack_auth::authenticate::GLOBAL_ACCOUNT;
use natterjack_broker::broker::Broker;
use natterjack_findings::{Finding, Subject};
use natterjack_jetstream_server::{Availability, JetStream};

use crate::server::Server;

/// Domains that the public DNS does not have, so that no web site can be served from them.
const LOCAL_DOMAINS: [&str; 4] = [".localhost", ".localdomain", ".local", ".internal"];
/// Stands for the account of a stream that is not named.
const HIDDEN_ACCOUNT: &str = "(hidden)";

/// The HTTP client of a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct HttpClient {
    /// The address of the browser, or of a proxy in front of it.
    pub(super) address: SocketAddr,
    /// Whether it has connected to a loopback address.
    pub(super) is_on_loopback: bool,
    /// Whether the connection uses HTTPS.
    pub(super) is_encrypted: bool,
}

/// Whether `path` is one of the pages that nats-server lacks.
pub(super) fn is_own_page(path: &str) -> bool {
    matches!(path, "/slowz" | "/findingz" | "/metrics" | "/ui") || path.starts_with("/ui/")
}

/// Whether no other web site can have made a browser send the `Host` header `host`. A site can point its own name at any
/// address (DNS rebinding), and then reads the responses as its own.
fn is_known_host<'a>(host: &[u8], mut own_names: impl Iterator<Item = &'a str>) -> bool {
    let Ok(authority) = Authority::try_from(host) else {
        return false;
    };
    let name = authority.host().to_ascii_lowercase();
    let relative = name.strip_suffix('.').unwrap_or(&name);
    name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || !name.contains('.')
        || relative == "localhost"
        || LOCAL_DOMAINS.iter().any(|domain| relative.ends_with(domain))
        || own_names.any(|own| own.trim_end_matches('.').eq_ignore_ascii_case(relative))
}

/// Whether the request is a scrape by Prometheus or a compatible agent. A script can imitate their headers, but cannot
/// remove `Accept-Language`.
fn is_scrape(headers: &HeaderMap) -> bool {
    let text = |name| {
        headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    };
    let is_agent = headers.contains_key("x-prometheus-scrape-timeout-seconds")
        || text(USER_AGENT).starts_with("Prometheus/")
        || ["openmetrics-text", "version=0.0.4"]
            .iter()
            .any(|format| text(ACCEPT).contains(format));
    is_agent && !headers.contains_key(ACCEPT_LANGUAGE)
}

/// Says what to do if the request has a host name that may be another web site's. Over HTTPS, the browser has checked it.
pub(super) fn foreign_host(broker: &Broker, headers: &HeaderMap, client: HttpClient) -> Option<String> {
    let host = headers.get(HOST).filter(|_| !client.is_encrypted)?;
    let (config, machine) = (broker.config.load(), rustix::system::uname());
    let listed = config.presentation.http_hosts.iter().map(String::as_str);
    let own_names = listed
        .chain([super::host(broker)])
        .chain(machine.nodename().to_str());
    (!is_known_host(host.as_bytes(), own_names)).then(|| {
        format!(
            "The host name {host:?} may belong to another web site. Use localhost or an IP address, \
             or add the name to http_hosts in the server's configuration."
        )
    })
}

/// Why a request for the own page `path` is refused, if it is. The server cannot guess its names in a network, so
/// requests from there are checked only once `http_hosts` lists them.
pub(super) fn refusal(
    broker: &Broker,
    path: &str,
    headers: &HeaderMap,
    client: HttpClient,
) -> Option<String> {
    let is_checked = client.is_on_loopback || !broker.config.load().presentation.http_hosts.is_empty();
    if !is_checked || (path == "/metrics" && is_scrape(headers)) {
        return None;
    }
    foreign_host(broker, headers, client)
}

/// Whether clients need a certificate.
pub(super) fn requires_certificate(broker: &Broker) -> bool {
    let config = broker.config.load();
    let encryption = &config.tls.encryption;
    let tls = encryption.tls.as_ref().filter(|_| encryption.is_required());
    tls.is_some_and(|tls| tls.verify || tls.map || !tls.pinned.is_empty())
}

/// Whether whoever reaches the client port may do everything in the global account.
pub(super) fn is_open(broker: &Broker) -> bool {
    let config = broker.config.load();
    !config.requires_auth() && config.users().default_permissions().is_none() && !requires_certificate(broker)
}

/// Whether the server [`is_open`], and its client port listens where `client` can reach it.
pub(super) fn is_open_to(broker: &Broker, client: HttpClient) -> bool {
    let host = &broker.options.host;
    let is_reachable = host == super::host(broker)
        || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
        || client.address.ip().to_canonical().is_loopback();
    is_reachable && is_open(broker)
}

/// Replaces the names of the streams that this server knows only from the meta state. nats-server's port does not have them.
pub(super) struct Pseudonyms<'a> {
    jetstream: Option<&'a JetStream>,
    /// The own cluster, if the reader could list its streams anyway.
    open_cluster: Option<String>,
    /// Each hidden stream has one number on the whole page, so that alert rules can join its series.
    numbers: BTreeMap<(String, String), usize>,
}

impl<'a> Pseudonyms<'a> {
    pub(super) fn new(server: &Server, jetstream: Option<&'a JetStream>, client: HttpClient) -> Self {
        Self {
            jetstream,
            open_cluster: is_open_to(&server.broker, client).then(|| server.broker.cluster_name()),
            numbers: BTreeMap::new(),
        }
    }

    fn is_hidden(&self, account: &str, stream: &str) -> bool {
        let Some((jetstream, node)) = self.jetstream.and_then(|all| Some((all, all.cluster_node()?))) else {
            return false;
        };
        if jetstream
            .account(account)
            .is_some_and(|account| account.stream(stream).is_some())
        {
            return false;
        }
        let members: BTreeSet<_> = node.meta.read(|registry| {
            let assigned = registry.stream(account, stream);
            assigned
                .iter()
                .flat_map(|assigned| assigned.members.iter().copied())
                .collect()
        });
        let is_listable = |cluster: &String| {
            let peers = node.peers.all();
            account == GLOBAL_ACCOUNT
                && peers
                    .iter()
                    .any(|peer| members.contains(&peer.id) && peer.cluster == *cluster)
        };
        !members.contains(&node.peers.me()) && !self.open_cluster.as_ref().is_some_and(is_listable)
    }

    /// The pseudonym of a stream that is hidden. Real names have no spaces.
    fn of(&mut self, account: &str, stream: &str) -> Option<String> {
        if stream.is_empty() || !self.is_hidden(account, stream) {
            return None;
        }
        let next = self.numbers.len() + 1;
        let number = self
            .numbers
            .entry((account.to_owned(), stream.to_owned()))
            .or_insert(next);
        Some(format!("(hidden {number})"))
    }

    pub(super) fn conceal_findings(&mut self, findings: &mut [Finding]) {
        for finding in findings {
            if let Some(stream) = self.of(&finding.subject.account, &finding.subject.stream) {
                "it is on other servers; natterjack doctor names it".clone_into(&mut finding.cause);
                finding.subject = Subject {
                    account: HIDDEN_ACCOUNT.to_owned(),
                    stream,
                    ..Subject::default()
                };
            }
        }
    }

    pub(super) fn conceal_streams(&mut self, availability: &mut Availability) {
        for stream in &mut availability.streams {
            if let Some(name) = self.of(&stream.account, &stream.name) {
                (stream.account, stream.name) = (HIDDEN_ACCOUNT.to_owned(), name);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_no_web_site_can_have_are_known() {
        let is_known = |host: &str| is_known_host(host.as_bytes(), ["Nats.Example.com"].into_iter());
        let known = "localhost localhost.:8222 LOCALHOST:1 a.localhost 127.0.0.1:8222 10.1.2.3 [::1]:8222 n1:8222 \
            host.docker.internal nats.default.svc.cluster.local:8222 nats.example.com:443 nats.example.com.";
        for host in known.split(' ') {
            assert!(is_known(host), "{host}");
        }
        let foreign = "site.example site.example.:8222 localhost.site.example 127.0.0.1.site.example \
            nats.example.com.site.example a.nats.example.com site.notlocal localhost@site.example site. a/b ";
        for host in foreign.split(' ') {
            assert!(!is_known(host), "{host}");
        }
    }
}
