//! The rows of servers, of the links between them, and of their clients.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use natterjack_jsapi::GoTime;

use serde::Serialize;

use super::history::History;
use crate::exchange::Answers;
use crate::report::{Client, Link, Report, ServerInfo, SlowClient};
use crate::table::{Cell, Column, Row};

/// How long a server that is gone stays listed as offline if it is in no meta group, milliseconds.
const REMEMBERED_MS: i64 = 10 * 60 * 1000;

/// The most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(into = "&'static str")]
pub(crate) enum ServerState {
    Offline,
    /// Connected, but its report did not arrive in time.
    Silent,
    /// Sends no report to this console, as with nats-server.
    NoReport,
    Unhealthy,
    /// Online, and outside of what the viewer may see.
    Hidden,
    Ok,
}

impl ServerState {
    pub(super) const fn is_unreported(self) -> bool {
        matches!(self, Self::Silent | Self::NoReport | Self::Hidden)
    }
}

impl From<ServerState> for &'static str {
    fn from(state: ServerState) -> Self {
        match state {
            ServerState::Offline => "offline",
            ServerState::Silent => "silent",
            ServerState::NoReport => "no_report",
            ServerState::Unhealthy => "unhealthy",
            ServerState::Hidden => "hidden",
            ServerState::Ok => "ok",
        }
    }
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct ServerRow {
    pub(crate) name: String,
    pub(super) cluster: String,
    pub(super) state: ServerState,
    pub(super) is_meta_leader: bool,
    pub(crate) info: Option<ServerInfo>,
    /// Whether its report has more than the viewer may see.
    pub(super) is_restricted: bool,
    pub(super) is_console_off: bool,
    pub(super) replicas: Option<u64>,
    pub(super) in_rate: Option<f64>,
    pub(super) out_rate: Option<f64>,
    /// Messages per second from and to clients.
    #[serde(skip)]
    pub(crate) history: History,
    /// When it last answered, unless it is a member of a meta group, which knows whether it was removed.
    #[serde(skip)]
    last_seen_ms: Option<i64>,
}

impl ServerRow {
    fn new(name: &str, cluster: &str, state: ServerState) -> Self {
        Self {
            name: name.to_owned(),
            cluster: cluster.to_owned(),
            state,
            is_meta_leader: false,
            info: None,
            is_restricted: false,
            is_console_off: false,
            replicas: None,
            in_rate: None,
            out_rate: None,
            history: History::default(),
            last_seen_ms: None,
        }
    }

    fn reported(report: &Report, is_own: bool) -> Self {
        let info = &report.server;
        let hidden = report.hidden.as_ref().filter(|_| !is_own);
        let state = if info.health_error.is_empty() {
            ServerState::Ok
        } else {
            ServerState::Unhealthy
        };
        Self {
            is_meta_leader: report
                .meta
                .as_ref()
                .is_some_and(|meta| meta.is_leader && meta.is_current),
            info: Some(info.clone()),
            is_restricted: hidden.is_some(),
            is_console_off: hidden.is_some_and(|hidden| hidden.is_console_off),
            replicas: Some(
                (report.replicas.len() as u64).saturating_add(hidden.map_or(0, |hidden| hidden.replicas)),
            ),
            ..Self::new(&info.server_name, &info.cluster_name, state)
        }
    }
}

impl Row for ServerRow {
    const COLUMNS: &'static [Column<Self>] = &[
        ("name", |row| Cell::Text(&row.name)),
        ("cluster", |row| Cell::Text(&row.cluster)),
        ("state", |row| Cell::Text(row.state.into())),
        ("version", |row| {
            row.info
                .as_ref()
                .map_or(Cell::Unknown, |info| Cell::Text(&info.natterjack))
        }),
        ("clients", |row| {
            Cell::count(row.info.as_ref().map(|info| info.connections))
        }),
        ("replicas", |row| Cell::count(row.replicas)),
        ("in_rate", |row| Cell::rate(row.in_rate)),
        ("out_rate", |row| Cell::rate(row.out_rate)),
        ("cpu", |row| Cell::rate(row.info.as_ref().map(|info| info.cpu))),
        ("memory", |row| {
            Cell::count(row.info.as_ref().map(|info| info.mem))
        }),
        ("start", |row| {
            row.info
                .as_ref()
                .map_or(Cell::Unknown, |info| Cell::Tag(&info.start))
        }),
    ];
}

/// The state of the server `name` among `servers`, which are sorted by name.
pub(super) fn state_of(servers: &[ServerRow], name: &str) -> ServerState {
    let found = servers.binary_search_by(|server| (*server.name).cmp(name));
    found.map_or(ServerState::Offline, |at| servers[at].state)
}

/// Whether the server `name` may have a replica that the viewer does not learn of.
pub(super) fn is_unseen(servers: &[ServerRow], name: &str) -> bool {
    let found = servers.binary_search_by(|server| (*server.name).cmp(name));
    found.is_ok_and(|at| servers[at].is_restricted || servers[at].state.is_unreported())
}

/// Lists every server that answered, that a meta group or a route names, or that answered recently, by name.
pub(super) fn merge(answers: &Answers, previous: &[ServerRow], now_ms: i64) -> Vec<ServerRow> {
    let reports = &answers.reports;
    let reported = (0..)
        .zip(reports)
        .map(|(at, report)| ServerRow::reported(report, at == 0));
    let unreported = [
        (&answers.without_report, ServerState::NoReport),
        (&answers.silent, ServerState::Silent),
        (&answers.hidden, ServerState::Hidden),
    ];
    let unreported = unreported
        .into_iter()
        .flat_map(|(names, state)| names.iter().map(move |name| ServerRow::new(name, "", state)));
    let mut rows = BTreeMap::new();
    for mut row in reported.chain(unreported) {
        row.last_seen_ms = Some(now_ms);
        rows.entry(row.name.clone()).or_insert(row);
    }
    let mut mention = |name: &str, cluster: &str, state, last_seen_ms: Option<i64>| {
        let row = rows.entry(name.to_owned()).or_insert_with(|| ServerRow {
            last_seen_ms,
            ..ServerRow::new(name, cluster, state)
        });
        if row.cluster.is_empty() {
            cluster.clone_into(&mut row.cluster);
        }
        row.last_seen_ms = row.last_seen_ms.filter(|_| last_seen_ms.is_some());
    };
    // Heartbeats notice a frozen server long before its routes close, so the meta groups come first.
    for member in reports
        .iter()
        .filter_map(|report| report.meta.as_ref())
        .flat_map(|meta| &meta.members)
    {
        let state = if member.is_online {
            ServerState::Silent
        } else {
            ServerState::Offline
        };
        mention(&member.name, &member.cluster, state, None);
    }
    for report in reports {
        for route in report.links.iter().filter(|link| link.kind == "route") {
            mention(
                &route.remote,
                &report.server.cluster_name,
                ServerState::Silent,
                Some(now_ms),
            );
        }
    }
    // A server of another cluster may only have left the viewer's sight.
    let own_cluster = reports.first().map(|own| &own.server.cluster_name);
    let is_own = |row: &ServerRow| !row.cluster.is_empty() && Some(&row.cluster) == own_cluster;
    for row in previous
        .iter()
        .filter(|row| !answers.is_restricted || is_own(row))
    {
        if row
            .last_seen_ms
            .is_some_and(|at| now_ms.saturating_sub(at) < REMEMBERED_MS)
        {
            mention(&row.name, &row.cluster, ServerState::Offline, row.last_seen_ms);
        }
    }
    rows.into_values().collect()
}

#[derive(Debug, Serialize)]
pub(crate) struct LinkRow {
    server: String,
    #[serde(flatten)]
    link: Link,
}

impl Row for LinkRow {
    const COLUMNS: &'static [Column<Self>] = &[
        ("server", |row| Cell::Text(&row.server)),
        ("kind", |row| Cell::Text(&row.link.kind)),
        ("remote", |row| Cell::Text(&row.link.remote)),
        ("account", |row| Cell::Text(&row.link.account)),
        ("connections", |row| Cell::count(row.link.connections)),
        ("pending_bytes", |row| Cell::count(row.link.pending_bytes)),
        ("in_msgs", |row| Cell::count(row.link.in_msgs)),
        ("out_msgs", |row| Cell::count(row.link.out_msgs)),
    ];
}

/// The links of all servers. Those to leaf nodes come last, since the picture draws only the first page.
pub(super) fn links(reports: &[Report]) -> Vec<LinkRow> {
    let mut rows = Vec::new();
    for report in reports {
        rows.extend(report.links.iter().map(|link| LinkRow {
            server: report.server.server_name.clone(),
            link: link.clone(),
        }));
    }
    rows.sort_by_cached_key(|row| (row.link.kind == "leaf", row.server.clone()));
    rows
}

#[derive(Debug, Serialize)]
pub(crate) struct ClientRow {
    server: String,
    /// Why it is slow, if it is.
    slow: Option<SlowClient>,
    #[serde(flatten)]
    client: Client,
}

impl ClientRow {
    pub(super) fn is(&self, server: &str, cid: u64) -> bool {
        self.client.cid == cid && self.server == server
    }
}

impl Row for ClientRow {
    const COLUMNS: &'static [Column<Self>] = &[
        ("name", |row| Cell::Text(&row.client.name)),
        ("state", |row| {
            Cell::Text(if row.slow.is_some() { "slow" } else { "ok" })
        }),
        ("server", |row| Cell::Text(&row.server)),
        ("cid", |row| Cell::count(row.client.cid)),
        ("account", |row| Cell::Text(&row.client.name_tag)),
        ("account_id", |row| {
            let Client {
                account, name_tag, ..
            } = &row.client;
            Cell::Tag(if account.is_empty() { name_tag } else { account })
        }),
        ("user", |row| Cell::Text(&row.client.authorized_user)),
        ("ip", |row| Cell::Text(&row.client.ip)),
        ("type", |row| Cell::Text(&row.client.r#type)),
        ("lang", |row| Cell::Text(&row.client.lang)),
        ("subscriptions", |row| Cell::count(row.client.subscriptions)),
        ("pending_bytes", |row| Cell::count(row.client.pending_bytes)),
        ("in_msgs", |row| Cell::count(row.client.in_msgs)),
        ("out_msgs", |row| Cell::count(row.client.out_msgs)),
        ("start", |row| Cell::Tag(&row.client.start)),
        ("stop", |row| Cell::Tag(&row.client.stop)),
        ("reason", |row| Cell::Text(&row.client.reason)),
    ];
}

pub(super) fn clients(reports: &[Report]) -> Vec<ClientRow> {
    let mut rows = Vec::new();
    for report in reports {
        let slow: HashMap<u64, &SlowClient> =
            report.slow.clients.iter().map(|slow| (slow.cid, slow)).collect();
        let clients = report.clients.iter().filter(|client| client.kind == "Client");
        rows.extend(clients.map(|client| ClientRow {
            server: report.server.server_name.clone(),
            slow: slow.get(&client.cid).copied().cloned(),
            client: client.clone(),
        }));
    }
    rows.sort_by_cached_key(|row| (row.slow.is_none(), row.server.clone(), row.client.cid));
    rows
}

/// The clients that have disconnected, the latest first.
pub(super) fn closed_clients(reports: &[Report]) -> Vec<ClientRow> {
    let mut rows = Vec::new();
    for report in reports {
        let clients = report
            .closed_clients
            .iter()
            .filter(|client| client.kind == "Client");
        rows.extend(clients.map(|client| ClientRow {
            server: report.server.server_name.clone(),
            slow: None,
            client: client.clone(),
        }));
    }
    rows.sort_by_cached_key(|row| Reverse(GoTime::parse(&row.client.stop).map_or(0, |stop| stop.0)));
    rows
}
