//! Cuts one report down to what a viewer may see. The report of another server is built anew from the fields that are
//! named here, so a new field stays hidden until someone decides otherwise.

use std::collections::{BTreeSet, HashSet};

use natterjack_findings::{Finding, Rule, Scope};

use super::User;
use crate::recording::Recording;
use crate::report::{Assignment, Client, Hidden, Meta, Replica, Report, ServerInfo, Slow};

const GLOBAL_ACCOUNT: &str = "$G";
/// Stands for every name that no permission spells out. No stream or consumer can have it.
const ANY_NAME: &str = "/";

/// Remembers whether anything was dropped from a report.
#[derive(Default)]
struct Dropped {
    hidden: Hidden,
    is_any: bool,
}

impl Dropped {
    fn keep<T>(&mut self, mut items: Vec<T>, is_shown: impl FnMut(&T) -> bool) -> Vec<T> {
        let count = items.len();
        items.retain(is_shown);
        self.is_any |= items.len() < count;
        items
    }

    /// Keeps the findings that are shown, and counts the others.
    fn keep_findings(&mut self, findings: Vec<Finding>, is_shown: impl Fn(&Finding) -> bool) -> Vec<Finding> {
        let (shown, others): (Vec<_>, Vec<_>) = findings.into_iter().partition(is_shown);
        for finding in others {
            self.is_any = true;
            let count = self.hidden.findings.entry(finding.rule).or_default();
            *count = count.saturating_add(1);
        }
        shown
    }

    fn finish(self) -> Option<Hidden> {
        self.is_any.then_some(self.hidden)
    }
}

/// Shows what a user could also learn with requests of its own.
pub(super) struct Filter<'a> {
    user: Option<&'a User>,
    /// The JetStream domain, if it is not that of the user's server.
    domain: Option<String>,
}

impl<'a> Filter<'a> {
    pub(super) const NOTHING: Self = Self {
        user: None,
        domain: None,
    };

    /// For a server in the JetStream `domain`, and a user who has logged in to one in `own_domain`.
    pub(super) fn new(user: Option<&'a User>, own_domain: &str, domain: &str) -> Self {
        let domain = (!domain.is_empty() && domain != own_domain).then(|| domain.to_owned());
        Self { user, domain }
    }

    fn may_call(&self, account: &str, call: &str) -> bool {
        let subject = || match &self.domain {
            Some(domain) => format!("$JS.{domain}.API.{call}"),
            None => format!("$JS.API.{call}"),
        };
        self.user
            .is_some_and(|user| user.account == account && (user.may_request)(&subject()))
    }

    /// A permission for the info of any stream does not tell a user which streams there are.
    fn shows_stream(&self, account: &str, stream: &str) -> bool {
        let may = |call: &str| self.may_call(account, call);
        may(&format!("STREAM.INFO.{stream}"))
            && (may("STREAM.NAMES") || may("STREAM.LIST") || !may(&format!("STREAM.INFO.{ANY_NAME}")))
    }

    fn shows_consumer(&self, account: &str, stream: &str, consumer: &str) -> bool {
        let may = |call: &str, rest: &str| self.may_call(account, &format!("CONSUMER.{call}.{stream}{rest}"));
        // With grants it depends on the consumer's owner, which a report does not have.
        self.user.is_some_and(|user| !user.has_grants)
            && self.shows_stream(account, stream)
            && may("INFO", &format!(".{consumer}"))
            && (may("NAMES", "") || may("LIST", "") || !may("INFO", &format!(".{ANY_NAME}")))
    }

    pub(super) fn shows_clients(&self) -> bool {
        let subjects = ["$SYS.REQ.ACCOUNT.PING.CONNZ", "$SYS.REQ.SERVER.PING.CONNZ"];
        self.user
            .is_some_and(|user| subjects.into_iter().any(&user.may_request))
    }

    pub(super) fn shows_client(&self, client: &Client) -> bool {
        let account = if client.account.is_empty() {
            GLOBAL_ACCOUNT
        } else {
            &client.account
        };
        self.user.is_some_and(|user| user.account == account) && self.shows_clients()
    }

    fn shows_mqtt(&self, account: &str) -> bool {
        self.may_call(account, "STREAM.MSG.GET.$MQTT_sess")
    }

    fn shows_finding(&self, Finding { rule, subject, .. }: &Finding) -> bool {
        match Rule::by_id(rule).map(|rule| rule.scope) {
            Some(Scope::Account) => self.may_call(&subject.account, "INFO"),
            Some(Scope::Stream) => self.shows_stream(&subject.account, &subject.stream),
            Some(Scope::Consumer) => {
                self.shows_consumer(&subject.account, &subject.stream, &subject.consumer)
            }
            Some(Scope::Server | Scope::Cluster) | None => false,
        }
    }

    /// Keeps the assignments of the streams that are `held`, and those that the user may see on the servers in `reach`.
    fn meta(
        &self,
        meta: Meta,
        reach: &BTreeSet<String>,
        is_held: impl Fn(&Assignment) -> bool,
        dropped: &mut Dropped,
    ) -> Meta {
        let is_shown = |assigned: &Assignment| {
            is_held(assigned)
                || (assigned.servers.iter().any(|name| reach.contains(name))
                    && self.shows_stream(&assigned.account, &assigned.config.name))
        };
        let mut assignments = meta.assignments.map(|all| dropped.keep(all, is_shown));
        for assigned in assignments.iter_mut().flatten() {
            let (account, stream) = (&assigned.account, &assigned.config.name);
            let consumers = std::mem::take(&mut assigned.consumers);
            assigned.consumers = dropped.keep(consumers, |name| self.shows_consumer(account, stream, name));
        }
        Meta {
            is_leader: meta.is_leader,
            is_current: meta.is_current,
            applied: meta.applied,
            members: meta.members,
            assignments,
        }
    }

    /// The collecting server's own report. Only what it knows about other servers is restricted.
    pub(super) fn of_own(&self, mut report: Report, reach: &BTreeSet<String>, is_alone: bool) -> Report {
        let mut dropped = Dropped::default();
        let held: HashSet<[&str; 2]> = (report.replicas.iter())
            .map(|replica| [&*replica.account, &replica.config.name])
            .collect();
        let is_held = |assigned: &Assignment| {
            held.contains(&[&*assigned.account, &assigned.config.name])
                || assigned.servers.contains(&report.server.server_name)
        };
        report.meta = (report.meta.take()).map(|meta| self.meta(meta, reach, is_held, &mut dropped));
        let assigned = report
            .meta
            .iter()
            .flat_map(|meta| meta.assignments.iter().flatten());
        let shown: HashSet<[&str; 2]> = assigned
            .map(|assigned| [&*assigned.account, &assigned.config.name])
            .chain(held)
            .collect();
        let is_shown = |Finding { subject, .. }: &Finding| {
            subject.stream.is_empty() || shown.contains(&[&*subject.account, &subject.stream])
        };
        report.findings = (report.findings.take()).map(|all| dropped.keep_findings(all, is_shown));
        // The leader of an account's session stream lists the MQTT clients of all servers.
        let clients = report.clients.iter().chain(&report.closed_clients);
        let own: HashSet<[&str; 2]> = clients
            .map(|client| [&*client.account, &client.mqtt_client])
            .map(|[account, id]| {
                [
                    if account.is_empty() {
                        GLOBAL_ACCOUNT
                    } else {
                        account
                    },
                    id,
                ]
            })
            .collect();
        report.mqtt = dropped.keep(std::mem::take(&mut report.mqtt), |entry| {
            is_alone
                || self.shows_mqtt(&entry.account)
                || (!entry.is_group && own.contains(&[&*entry.account, &entry.name]))
        });
        report.hidden = dropped.finish();
        report
    }

    fn replicas(&self, replicas: Vec<Replica>, dropped: &mut Dropped) -> Vec<Replica> {
        let count = replicas.len();
        let mut replicas = dropped.keep(replicas, |replica| {
            self.shows_stream(&replica.account, &replica.config.name)
        });
        dropped.hidden.replicas = dropped
            .hidden
            .replicas
            .saturating_add((count - replicas.len()) as u64);
        for replica in &mut replicas {
            let (account, stream) = (&replica.account, &replica.config.name);
            replica.consumers = dropped.keep(std::mem::take(&mut replica.consumers), |consumer| {
                self.shows_consumer(account, stream, &consumer.name)
            });
        }
        replicas
    }

    fn findings(&self, findings: Vec<Finding>, server: &str, dropped: &mut Dropped) -> Vec<Finding> {
        let (of_servers, others): (Vec<_>, Vec<_>) = (findings.into_iter())
            .partition(|finding| finding.subject.account.is_empty() && finding.subject.stream.is_empty());
        let own = of_servers
            .into_iter()
            .filter(|finding| finding.subject.server == server);
        // A cause may name a client or a stream.
        let own = own.map(|finding| Finding {
            cause: String::new(),
            ..finding
        });
        own.chain(dropped.keep_findings(others, |finding| self.shows_finding(finding)))
            .collect()
    }

    fn recording(&self, mut recording: Recording) -> Recording {
        for (account, streams) in &mut recording.streams {
            streams.retain(|stream, _| self.shows_stream(account, stream));
        }
        recording.streams.retain(|_, streams| !streams.is_empty());
        recording
    }

    /// The report of another server: its health, and what the user may see.
    pub(super) fn of_other(&self, report: Report, reach: &BTreeSet<String>) -> Report {
        let mut dropped = Dropped {
            is_any: report.hidden.is_some(),
            hidden: report.hidden.unwrap_or_default(),
        };
        let clients = dropped.keep(report.clients, |client| self.shows_client(client));
        let cids: HashSet<u64> = clients.iter().map(|client| client.cid).collect();
        let slow = Slow {
            clients: dropped.keep(report.slow.clients, |slow| cids.contains(&slow.cid)),
            consumers: dropped.keep(report.slow.consumers, |slow| {
                self.shows_consumer(&slow.account, &slow.stream, &slow.consumer)
            }),
        };
        let mut account_labels = report.account_labels;
        account_labels.retain(|account, _| self.user.is_some_and(|user| user.account == *account));
        let name = &report.server.server_name;
        Report {
            meta: (report.meta).map(|meta| self.meta(meta, reach, |_| false, &mut dropped)),
            account_labels,
            replicas: self.replicas(report.replicas, &mut dropped),
            clients,
            closed_clients: dropped.keep(report.closed_clients, |client| self.shows_client(client)),
            links: dropped.keep(report.links, |link| link.kind == "route"),
            mqtt: dropped.keep(report.mqtt, |entry| self.shows_mqtt(&entry.account)),
            slow,
            findings: (report.findings).map(|all| self.findings(all, name, &mut dropped)),
            accounts: dropped.keep(report.accounts, |account| self.may_call(&account.name, "INFO")),
            recording: report.recording.map(|recording| self.recording(recording)),
            is_partial: report.is_partial,
            server: server_health(report.server),
            hidden: dropped.finish(),
        }
    }
}

fn server_health(info: ServerInfo) -> ServerInfo {
    // The error may name a stream.
    let health_error = if info.health_error.is_empty() {
        ""
    } else {
        "its /healthz fails, and has the cause"
    };
    ServerInfo {
        server_id: info.server_id,
        server_name: info.server_name,
        natterjack: info.natterjack,
        git_commit: info.git_commit,
        cluster_name: info.cluster_name,
        domain: info.domain,
        health_error: health_error.to_owned(),
        start: info.start,
        mem: info.mem,
        cpu: info.cpu,
        connections: info.connections,
        subscriptions: info.subscriptions,
        in_client_msgs: info.in_client_msgs,
        out_client_msgs: info.out_client_msgs,
        usage: info.usage,
        certificates: info.certificates,
        tiers: Vec::new(),
    }
}
