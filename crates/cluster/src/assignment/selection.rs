//! Selects the servers for a stream (jetstream_cluster.go `selectPeerGroup`): suitable ones, least loaded first. A pure
//! function of its arguments.
#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

use std::collections::BTreeSet;
use std::fmt::Write as _;

use natterjack_jsapi::stream::{Placement, StreamConfig};
use natterjack_jsapi::{ApiError, errors};

use crate::registry::Load;

/// Tag that excludes a server from placement.
const EXCLUDED: &str = "!jetstream";

/// A server that may hold streams.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Candidate {
    /// Server id.
    pub(super) id: u64,
    /// The cluster it belongs to.
    pub(super) cluster: String,
    /// Server tags.
    pub(super) tags: Vec<String>,
    /// Whether the server was seen recently.
    pub(super) is_online: bool,
    /// Whether the server has JetStream enabled.
    pub(super) has_jetstream: bool,
    /// Whether the client that creates the stream is connected to this server. Breaks ties: that client often publishes
    /// too, and saves two hops.
    pub(super) has_requester: bool,
    /// Free bytes after the reservations of streams with `max_bytes`; `None` if the server was not queried.
    pub(super) free: Option<u64>,
    /// Streams already assigned to the server.
    pub(super) load: Load,
}

/// Requirements of a stream for the servers it is placed on.
#[derive(Debug, Clone, Copy)]
pub(super) struct Requirements<'a> {
    /// The stream's configuration.
    pub(super) config: &'a StreamConfig,
    /// The requester's cluster, if the configuration names none.
    pub(super) cluster: &'a str,
    /// Tag prefix in which the selected servers must differ; empty for none.
    pub(super) unique_tag: &'a str,
    /// A server with this many raft groups, including the meta group, gets no more streams; 0 is unlimited.
    pub(super) replicated_max: usize,
}

/// Why a server is excluded, in the order of nats-server's error text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Exclusion {
    Offline,
    Excluded,
    Full,
    NotUnique,
    Loaded,
    WithoutJetStream,
}

impl Exclusion {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Offline => "peer offline",
            Self::Excluded => "exclude tag set",
            Self::Full => "insufficient storage",
            Self::NotUnique => "server tag not unique",
            Self::Loaded => "miscellaneous issue",
            Self::WithoutJetStream => "jetstream not enabled in cluster",
        }
    }
}

/// Why servers were excluded from a placement.
#[derive(Debug, Default)]
pub(super) struct Reasons {
    exclusions: BTreeSet<Exclusion>,
    missing: BTreeSet<String>,
    unwanted: BTreeSet<String>,
}

impl Reasons {
    /// Whether a suitable server was excluded only because it is offline.
    #[must_use]
    pub(super) fn has_offline(&self) -> bool {
        self.exclusions.contains(&Exclusion::Offline)
    }

    /// Adds the reasons of another cluster.
    pub(super) fn merge(&mut self, other: Self) {
        self.exclusions.extend(other.exclusions);
        self.missing.extend(other.missing);
        self.unwanted.extend(other.unwanted);
    }

    /// Builds error 10005 with nats-server's text.
    #[must_use]
    pub(super) fn error(&self) -> ApiError {
        let mut text = "no suitable peers for placement".to_owned();
        for exclusion in &self.exclusions {
            text.push_str(", ");
            text.push_str(exclusion.as_str());
        }
        for (tags, what) in [(&self.missing, "not matched"), (&self.unwanted, "excluded")] {
            if !tags.is_empty() {
                let tags: Vec<String> = tags.iter().map(|tag| format!("'{tag}'")).collect();
                let _infallible = write!(text, ", tags {what} [{}]", tags.join(", "));
            }
        }
        errors::cluster_no_peers(text)
    }
}

/// Whether `tags` contains `tag`, ignoring case like nats-server.
fn has_tag(tags: &[String], tag: &str) -> bool {
    tags.iter().any(|own| own.eq_ignore_ascii_case(tag))
}

/// Whether `server` has the tags that `placement` asks for, and none that it rules out.
fn tags_match(server: &Candidate, placement: &Placement, reasons: &mut Reasons) -> bool {
    let mut fits = true;
    for tag in &placement.tags {
        match tag.strip_prefix('!') {
            Some(unwanted) if has_tag(&server.tags, unwanted) => {
                reasons.unwanted.insert(unwanted.to_owned());
                fits = false;
            }
            None if !has_tag(&server.tags, tag) => {
                reasons.missing.insert(tag.clone());
                fits = false;
            }
            _ => {}
        }
    }
    fits
}

fn is_suitable(
    server: &Candidate,
    required: &Requirements<'_>,
    placement: &Placement,
    reasons: &mut Reasons,
) -> bool {
    let exclusion = if !server.has_jetstream {
        Exclusion::WithoutJetStream
    } else if has_tag(&server.tags, EXCLUDED) {
        Exclusion::Excluded
    } else if !tags_match(server, placement, reasons) {
        return false;
    } else if server
        .free
        .is_some_and(|free| u64::try_from(required.config.max_bytes).is_ok_and(|max| max > free))
    {
        Exclusion::Full
    } else if required.replicated_max > 0 && server.load.replicated >= required.replicated_max {
        Exclusion::Loaded
    } else {
        return true;
    };
    reasons.exclusions.insert(exclusion);
    false
}

/// Returns the server's tag that starts with `prefix`.
fn unique_tag_of<'a>(server: &'a Candidate, prefix: &str) -> Option<&'a str> {
    let of_kind = |tag: &&String| tag.to_lowercase().starts_with(&prefix.to_lowercase());
    server.tags.iter().find(of_kind).map(String::as_str)
}

/// Selects servers for a stream; the first is the preferred leader. Servers in `keep` already have a replica and stay.
///
/// # Errors
/// The reasons for exclusion, if too few servers are suitable.
pub(super) fn place(
    required: &Requirements<'_>,
    keep: &[u64],
    servers: &[Candidate],
) -> Result<Vec<u64>, Reasons> {
    let replicas = usize::try_from(required.config.num_replicas.max(1)).unwrap_or(usize::MAX);
    let placement = required.config.placement.clone().unwrap_or_default();
    let cluster = match placement.cluster.as_str() {
        "" => required.cluster,
        named => named,
    };
    let mut reasons = Reasons::default();
    let in_cluster = servers.iter().filter(|server| server.cluster == cluster);
    let (mut chosen, others): (Vec<&Candidate>, Vec<&Candidate>) =
        in_cluster.partition(|server| keep.contains(&server.id));
    let mut suitable: Vec<&Candidate> = others
        .into_iter()
        .filter(|server| is_suitable(server, required, &placement, &mut reasons))
        .collect();
    suitable.sort_by_key(|server| {
        let (load, is_offline) = (server.load, !server.is_online);
        let replicated = if replicas > 1 { load.replicated } else { 0 };
        let free = std::cmp::Reverse(server.free);
        (
            is_offline,
            replicated,
            load.streams,
            free,
            load.leads,
            !server.has_requester,
            server.id,
        )
    });
    let has_unique_prefix = |tag: &String| {
        tag.to_lowercase()
            .starts_with(&required.unique_tag.to_lowercase())
    };
    let must_differ = !required.unique_tag.is_empty() && !placement.tags.iter().any(has_unique_prefix);
    for server in suitable {
        if chosen.len() >= replicas {
            break;
        }
        // An offline server is acceptable once the online ones form a quorum.
        let online = chosen.iter().filter(|server| server.is_online).count();
        if !server.is_online && online <= replicas / 2 {
            reasons.exclusions.insert(Exclusion::Offline);
            continue;
        }
        if must_differ {
            let own = unique_tag_of(server, required.unique_tag);
            let is_taken = |other: &&Candidate| unique_tag_of(other, required.unique_tag) == own;
            if own.is_none() || chosen.iter().any(is_taken) {
                reasons.exclusions.insert(Exclusion::NotUnique);
                continue;
            }
        }
        chosen.push(server);
    }
    if chosen.len() < replicas {
        return Err(reasons);
    }
    // Spread leaders like replicas, but prefer a server that already has the stream.
    chosen.sort_by_key(|server| {
        let is_new = !keep.contains(&server.id);
        (
            !server.is_online,
            is_new,
            server.load.leads,
            !server.has_requester,
            server.id,
        )
    });
    Ok(chosen.iter().take(replicas).map(|server| server.id).collect())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn servers() -> Vec<Candidate> {
        let server = |id, disk: &str, zone: &str| Candidate {
            id,
            cluster: "C1".into(),
            tags: vec![disk.into(), zone.into()],
            is_online: true,
            has_jetstream: true,
            has_requester: false,
            free: Some(1_000),
            load: Load::default(),
        };
        vec![
            server(1, "disk:ssd", "az:a"),
            server(2, "disk:ssd", "az:b"),
            server(3, "disk:hdd", "az:b"),
        ]
    }

    fn config(replicas: i64, tags: &[&str]) -> StreamConfig {
        StreamConfig {
            num_replicas: replicas,
            max_bytes: -1,
            placement: Some(Placement {
                tags: tags.iter().map(|tag| (*tag).to_owned()).collect(),
                ..Placement::default()
            }),
            ..StreamConfig::default()
        }
    }

    const fn requirements(config: &StreamConfig) -> Requirements<'_> {
        Requirements {
            config,
            cluster: "C1",
            unique_tag: "",
            replicated_max: 0,
        }
    }

    #[test]
    fn the_requesters_server_goes_first_only_among_equals() {
        let mut servers = servers();
        servers[2].has_requester = true;
        let placed = |servers: &[Candidate], replicas| {
            place(&requirements(&config(replicas, &[])), &[], servers).unwrap()
        };
        assert_eq!(
            (placed(&servers, 1), placed(&servers, 3)),
            (vec![3], vec![3, 1, 2])
        );
        servers[2].load.leads = 1;
        assert_eq!(
            (placed(&servers, 1), placed(&servers, 3)),
            (vec![1], vec![1, 2, 3])
        );
    }

    fn refusal(config: &StreamConfig, unique_tag: &str) -> String {
        let required = Requirements {
            unique_tag,
            ..requirements(config)
        };
        let reasons = place(&required, &[], &servers()).unwrap_err();
        assert!(!reasons.has_offline());
        let error = reasons.error();
        assert_eq!((error.code, error.err_code), (400, 10005));
        error.description.into_owned()
    }

    #[test]
    fn errors_match_nats_server() {
        let text = |more: &str| format!("no suitable peers for placement{more}");
        assert_eq!(refusal(&config(5, &[]), ""), text(""));
        let mut elsewhere = config(1, &[]);
        elsewhere.placement.as_mut().unwrap().cluster = "C2".into();
        assert_eq!(refusal(&elsewhere, ""), text(""));
        assert_eq!(
            refusal(&config(1, &["gpu"]), ""),
            text(", tags not matched ['gpu']")
        );
        let ssd = ", tags not matched ['disk:ssd']";
        assert_eq!(refusal(&config(3, &["disk:ssd"]), ""), text(ssd));
        let hdd = ", tags excluded ['disk:hdd']";
        assert_eq!(refusal(&config(3, &["!disk:hdd"]), ""), text(hdd));
        let mut large = config(1, &[]);
        large.max_bytes = 1_001;
        assert_eq!(refusal(&large, ""), text(", insufficient storage"));
        assert_eq!(refusal(&config(3, &[]), "az:"), text(", server tag not unique"));
    }

    #[test]
    fn offline_servers_are_chosen_if_a_quorum_is_online() {
        let mut servers = servers();
        servers[0].is_online = false;
        let place =
            |replicas, servers: &[Candidate]| place(&requirements(&config(replicas, &[])), &[], servers);
        assert_eq!(place(3, &servers).unwrap(), [2, 3, 1]);
        assert_eq!(place(1, &servers).unwrap(), [2]);
        servers[1].is_online = false;
        let refused = place(3, &servers).unwrap_err();
        assert!(refused.has_offline());
        assert_eq!(
            refused.error().description,
            "no suitable peers for placement, peer offline"
        );
        let mistaken = config(1, &["peer offline"]);
        let refused = super::place(&requirements(&mistaken), &[], &servers).unwrap_err();
        assert!(
            !refused.has_offline(),
            "a tag with that text is not an offline server"
        );
    }

    #[test]
    fn replicas_get_distinct_unique_tags() {
        let config = config(2, &[]);
        let required = Requirements {
            unique_tag: "az:",
            ..requirements(&config)
        };
        assert_eq!(place(&required, &[], &servers()).unwrap(), [1, 2]);
        assert_eq!(place(&required, &[3], &servers()).unwrap(), [3, 1]);
    }

    #[test]
    fn streams_and_leaders_are_spread() {
        let (one, three) = (config(1, &[]), config(3, &[]));
        let mut registry = crate::registry::Registry::default();
        let mut leaders = Vec::new();
        for index in 1..=6u64 {
            let loads = registry.loads();
            let mut servers = servers();
            for server in &mut servers {
                server.load = loads.get(&server.id).copied().unwrap_or_default();
            }
            let config = if index % 2 == 0 { &one } else { &three };
            let members = place(&requirements(config), &[], &servers).unwrap();
            leaders.push(members[0]);
            let config = StreamConfig {
                name: index.to_string(),
                ..config.clone()
            };
            let assigned = crate::registry::Assigned::new("A", natterjack_jsapi::GoTime(0), config, &members);
            registry.apply(index, crate::registry::Entry::Create(Box::new(assigned)));
        }
        leaders.sort_unstable();
        assert_eq!(leaders, [1, 1, 2, 2, 3, 3]);
    }

    proptest! {
        #[test]
        fn chosen_servers_differ_and_existing_ones_stay(
            replicas in 1i64..4,
            keep in 1u64..4,
            away in proptest::collection::btree_set(1u64..4, 0..3),
        ) {
            let mut servers = servers();
            for server in &mut servers {
                server.is_online = !away.contains(&server.id);
            }
            let config = config(replicas, &[]);
            match place(&requirements(&config), &[keep], &servers) {
                Ok(chosen) => {
                    let different: BTreeSet<u64> = chosen.iter().copied().collect();
                    prop_assert_eq!(different.len(), usize::try_from(replicas).unwrap());
                    prop_assert!(different.contains(&keep));
                }
                Err(reasons) => {
                    prop_assert!(3 - away.len() <= usize::try_from(replicas).unwrap() / 2 + 1);
                    prop_assert!(reasons.error().description.ends_with("peer offline"));
                }
            }
        }
    }
}
