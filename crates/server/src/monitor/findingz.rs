//! `/findingz`: what is wrong with this server, and with the accounts, streams and consumers that it reports. The console
//! and `/metrics` show the same findings. nats-server has no such endpoint.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt as _};
use natterjack_broker::account::Account;
use natterjack_console::report::AccountUsage;
use natterjack_findings::capacity::{self, Usage};
use natterjack_findings::{self as findings, Finding, Problem, Subject, rules};
use natterjack_jetstream_server::stream::Stream;
use natterjack_jetstream_server::{Availability, ClusterNode, JetStream, StreamAvailability};
use natterjack_jsapi::cluster::{ClusterInfo, GroupInfo};
use natterjack_jsapi::extensions::tier::FAILING;
use natterjack_net::clock;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use super::access::{HttpClient, Pseudonyms};
use super::{HttpError, healthz, jsz, slowz, varz, with_server_id};
use crate::server::Server;

/// How long the tasks of the streams may take to answer. A hung disk must not hide the other findings.
const STREAMS_TIMEOUT: Duration = Duration::from_secs(4);
/// How many streams are asked at a time.
const CONCURRENT_STREAMS: usize = 32;
/// Most findings of one server.
const FINDINGS_MAX: usize = 50_000;
/// Most slow clients that are counted.
const SLOW_CLIENTS_MAX: usize = 1024;
const NO_QUORUM: &str = "too many of its replicas are offline";

#[derive(Debug, Default)]
pub(super) struct Examination {
    pub(super) findings: Vec<Finding>,
    /// The accounts that this server reports.
    pub(super) accounts: Vec<AccountUsage>,
    /// Whether a limit or a deadline has cut the list short.
    pub(super) is_partial: bool,
}

impl Examination {
    fn add(&mut self, subject: &Subject, problems: impl IntoIterator<Item = Problem>) {
        self.findings
            .extend(problems.into_iter().map(|problem| problem.of(subject)));
    }

    fn add_server(&mut self, server: &Server) {
        let problems = findings::server::examine(&findings::server::Facts {
            varz: &varz::page(server),
            health_error: healthz::failure(server).as_deref(),
            slowz: &slowz::clients(&server.broker, SLOW_CLIENTS_MAX),
            now: clock::wall(),
        });
        self.add(&of_server(&server.broker.name), problems);
    }

    fn add_availability(&mut self, server: &Server, availability: &Availability) {
        for (name, _) in availability.servers.iter().filter(|(_, is_online)| !is_online) {
            self.add(&of_server(name), [rules::SERVER_OFFLINE.because("offline")]);
        }
        if availability.meta.as_ref().is_some_and(|meta| !meta.has_leader) {
            let cause = "streams and consumers cannot be listed, created or changed";
            self.add(&Subject::default(), [rules::NO_META_LEADER.because(cause)]);
        }
        let is_affected =
            |stream: &&StreamAvailability| !stream.has_leader || !stream.consumers_without_quorum.is_empty();
        for stream in availability.streams.iter().filter(is_affected) {
            let account = server.broker.accounts.get(&stream.account);
            let mut subject = Subject {
                account: stream.account.clone(),
                stream: stream.name.clone(),
                ..account.as_deref().map(of_account).unwrap_or_default()
            };
            let cause = if stream.has_quorum { "no leader" } else { NO_QUORUM };
            self.add(
                &subject,
                (!stream.has_leader).then(|| rules::STREAM_UNAVAILABLE.because(cause)),
            );
            for consumer in &stream.consumers_without_quorum {
                subject.consumer.clone_from(consumer);
                self.add(&subject, [rules::CONSUMER_UNAVAILABLE.because(NO_QUORUM)]);
            }
        }
    }

    async fn add_accounts(&mut self, server: &Server, jetstream: Option<&JetStream>) {
        let mut enabled = jetstream.map(JetStream::accounts).unwrap_or_default();
        enabled.retain(|account| account.is_enabled());
        let infos = jsz::usage(server, &enabled).await;
        let names = enabled.iter().map(|account| &*account.account.name);
        let infos: HashMap<&str, _> = names.zip(&infos).collect();
        for account in server.broker.accounts.all() {
            let mut usage = infos
                .get(&*account.name)
                .map_or_else(Vec::new, |info| capacity::of_account(info));
            usage.extend(connections(server, &account));
            if !usage.is_empty() {
                self.add(&of_account(&account), capacity::examine_account(&usage));
                self.accounts.push(AccountUsage {
                    name: account.name.to_string(),
                    label: account.tag(),
                    usage,
                });
            }
        }
    }

    async fn add_streams(&mut self, server: &Server, jetstream: &JetStream) {
        let (deadline, node) = (
            Instant::now() + STREAMS_TIMEOUT,
            jetstream.cluster_node().map(Arc::as_ref),
        );
        for mut loss in node.map(ClusterNode::losses).unwrap_or_default() {
            let account = server.broker.accounts.get(&loss.subject.account);
            loss.subject.account_label = account.map(|account| account.tag()).unwrap_or_default();
            self.findings.push(loss);
        }
        let mut asking = Vec::<BoxFuture<'_, Option<Vec<Finding>>>>::new();
        for account in jetstream.accounts() {
            let owner = Arc::new(of_account(&account.account));
            for stream in account.streams() {
                let owner = Arc::clone(&owner);
                asking.push(Box::pin(async move {
                    // Most streams need no answer from their task, so this would not yield by itself.
                    tokio::task::consume_budget().await;
                    timeout_at(deadline, examine_stream(server, node, &owner, &stream))
                        .await
                        .ok()
                }));
            }
        }
        let mut answers = pin!(stream::iter(asking).buffered(CONCURRENT_STREAMS));
        while self.findings.len() <= FINDINGS_MAX
            && let Some(found) = answers.next().await
        {
            self.is_partial |= found.is_none();
            self.findings.extend(found.into_iter().flatten());
        }
    }
}

fn of_server(name: &str) -> Subject {
    Subject {
        server: name.to_owned(),
        ..Subject::default()
    }
}

fn of_account(account: &Account) -> Subject {
    Subject {
        account: account.name.to_string(),
        account_label: account.tag(),
        ..Subject::default()
    }
}

/// The connections of `account` on all servers, if it limits them.
fn connections(server: &Server, account: &Account) -> Option<Usage> {
    let limit = account.limits.lock().max_connections?;
    let remote = account.remote_connections.count(&server.broker).clients;
    let local = u64::try_from(account.clients.load(Relaxed)).unwrap_or(0);
    Some(Usage::new(
        "connections",
        local.saturating_add(remote),
        i64::try_from(limit).ok()?,
    ))
}

/// The findings about a local replica: its damage, the consumers that it serves, and the whole stream if it leads.
async fn examine_stream(
    server: &Server,
    node: Option<&ClusterNode>,
    owner: &Subject,
    stream: &Stream,
) -> Vec<Finding> {
    let subject = Subject {
        stream: stream.name.clone(),
        ..owner.clone()
    };
    if let Some(cause) = stream.offline_cause() {
        // On a standalone server, `add_availability` has already reported it.
        let problem = node.map(|_| rules::STREAM_UNAVAILABLE.because(format!("offline: {cause}")));
        return problem.into_iter().map(|problem| problem.of(&subject)).collect();
    }
    let damage = findings::stream::examine_damage(&stream.state.lock());
    let on_this_server = |problem: Problem| {
        problem.of(&Subject {
            server: server.broker.name.to_string(),
            ..subject.clone()
        })
    };
    let mut found: Vec<Finding> = damage.into_iter().map(on_this_server).collect();
    if stream.is_leader() {
        let skipped = server
            .jetstream()
            .and_then(|jetstream| jetstream.why_not_saved(stream));
        found.extend(skipped.map(|cause| rules::TIER_SKIPPED.because(cause).of(&subject)));
        found.extend(
            examine_led(node, stream)
                .await
                .into_iter()
                .map(|problem| problem.of(&subject)),
        );
    } else if stream.is_tiered() {
        // A follower offloads and reads with its own settings.
        let status = stream
            .tier_status(false)
            .await
            .filter(|status| status.state == FAILING);
        found.extend(
            status
                .iter()
                .flat_map(findings::tier::examine)
                .map(on_this_server),
        );
    }
    if !stream.consumers.read().is_empty() {
        found.extend(stream.consumer_findings(subject).await);
    }
    found
}

async fn examine_led(node: Option<&ClusterNode>, stream: &Stream) -> Vec<Problem> {
    let config = stream.config();
    let (mirror, sources) = if config.mirror.is_some() || !config.sources.is_empty() {
        stream.source_infos().await
    } else {
        Default::default()
    };
    let mut problems = findings::stream::examine(&findings::stream::Facts {
        config: &config,
        state: &stream.state.lock(),
        created: stream.created,
        origins: mirror.iter().chain(&sources).collect(),
        refusals: stream.activity.refusals(),
        now: clock::wall(),
    });
    if stream.is_tiered() {
        problems.extend(
            stream
                .tier_status(false)
                .await
                .iter()
                .flat_map(findings::tier::examine),
        );
    }
    if let Some(node) = node.filter(|_| config.num_replicas > 1)
        && let Some(group) = node.local_replicas.group_of(stream)
    {
        let GroupInfo {
            name,
            raft_group,
            leader,
            replicas,
            ..
        } = node.view().stream_group_info(group);
        let group = ClusterInfo {
            name,
            raft_group,
            leader,
            replicas,
        };
        problems.extend(findings::replicas::examine(&group, config.num_replicas));
    }
    problems
}

/// Runs all rules.
pub(super) async fn examine(server: &Server) -> Examination {
    let jetstream = server.jetstream();
    if let Some(jetstream) = &jetstream {
        jetstream.wait_for_state().await;
    }
    let availability = jetstream
        .as_ref()
        .map(|jetstream| jetstream.availability())
        .unwrap_or_default();
    let mut all = Examination::default();
    all.add_server(server);
    all.add_availability(server, &availability);
    // An account's limits apply to the whole cluster, so one server reports them.
    if availability.meta.is_none() || !availability.servers.is_empty() {
        all.add_accounts(server, jetstream.as_deref()).await;
    }
    if let Some(jetstream) = &jetstream {
        all.add_streams(server, jetstream).await;
    }
    all.is_partial |= all.findings.len() > FINDINGS_MAX;
    all.findings.truncate(FINDINGS_MAX);
    all
}

fn to_page(server: &Server, all: &Examination) -> Value {
    with_server_id(
        &server.broker,
        json!({"findings": all.findings, "incomplete": all.is_partial}),
    )
}

/// Builds the response to the system account's `FINDINGZ`.
pub(crate) async fn page(server: &Server) -> Result<Value, HttpError> {
    Ok(to_page(server, &examine(server).await))
}

/// Builds `/findingz`, which needs no login.
pub(super) async fn public_page(server: &Server, client: HttpClient) -> Value {
    let mut all = examine(server).await;
    Pseudonyms::new(server, server.jetstream().as_deref(), client).conceal_findings(&mut all.findings);
    to_page(server, &all)
}
