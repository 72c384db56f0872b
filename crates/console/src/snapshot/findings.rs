//! What is wrong, with equal problems grouped. The browser turns each group into a sentence (`ui/sentences.js`).

use natterjack_jsapi::GoTime;
use serde::Serialize;

use super::servers::ServerState;
use super::streams::{Health, StreamRow};
use super::{Snapshot, site};
use crate::report::{Report, SlowClient};

/// How many of a group are named.
const EXAMPLES_MAX: usize = 5;
/// How long a client that was closed for being slow is reported, milliseconds.
const CLOSED_SHOWN_MS: i64 = 60 * 60 * 1000;

#[derive(Debug, Serialize)]
pub(crate) struct Finding {
    /// `server`, `meta`, `stream`, `consumer` or `client`.
    pub(super) subject: &'static str,
    /// The state that they share; for stalled consumers, the name of the reason.
    pub(super) problem: String,
    pub(super) count: usize,
    pub(super) examples: Vec<Example>,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Example {
    pub(super) name: String,
    site: String,
    account: String,
    stream: String,
    pub(super) text: String,
    advice: String,
}

impl Example {
    fn new(name: &str, text: &str) -> Self {
        Self {
            name: name.to_owned(),
            text: text.to_owned(),
            ..Self::default()
        }
    }

    fn stream(row: &StreamRow) -> Self {
        let error = row.origins.iter().find_map(|origin| origin.error.as_ref());
        let error = error.filter(|_| row.state == Health::SourceFailing);
        Self {
            site: row.site.clone(),
            account: row.account.clone(),
            stream: row.name.clone(),
            ..Self::new(&row.name, error.map_or("", |error| &error.description))
        }
    }

    fn client(client: &SlowClient, server: &str) -> Self {
        let name = match &*client.name {
            "" => format!("{} {} from {} on {server}", client.kind, client.cid, client.ip),
            name => format!("{name} on {server}"),
        };
        Self {
            advice: client.advice.clone(),
            ..Self::new(&name, &client.text)
        }
    }
}

#[derive(Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn add(&mut self, subject: &'static str, problem: &str, example: impl FnOnce() -> Example) {
        let is_same = |finding: &Finding| finding.subject == subject && finding.problem == problem;
        let at = self.0.iter().position(is_same).unwrap_or(self.0.len());
        if at == self.0.len() {
            self.0.push(Finding {
                subject,
                problem: problem.to_owned(),
                count: 0,
                examples: Vec::new(),
            });
        }
        let finding = &mut self.0[at];
        finding.count += 1;
        if finding.examples.len() < EXAMPLES_MAX {
            finding.examples.push(example());
        }
    }

    fn add_servers(&mut self, snapshot: &Snapshot, reports: &[Report]) {
        for row in snapshot.servers.iter().filter(|row| row.state != ServerState::Ok) {
            let error = row.info.as_ref().map_or("", |info| &info.health_error);
            self.add("server", row.state.into(), || Example::new(&row.name, error));
        }
        for report in reports.iter().filter(|report| report.is_partial) {
            self.add("server", "partial", || {
                Example::new(&report.server.server_name, "")
            });
        }
        let mut sites: Vec<&str> = reports
            .iter()
            .filter(|report| report.meta.is_some())
            .map(site)
            .collect();
        sites.sort_unstable();
        sites.dedup();
        for name in sites {
            let members = reports.iter().filter(|report| site(report) == name);
            if !members
                .filter_map(|report| report.meta.as_ref())
                .any(|meta| meta.is_current)
            {
                self.add("meta", "no_leader", || Example::new(name, ""));
            }
        }
    }

    fn add_clients(&mut self, reports: &[Report], now_ms: i64) {
        let is_recent = |client: &&SlowClient| {
            let stop = GoTime::parse(&client.stop);
            stop.is_ok_and(|stop| now_ms.saturating_sub(stop.0 / 1_000_000) < CLOSED_SHOWN_MS)
        };
        for report in reports {
            let server = &report.server.server_name;
            for client in &report.slow.clients {
                self.add("client", "slow", || Example::client(client, server));
            }
            for client in report.slow.closed_clients.iter().filter(is_recent) {
                self.add("client", "closed", || Example::client(client, server));
            }
        }
    }
}

/// Lists causes before their effects: servers, streams, consumers, clients.
pub(super) fn find(snapshot: &Snapshot, reports: &[Report]) -> Vec<Finding> {
    let mut findings = Findings::default();
    findings.add_servers(snapshot, reports);
    for row in snapshot.streams.iter().filter(|row| row.state != Health::Ok) {
        findings.add("stream", row.state.into(), || Example::stream(row));
    }
    for row in &snapshot.consumers {
        let problem = match row.state {
            "stalled" => row.reason(),
            "offline" | "unknown" => row.state,
            _ => continue,
        };
        let reason = row.reasons.first();
        findings.add("consumer", problem, || Example {
            site: row.site.clone(),
            account: row.account.clone(),
            stream: row.stream.clone(),
            advice: reason.map(|reason| reason.advice.clone()).unwrap_or_default(),
            ..Example::new(&row.consumer.name, reason.map_or("", |reason| &reason.text))
        });
    }
    findings.add_clients(reports, snapshot.now_ms);
    findings.0
}
