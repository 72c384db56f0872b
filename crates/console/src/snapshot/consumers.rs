//! Merges what the replicas of a stream know about its consumers, and adds the reasons why they are stalled.

use std::collections::{BTreeMap, HashMap};

use natterjack_findings::{Finding, rules};
use serde::Serialize;

use super::servers::{ServerRow, ServerState, state_of};
use super::site;
use super::streams::{Health, Sources, StreamRow};
use crate::report::{Consumer, Reason, Report, Stalled};
use crate::table::{Cell, Column, Row};

#[derive(Debug, Serialize)]
pub(crate) struct ConsumerRow {
    pub(super) site: String,
    domain: String,
    pub(super) account: String,
    account_label: String,
    pub(super) stream: String,
    /// `offline`, `failing`, `stalled`, `unknown`, `paused`, `delivering` or `idle`.
    pub(super) state: &'static str,
    /// Whether the figures are from the server that serves the consumer. Only that one knows `num_pending`.
    pub(super) is_live: bool,
    /// Why it is stalled, the most urgent first.
    pub(super) reasons: Vec<Reason>,
    /// Since when it is stalled.
    since: String,
    /// Deliveries per second.
    pub(super) rate: Option<f64>,
    #[serde(flatten)]
    pub(super) consumer: Consumer,
}

impl ConsumerRow {
    pub(super) fn urgency(&self) -> usize {
        let order = ["offline", "failing", "stalled", "unknown"];
        order
            .iter()
            .position(|state| *state == self.state)
            .unwrap_or(order.len())
    }

    /// The name of the most urgent reason, or nothing.
    pub(super) fn reason(&self) -> &str {
        self.reasons.first().map_or("", |reason| &reason.reason)
    }

    /// False if only its name is known.
    pub(super) const fn is_ephemeral(&self) -> bool {
        self.consumer.config.durable_name.is_empty() && !self.consumer.config.ack_policy.is_empty()
    }

    pub(crate) fn key(&self) -> [&str; 4] {
        [&self.site, &self.account, &self.stream, &self.consumer.name]
    }

    fn live(&self, count: u64) -> Cell<'static> {
        Cell::count(self.is_live.then_some(count))
    }
}

impl Row for ConsumerRow {
    const COLUMNS: &'static [Column<Self>] = &[
        ("name", |row| Cell::Text(&row.consumer.name)),
        ("stream", |row| Cell::Text(&row.stream)),
        ("account", |row| Cell::Text(&row.account)),
        ("account_label", |row| Cell::Text(&row.account_label)),
        ("site", |row| Cell::Tag(&row.site)),
        ("server", |row| Cell::Text(&row.consumer.server)),
        ("state", |row| Cell::Text(row.state)),
        ("reason", |row| Cell::Text(row.reason())),
        ("explanation", |row| {
            Cell::Text(row.reasons.first().map_or("", |reason| &reason.text))
        }),
        ("pending", |row| row.live(row.consumer.num_pending)),
        ("unacknowledged", |row| row.live(row.consumer.num_ack_pending)),
        ("redelivered", |row| row.live(row.consumer.num_redelivered)),
        ("given_up", |row| row.live(row.consumer.given_up)),
        ("dead_letters", |row| row.live(row.consumer.dead_letters)),
        ("rate", |row| Cell::rate(row.rate)),
        ("last", |row| {
            row.consumer
                .delivered
                .last_active
                .as_deref()
                .map_or(Cell::Unknown, Cell::Tag)
        }),
    ];
}

fn state(consumer: &Consumer, is_live: bool, stream: &StreamRow, servers: &[ServerRow]) -> &'static str {
    let is_down = matches!(stream.state, Health::Offline | Health::NoLeader);
    let has_server =
        stream.state == Health::Unknown || state_of(servers, &consumer.server) != ServerState::Offline;
    if is_down || !has_server {
        "offline"
    } else if !is_live {
        "unknown"
    } else if consumer.paused {
        "paused"
    } else if consumer.num_pending > 0 || consumer.num_ack_pending > 0 {
        "delivering"
    } else {
        "idle"
    }
}

/// The consumers of one stream, by name.
pub(super) fn merge(sources: &Sources<'_>, stream: &StreamRow, servers: &[ServerRow]) -> Vec<ConsumerRow> {
    let mut known = BTreeMap::<&str, (Consumer, bool)>::new();
    for (server, replica) in &sources.replicas {
        for consumer in &replica.consumers {
            let is_live = consumer.server == *server;
            if is_live || !known.contains_key(&*consumer.name) {
                known.insert(&consumer.name, (consumer.clone(), is_live));
            }
        }
    }
    for name in sources.assignment.iter().flat_map(|assigned| &assigned.consumers) {
        let named = Consumer {
            name: name.clone(),
            ..Consumer::default()
        };
        known.entry(name).or_insert((named, false));
    }
    let row = |(consumer, is_live): (Consumer, bool)| ConsumerRow {
        site: stream.site.clone(),
        domain: stream.domain.clone(),
        account: stream.account.clone(),
        account_label: stream.account_label.clone(),
        stream: stream.name.clone(),
        state: state(&consumer, is_live, stream, servers),
        is_live,
        reasons: Vec::new(),
        since: String::new(),
        rate: None,
        consumer,
    };
    known.into_values().map(row).collect()
}

/// Marks the consumers that a server's `/slowz` lists as stalled. Their reasons are passed on as they are, whatever their names.
pub(super) fn add_reasons(rows: &mut [ConsumerRow], reports: &[Report]) {
    let mut stalled = HashMap::<[&str; 4], &Stalled>::new();
    for report in reports {
        for entry in &report.slow.consumers {
            stalled.insert(
                [site(report), &entry.account, &entry.stream, &entry.consumer],
                entry,
            );
        }
    }
    for row in rows.iter_mut().filter(|row| row.state != "offline") {
        let found = stalled.get(&row.key());
        if let Some((reasons, since)) = found.map(|entry| (entry.reasons.clone(), entry.since.clone())) {
            (row.state, row.reasons, row.since) = ("stalled", reasons, since);
        }
    }
}

/// Marks the consumers whose messages have recently failed for good. Having delivered everything does not make them
/// up to date, and a consumer that cannot store its dead letters is not stalled.
pub(super) fn add_failures(rows: &mut [ConsumerRow], reports: &[Report]) {
    let failures = [rules::DEAD_LETTERS_STUCK, rules::GIVEN_UP, rules::DEAD_LETTERS];
    let mut failing = HashMap::<[&str; 4], Vec<Reason>>::new();
    for report in reports {
        for Finding { rule, subject, cause } in report.findings.iter().flatten() {
            if let Some(rule) = failures.iter().find(|failure| failure.id == rule) {
                let key = [site(report), &subject.account, &subject.stream, &subject.consumer];
                failing.entry(key).or_default().push(Reason {
                    reason: rule.id.to_owned(),
                    text: cause.clone(),
                    advice: rule.advice.to_owned(),
                });
            }
        }
    }
    for row in rows.iter_mut().filter(|row| row.state != "offline") {
        if let Some(reasons) = failing.get(&row.key()).cloned() {
            row.reasons
                .retain(|reason| !["dead_letters", "max_deliver"].contains(&&*reason.reason));
            row.reasons.splice(..0, reasons);
            row.state = "failing";
        }
    }
}
