//! Names and addresses of the other clusters, from the configuration and from gossip. Opens no connections.

use std::collections::{BTreeMap, BTreeSet};

use natterjack_config::cluster::RouteUrl;
use natterjack_config::gateways::Remote;
use natterjack_net::dial::TlsNames;
use tokio::sync::watch;

/// Most clusters remembered.
const CLUSTERS_MAX: usize = 256;
/// Most servers remembered per cluster.
const SERVERS_MAX: usize = 256;

/// Another cluster.
#[derive(Debug, Default)]
struct Cluster {
    configured: Vec<RouteUrl>,
    /// Host and port of the servers learned through gossip.
    discovered: BTreeSet<String>,
    /// Whether the cluster has announced that none of its servers shares a meta group with other clusters.
    is_standalone: bool,
    /// Whether a reconnect loop runs for the cluster.
    is_dialled: bool,
    /// Changes at each sign that the cluster is reachable.
    reachable: watch::Sender<()>,
}

/// All known clusters, including this one.
#[derive(Debug)]
pub(super) struct KnownClusters {
    own_name: String,
    /// Gateway addresses of the other servers of this cluster, by server id.
    local_urls: BTreeMap<String, String>,
    others: BTreeMap<String, Cluster>,
    pub(super) tls_names: TlsNames,
}

impl KnownClusters {
    /// Reads the clusters from the configuration; `own_name` is this cluster.
    pub(super) fn new(own_name: &str, remotes: &[Remote]) -> Self {
        let mut others: BTreeMap<String, Cluster> = BTreeMap::new();
        for remote in remotes.iter().filter(|remote| remote.name != own_name) {
            let cluster = others.entry(remote.name.clone()).or_default();
            cluster.configured.extend(remote.urls.iter().cloned());
        }
        Self {
            own_name: own_name.to_owned(),
            local_urls: BTreeMap::new(),
            others,
            tls_names: TlsNames::default(),
        }
    }

    /// Whether the configuration lists `cluster`.
    pub(super) fn is_configured(&self, cluster: &str) -> bool {
        self.others
            .get(cluster)
            .is_some_and(|cluster| !cluster.configured.is_empty())
    }

    /// The configured clusters.
    pub(super) fn configured(&self) -> Vec<String> {
        let names = self.others.keys().filter(|name| self.is_configured(name));
        names.cloned().collect()
    }

    /// Adds `urls` to the discovered addresses of `cluster`, or replaces those if `is_complete`. Returns whether
    /// anything changed.
    pub(super) fn learn(&mut self, cluster: &str, urls: &[String], is_complete: bool) -> bool {
        let is_new = !self.others.contains_key(cluster);
        if cluster.is_empty() || *cluster == *self.own_name || (is_new && self.others.len() >= CLUSTERS_MAX) {
            return false;
        }
        let known = self.others.entry(cluster.to_owned()).or_default();
        let mut discovered = if is_complete {
            BTreeSet::new()
        } else {
            known.discovered.clone()
        };
        discovered.extend(urls.iter().take(SERVERS_MAX).cloned());
        let changed = is_new || discovered != known.discovered;
        if discovered.len() <= SERVERS_MAX {
            known.discovered = discovered;
        }
        changed
    }

    /// Records whether `cluster` has servers that share a meta group with other clusters. Returns `true` if it has none
    /// and that was not known before.
    pub(super) fn set_has_peers(&mut self, cluster: &str, has_peers: bool) -> bool {
        let known = self.others.get_mut(cluster);
        known.is_some_and(|known| !std::mem::replace(&mut known.is_standalone, !has_peers) && !has_peers)
    }

    /// Clusters that may share a meta group, including this one.
    pub(super) fn with_peers(&self) -> BTreeSet<String> {
        let others = self.others.iter().filter(|(_, known)| !known.is_standalone);
        let mut names: BTreeSet<String> = others.map(|(name, _)| name.clone()).collect();
        names.insert(self.own_name.clone());
        names
    }

    /// Addresses of `cluster`, the configured ones first.
    pub(super) fn servers(&self, cluster: &str) -> Vec<RouteUrl> {
        let Some(known) = self.others.get(cluster) else {
            return Vec::new();
        };
        let mut servers = known.configured.clone();
        for url in known.discovered.iter().filter_map(|url| Remote::url(url)) {
            if servers.iter().all(|server| server.address() != url.address()) {
                servers.push(url);
            }
        }
        servers
    }

    /// Expected certificate name of the server of `cluster` at `url`.
    pub(super) fn tls_name(&self, cluster: &str, url: &RouteUrl) -> String {
        let configured = self.others.get(cluster).map(|known| known.configured.as_slice());
        self.tls_names
            .choose(&url.host, url.port, configured.unwrap_or_default())
    }

    /// Records that a reconnect loop runs for `cluster`, and returns its receiver for [`Self::mark_reachable`]. `None`
    /// if a loop already runs, or the cluster is unknown.
    pub(super) fn begin_dialling(&mut self, cluster: &str) -> Option<watch::Receiver<()>> {
        let known = self.others.get_mut(cluster)?;
        (!std::mem::replace(&mut known.is_dialled, true)).then(|| known.reachable.subscribe())
    }

    /// Records that the reconnect loop of `cluster` gives up. Returns `false` if it must go on instead, because
    /// `reachable` has changed since its last attempt began.
    pub(super) fn end_dialling(&mut self, cluster: &str, reachable: &watch::Receiver<()>) -> bool {
        let goes_on = reachable.has_changed().unwrap_or(false);
        if let Some(known) = self.others.get_mut(cluster) {
            known.is_dialled = goes_on;
        }
        !goes_on
    }

    /// Wakes the reconnect loop of `cluster`.
    pub(super) fn mark_reachable(&self, cluster: &str) {
        if let Some(known) = self.others.get(cluster) {
            known.reachable.send_replace(());
        }
    }

    /// Names and addresses of all other clusters, for gossip.
    pub(super) fn gossip(&self) -> impl Iterator<Item = (&String, Vec<String>)> {
        self.others.keys().map(|name| {
            let servers = self.servers(name);
            (name, servers.iter().map(RouteUrl::address).collect())
        })
    }

    /// Records that server `id` of this cluster has the gateway address `url`, or none. Returns whether anything changed.
    pub(super) fn set_local_url(&mut self, id: &str, url: Option<&str>) -> bool {
        match url.filter(|url| !url.is_empty()) {
            Some(url) => self.local_urls.insert(id.to_owned(), url.to_owned()).as_deref() != Some(url),
            None => self.local_urls.remove(id).is_some(),
        }
    }

    /// Gateway addresses of the other servers of this cluster.
    pub(super) fn local_urls(&self) -> impl Iterator<Item = &String> {
        self.local_urls.values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known() -> KnownClusters {
        let text = "gateway { name: A, port: 1, gateways: [ { name: A, url: \"h:1\" }, { name: B, url: \"b:1\" } ] }";
        let loaded = natterjack_config::load(
            text,
            "g.conf",
            &mut natterjack_conf::NoSource,
            natterjack_config::Options::default(),
        );
        KnownClusters::new("A", &loaded.unwrap().options.gateways.unwrap().remotes)
    }

    fn addresses(known: &KnownClusters, cluster: &str) -> Vec<String> {
        known.servers(cluster).iter().map(RouteUrl::address).collect()
    }

    #[test]
    fn clusters_are_configured_or_discovered() {
        let mut known = known();
        assert_eq!(known.configured(), ["B"]);
        assert!(known.learn("B", &["b:1".into(), "b:2".into()], false));
        assert!(!known.learn("B", &["b:2".into()], false));
        assert_eq!(addresses(&known, "B"), ["b:1", "b:2"]);
        assert!(known.learn("B", &["b:3".into()], true));
        assert_eq!(addresses(&known, "B"), ["b:1", "b:3"]);
        assert!(known.learn("C", &["c:1".into()], false) && !known.is_configured("C"));
        assert!(
            !known.learn("A", &["h:9".into()], false),
            "A is the local cluster"
        );
        assert!(known.set_has_peers("C", false) && !known.set_has_peers("C", false));
        assert!(known.with_peers().iter().eq(["A", "B"]));
        let discovered: Vec<_> = known
            .gossip()
            .map(|(name, urls)| (name.as_str(), urls.len()))
            .collect();
        assert_eq!(discovered, [("B", 2), ("C", 1)]);
    }

    #[test]
    fn a_reachable_cluster_is_not_given_up() {
        let mut known = known();
        let mut reachable = known.begin_dialling("B").unwrap();
        known.mark_reachable("B");
        assert!(!known.end_dialling("B", &reachable));
        assert!(known.begin_dialling("B").is_none(), "its loop still runs");
        reachable.mark_unchanged();
        assert!(known.end_dialling("B", &reachable));
        assert!(known.begin_dialling("B").is_some());
    }

    #[test]
    fn gossip_is_bounded() {
        let mut known = known();
        for n in 0..2 * CLUSTERS_MAX {
            let urls: Vec<_> = (0..2 * SERVERS_MAX).map(|n| format!("h:{}", n + 1)).collect();
            known.learn(&format!("C{n}"), &urls, false);
        }
        assert_eq!(known.gossip().count(), CLUSTERS_MAX);
        assert_eq!(known.servers("C1").len(), SERVERS_MAX);
    }

    #[test]
    fn local_gateway_urls_are_recorded() {
        let mut known = known();
        assert!(known.set_local_url("N1", Some("h:1")) && !known.set_local_url("N1", Some("h:1")));
        assert_eq!(known.local_urls().count(), 1);
        assert!(known.set_local_url("N1", None) && !known.set_local_url("N1", Some("")));
    }
}
