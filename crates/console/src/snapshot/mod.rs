//! The whole cluster at one moment, merged from the reports of its servers.

mod capacity;
mod consumers;
mod findings;
mod history;
mod mqtt;
mod servers;
mod streams;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use self::capacity::UsageRow;
use self::consumers::ConsumerRow;
use self::findings::Group;
use self::history::History;
use self::servers::{ClientRow, LinkRow, ServerRow};
use self::streams::StreamRow;
use crate::exchange::Answers;
use crate::report::{Report, ServerInfo};

/// Rows are in their default order: those with a problem first, then by name.
#[derive(Debug, Default)]
pub struct Snapshot {
    /// Milliseconds since 1970.
    pub(crate) now_ms: i64,
    /// The server that collected the reports.
    pub(crate) collector: ServerInfo,
    /// That server's [`site`]: the scope in which its stream names are unique.
    own_site: String,
    pub(crate) servers: Vec<ServerRow>,
    pub(crate) links: Vec<LinkRow>,
    pub(crate) clients: Vec<ClientRow>,
    pub(crate) streams: Vec<StreamRow>,
    pub(crate) consumers: Vec<ConsumerRow>,
    pub(crate) closed_clients: Vec<ClientRow>,
    pub(crate) capacity: Vec<UsageRow>,
    pub(crate) mqtt: Vec<mqtt::MqttRow>,
    pub(crate) findings: Vec<Group>,
    /// Messages per second from clients, to clients, and into streams.
    pub(crate) history: History,
    /// Whether the deployment may have more than its viewer sees.
    pub(crate) is_restricted: bool,
}

impl Snapshot {
    /// Merges `answers`. Rates and their history continue from `previous`.
    pub fn merge(answers: &Answers, previous: &Self, now_ms: i64) -> Self {
        let reports = &answers.reports;
        let mut servers = servers::merge(answers, &previous.servers, now_ms);
        let (mut streams, mut consumers) = (Vec::new(), Vec::new());
        for sources in streams::collect(reports).into_values() {
            let mut stream = streams::merge(&sources, &servers);
            let own = consumers::merge(&sources, &stream, &servers);
            stream.consumers = stream.consumers.max(own.len() as u64);
            consumers.extend(own);
            streams.push(stream);
        }
        streams::add_findings(&mut streams, reports);
        consumers::add_reasons(&mut consumers, reports);
        consumers::add_failures(&mut consumers, reports);
        servers.sort_by_key(|server| server.state);
        streams.sort_by_key(|stream| stream.state);
        consumers.sort_by_key(ConsumerRow::urgency);
        let mut snapshot = Self {
            now_ms,
            collector: reports.first().map(|own| own.server.clone()).unwrap_or_default(),
            own_site: reports.first().map_or("", site).to_owned(),
            servers,
            links: servers::links(reports),
            clients: servers::clients(reports),
            closed_clients: servers::closed_clients(reports),
            capacity: capacity::rows(reports),
            mqtt: mqtt::rows(reports, &consumers),
            streams,
            consumers,
            is_restricted: answers.is_restricted,
            ..Self::default()
        };
        if previous.is_empty() {
            history::begin(&mut snapshot, reports);
        } else {
            history::continue_from(&mut snapshot, previous);
        }
        snapshot.findings = findings::find(&snapshot, reports);
        snapshot
    }

    /// Whether nothing has been collected yet.
    pub const fn is_empty(&self) -> bool {
        self.servers.is_empty()
    }

    /// The id of the server `name`, if the viewer may ask it about its client `cid`. A server that hides nothing may have
    /// more clients than its report lists.
    pub fn id_for_client(&self, name: &str, cid: u64) -> Option<&str> {
        let server = self.servers.iter().find(|server| server.name == name)?;
        let mut clients = self.clients.iter().chain(&self.closed_clients);
        let is_shown = !server.is_restricted || clients.any(|client| client.is(name, cid));
        Some(&server.info.as_ref().filter(|_| is_shown)?.server_id)
    }

    /// Whether a request about `stream` from the collecting server could reach another stream of the same name. Only a
    /// domain tells them apart.
    pub(crate) fn is_shadowed(&self, stream: &StreamRow) -> bool {
        let could_answer = |other: &StreamRow| {
            other.name == stream.name
                && other.account == stream.account
                && other.site != stream.site
                && (other.domain.is_empty() || other.site == self.own_site)
        };
        stream.domain.is_empty() && stream.site != self.own_site && self.streams.iter().any(could_answer)
    }

    /// The servers that may be running, and do not report their streams.
    pub fn unreported(&self) -> BTreeSet<String> {
        let unreported = self
            .servers
            .iter()
            .filter(|server| server.state.is_unreported() || server.is_console_off);
        unreported.map(|server| server.name.clone()).collect()
    }
}

/// The scope in which a server's stream names are unique: its JetStream domain, or else its cluster or itself.
pub(crate) fn site(report: &Report) -> &str {
    match (&report.server, &report.meta) {
        (server, _) if !server.domain.is_empty() => &server.domain,
        // A meta group can span clusters, so it has no name. Domains and servers cannot have this one.
        (_, Some(_)) => "*",
        (server, None) => &server.server_name,
    }
}
