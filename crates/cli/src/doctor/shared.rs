//! Runs the rules of `natterjack-findings` on a snapshot, and adds what the servers have found with them.

use std::collections::{BTreeMap, BTreeSet};

use natterjack_findings::{self as findings, Problem, Rule, Scope, Subject, capacity, rules};
use serde_json::Value;

use super::remedy::{Change, Command, Inspect, Remedy};
use super::snapshot::{JetStream, Snapshot, Source};
use super::{Finding, Level, Outcome, cluster};

/// The data that `rule` needs, and the command that helps with its findings.
fn describe(rule: &Rule) -> (Source, Command) {
    let (source, command) = match (rule, rule.scope) {
        (rules::CONSUMER_PAUSED, _) => return (Source::Consumers, Command::Change(Change::ResumeConsumer)),
        (rules::CERTIFICATE_EXPIRY, _) => return (Source::Servers, Command::None),
        (rules::SERVER_OFFLINE, _) => (Source::Membership, Inspect::Cluster),
        (rules::SERVER_UNHEALTHY, _) => (Source::Servers, Inspect::Health),
        (rules::SERVER_CONNECTIONS, _) => (Source::Servers, Inspect::BusyClients),
        (rules::SLOW_CLIENTS, _) => (Source::Servers, Inspect::SlowClients),
        (rules::STREAM_UNAVAILABLE, _) => (Source::Streams, Inspect::Streams),
        (rules::REFUSED_PUBLISHES, _) => (Source::Refusals, Inspect::Stream),
        (rules::DATA_LOST, _) => (Source::Servers, Inspect::Stream),
        (rules::TIER_FAILING | rules::TIER_FENCED | rules::TIER_UNSAVED | rules::TIER_INHERITED, _) => {
            (Source::Tiers, Inspect::StreamTier)
        }
        (rules::OLD_WORK, _) => (Source::Streams, Inspect::Consumers),
        (rules::CONSUMER_UNAVAILABLE, _) => (Source::Consumers, Inspect::Streams),
        (
            rules::GIVEN_UP
            | rules::DEAD_LETTERS
            | rules::DEAD_LETTERS_STUCK
            | rules::BLOCKED_KEYS
            | rules::LOOK_AHEAD
            | rules::CONSUMER_STALLED,
            _,
        ) => (Source::Explanations, Inspect::Explain),
        (_, Scope::Cluster) => (Source::JetStream, Inspect::Cluster),
        (_, Scope::Server) => (Source::Servers, Inspect::Cluster),
        (_, Scope::Account) => (Source::Account, Inspect::Account),
        (_, Scope::Stream) => (Source::Streams, Inspect::Stream),
        (_, Scope::Consumer) => (Source::Consumers, Inspect::Consumer),
    };
    (source, Command::Inspect(command))
}

/// The findings by the id of their rule.
#[derive(Default)]
struct Found(BTreeMap<&'static str, Vec<Finding>>);

impl Found {
    fn add(&mut self, problems: impl IntoIterator<Item = Problem>, finding: impl Fn(String) -> Finding) {
        for Problem { rule, cause } in problems {
            self.0.entry(rule.id).or_default().push(finding(cause));
        }
    }

    fn add_servers(&mut self, snapshot: &Snapshot) {
        self.0
            .insert(rules::NO_META_LEADER.id, cluster::meta_leader(snapshot));
        self.0
            .insert(rules::SERVER_OFFLINE.id, cluster::offline_servers(snapshot));
        for varz in &snapshot.varz {
            let name = &varz["server"]["name"];
            let health = snapshot
                .healthz
                .iter()
                .find(|health| health["server"]["name"] == *name);
            let failure = health
                .map(|health| &health["data"])
                .filter(|health| health["status"] != "ok");
            let problems = findings::server::examine(&findings::server::Facts {
                varz: &varz["data"],
                health_error: failure.map(|health| {
                    health["error"]
                        .as_str()
                        .unwrap_or("it reports that it is unhealthy")
                }),
                slowz: &Value::Null,
                now: snapshot.now,
            });
            self.add(problems, |cause| {
                Finding::new(format!("server {}", name.as_str().unwrap_or_default()), cause)
            });
        }
        if let JetStream::Available(account) = &snapshot.jetstream {
            let problem = capacity::examine_account(&capacity::of_account(account));
            self.add(problem, |cause| Finding::new("the account", cause));
        }
    }

    fn add_streams(&mut self, snapshot: &Snapshot) {
        for (account, stream) in &snapshot.unavailable_streams {
            let problem = rules::STREAM_UNAVAILABLE.because(&stream.reason);
            self.add([problem], |cause| {
                Finding::of_asset(account, &[&stream.name], cause)
            });
        }
        for (index, (account, stream)) in snapshot.streams.iter().enumerate() {
            let mut problems = findings::stream::examine(&findings::stream::Facts {
                config: &stream.config,
                state: &stream.state,
                created: stream.created,
                origins: stream.mirror.iter().chain(&stream.sources).collect(),
                refusals: snapshot.refusals.get(&index).copied(),
                now: snapshot.now,
            });
            problems.extend(findings::stream::examine_damage(&stream.state));
            problems.extend(
                snapshot
                    .tiers
                    .get(&index)
                    .into_iter()
                    .flat_map(findings::tier::examine),
            );
            problems.extend(
                snapshot
                    .not_saved
                    .get(&index)
                    .map(|cause| rules::TIER_SKIPPED.because(cause)),
            );
            if let Some(group) = &stream.cluster {
                problems.extend(findings::replicas::examine(group, stream.config.num_replicas));
            }
            self.add(problems, |cause| {
                Finding::of_asset(account, &[&stream.config.name], cause)
            });
        }
    }

    fn add_consumers(&mut self, snapshot: &Snapshot) {
        let down: BTreeSet<_> = snapshot
            .unavailable_streams
            .iter()
            .map(|(account, stream)| (account, &stream.name))
            .collect();
        for (account, (stream, consumer)) in &snapshot.unavailable_consumers {
            // The finding about the stream covers its consumers.
            if down.contains(&(account, stream)) {
                continue;
            }
            let problem = rules::CONSUMER_UNAVAILABLE.because(&consumer.reason);
            self.add([problem], |cause| {
                Finding::of_asset(account, &[stream, &consumer.name], cause)
            });
        }
        // The servers have run the consumer rules themselves, with state that JSZ does not show.
        if snapshot.reported.is_some() {
            return;
        }
        for (index, (account, info)) in snapshot.consumers.iter().enumerate() {
            let explained = snapshot.explanations.get(&index);
            let problems = findings::consumer::examine(&findings::consumer::Facts {
                info,
                status: explained.map(|(status, _)| status),
                explanation: explained.map(|(_, explanation)| explanation),
            });
            self.add(problems, |cause| {
                Finding::of_asset(account, &[&info.stream_name, &info.name], cause)
            });
        }
    }

    fn add_reported(&mut self, snapshot: &Snapshot) {
        for findings::Finding { rule, subject, cause } in snapshot.reported.iter().flatten() {
            // These two are decided here from all responses, since a single server may itself be cut off.
            let is_own = |rule: &&Rule| [rules::NO_META_LEADER, rules::SERVER_OFFLINE].contains(rule);
            let problem = Rule::by_id(rule)
                .filter(|rule| !is_own(rule))
                .map(|rule| rule.because(cause));
            self.add(problem, |cause| reported(subject, cause));
        }
    }
}

fn reported(subject: &Subject, cause: String) -> Finding {
    let account = &subject.account_label;
    match (&*subject.stream, &*subject.consumer) {
        ("", _) if account.is_empty() => Finding::new(format!("server {}", subject.server), cause),
        ("", _) => Finding {
            account: account.clone(),
            ..Finding::new(format!("account {account}"), cause)
        },
        (stream, "") => Finding::of_asset(account, &[stream], cause),
        (stream, consumer) => Finding::of_asset(account, &[stream, consumer], cause),
    }
}

pub(super) fn examine(snapshot: &Snapshot) -> impl Iterator<Item = Outcome<'_>> {
    let mut found = Found::default();
    found.add_servers(snapshot);
    found.add_streams(snapshot);
    found.add_consumers(snapshot);
    found.add_reported(snapshot);
    rules::ALL.iter().map(move |rule| {
        let (source, command) = describe(rule);
        let (mut findings, mut seen) = (found.0.remove(rule.id).unwrap_or_default(), BTreeSet::new());
        findings.retain(|finding| seen.insert(finding.subject.clone()));
        Outcome {
            name: rule.name,
            level: Level::Problem,
            remedy: Remedy {
                advice: rule.advice,
                command,
            },
            rule: Some(rule.id),
            findings,
            gap: snapshot.gaps.get(&source),
        }
    })
}
