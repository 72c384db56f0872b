//! The findings of all servers, grouped by rule.

use std::collections::{BTreeMap, HashSet};

use natterjack_findings::{Finding, Level, Problem, Rule, Scope, Subject, rules};
use serde::Serialize;

use super::consumers::ConsumerRow;
use super::servers::{ServerRow, ServerState};
use super::streams::{Health, StreamRow};
use super::{Snapshot, site};
use crate::report::Report;

/// How many of a group are named.
const EXAMPLES_MAX: usize = 10;

/// No server can tell these by itself: it may be the one that is cut off. The merged rows decide them.
const FROM_ROWS: [&Rule; 4] = [
    rules::SERVER_OFFLINE,
    rules::NO_META_LEADER,
    rules::SERVER_UNHEALTHY,
    rules::STREAM_UNAVAILABLE,
];

/// Not a finding, but the reason why some may be missing.
const INCOMPLETE: &Rule = &Rule {
    id: "incomplete",
    name: "incomplete reports",
    level: Level::Warning,
    scope: Scope::Server,
    predicate: ["is not fully shown", "are not fully shown"],
    advice: "Its clients, streams and problems may be missing here.",
};

#[derive(Debug, Serialize)]
pub(crate) struct Group {
    #[serde(flatten)]
    pub(super) rule: &'static Rule,
    pub(super) count: usize,
    /// How many of them the viewer may not know by name.
    pub(super) hidden: usize,
    pub(super) examples: Vec<Example>,
    /// The site, account, stream and consumer of every subject. A server has only its name, in the last place.
    #[serde(skip)]
    members: HashSet<[String; 4]>,
}

impl Snapshot {
    /// Whether the finding `id` is about the subject with these `names`, as in [`Group::members`].
    pub(crate) fn has_finding(&self, id: &str, names: [&str; 4]) -> bool {
        let group = self.findings.iter().find(|group| group.rule.id == id);
        group.is_some_and(|group| group.members.contains(&names.map(str::to_owned)))
    }
}

#[derive(Debug, Serialize)]
pub(super) struct Example {
    site: String,
    #[serde(flatten)]
    pub(super) subject: Subject,
    cause: String,
}

/// By the position of their rule, which puts causes before their effects.
#[derive(Default)]
struct Groups(BTreeMap<usize, Group>);

impl Groups {
    fn group(&mut self, rule: &'static Rule) -> &mut Group {
        let position = rules::ALL.iter().position(|known| known.id == rule.id);
        self.0
            .entry(position.unwrap_or(usize::MAX))
            .or_insert_with(|| Group {
                rule,
                count: 0,
                hidden: 0,
                examples: Vec::new(),
                members: HashSet::new(),
            })
    }

    fn add(&mut self, site: &str, subject: Subject, Problem { rule, cause }: Problem) {
        let group = self.group(rule);
        let names = match rule.scope {
            Scope::Server => ["", "", "", &*subject.server],
            _ => [site, &subject.account, &subject.stream, &subject.consumer],
        };
        // While a leader changes, two servers may report the same.
        if !group.members.insert(names.map(str::to_owned)) {
            return;
        }
        group.count += 1;
        if group.examples.len() < EXAMPLES_MAX {
            let site = site.to_owned();
            group.examples.push(Example { site, subject, cause });
        }
    }

    fn add_server(&mut self, name: &str, problem: Problem) {
        let subject = Subject {
            server: name.to_owned(),
            ..Subject::default()
        };
        self.add("", subject, problem);
    }

    fn add_rows(&mut self, snapshot: &Snapshot) {
        for row in &snapshot.servers {
            if let Some(problem) = of_server(row) {
                self.add_server(&row.name, problem);
            }
        }
        for row in &snapshot.streams {
            let cause = match row.state {
                Health::Offline => "all replicas are on offline servers",
                Health::NoLeader => "no leader",
                _ => continue,
            };
            let subject = Subject {
                account: row.account.clone(),
                stream: row.name.clone(),
                ..Subject::default()
            };
            self.add(&row.site, subject, rules::STREAM_UNAVAILABLE.because(cause));
        }
        // The finding about a stream covers its consumers, and a client creates its ephemeral consumer again by itself.
        let is_down = |row: &&StreamRow| matches!(row.state, Health::Offline | Health::NoLeader);
        let down: HashSet<_> = snapshot
            .streams
            .iter()
            .filter(is_down)
            .map(|row| [&row.site, &row.account, &row.name])
            .collect();
        let is_unavailable = |row: &&ConsumerRow| {
            row.state == "offline"
                && !row.is_ephemeral()
                && !down.contains(&[&row.site, &row.account, &row.stream])
        };
        for row in snapshot.consumers.iter().filter(is_unavailable) {
            let subject = Subject {
                account: row.account.clone(),
                stream: row.stream.clone(),
                consumer: row.consumer.name.clone(),
                ..Subject::default()
            };
            let cause = "too many of its servers are offline";
            self.add(&row.site, subject, rules::CONSUMER_UNAVAILABLE.because(cause));
        }
    }

    fn add_meta_groups(&mut self, reports: &[Report]) {
        let mut has_leader = BTreeMap::<&str, bool>::new();
        for report in reports {
            if let Some(meta) = &report.meta {
                *has_leader.entry(site(report)).or_default() |= meta.is_current;
            }
        }
        for (site, _) in has_leader.into_iter().filter(|(_, has_leader)| !has_leader) {
            let problem = rules::NO_META_LEADER.because("streams and consumers cannot be created or changed");
            self.add(site, Subject::default(), problem);
        }
    }

    fn add_reported(&mut self, reports: &[Report]) {
        for report in reports {
            let name = &report.server.server_name;
            if report.is_partial {
                let cause = "it has more clients, streams or consumers than a report holds, or some streams did not answer in time";
                self.add_server(name, INCOMPLETE.because(cause));
            }
            for Finding { rule, subject, cause } in report.findings.iter().flatten() {
                if let Some(rule) = Rule::by_id(rule).filter(|rule| !FROM_ROWS.contains(rule)) {
                    self.add(site(report), subject.clone(), rule.because(cause));
                }
            }
        }
    }

    /// Adds the findings of which only counts are known. The rows may have shown some of them already.
    fn add_hidden(&mut self, reports: &[Report]) {
        let mut counts = BTreeMap::<&str, usize>::new();
        let hidden = reports.iter().filter_map(|report| report.hidden.as_ref());
        for (id, count) in hidden.flat_map(|hidden| &hidden.findings) {
            let sum = counts.entry(id).or_default();
            *sum = sum.saturating_add(usize::try_from(*count).unwrap_or(usize::MAX));
        }
        for finding in reports.iter().flat_map(|report| report.findings.iter().flatten()) {
            counts
                .entry(&finding.rule)
                .and_modify(|sum| *sum = sum.saturating_add(1));
        }
        for (rule, count) in counts
            .into_iter()
            .filter_map(|(id, count)| Some((Rule::by_id(id)?, count)))
        {
            let group = self.group(rule);
            group.hidden = count.saturating_sub(group.count);
            group.count += group.hidden;
        }
        self.0.retain(|_, group| group.count > 0);
    }
}

fn of_server(row: &ServerRow) -> Option<Problem> {
    Some(match row.state {
        ServerState::Ok | ServerState::Hidden => return None,
        ServerState::Offline => rules::SERVER_OFFLINE.because(""),
        ServerState::Silent => INCOMPLETE.because("it is connected, but sent no report in time: it is overloaded, or the system account does not reach it"),
        ServerState::NoReport => INCOMPLETE.because("it sends no report to this console; it may be nats-server"),
        ServerState::Unhealthy => rules::SERVER_UNHEALTHY.because(&row.info.as_ref()?.health_error),
    })
}

pub(super) fn find(snapshot: &Snapshot, reports: &[Report]) -> Vec<Group> {
    let mut groups = Groups::default();
    groups.add_rows(snapshot);
    groups.add_meta_groups(reports);
    groups.add_reported(reports);
    groups.add_hidden(reports);
    groups.0.into_values().collect()
}
