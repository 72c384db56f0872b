//! Who may see what. Every page of the console is answered from reports that have passed [`Viewer::restrict`], so no page
//! decides this by itself.
//!
//! | viewer | this server | other servers |
//! | --- | --- | --- |
//! | anybody | what it holds | the health of those in its cluster |
//! | a guest, where no users are configured | the same | also the global account on those |
//! | an account's user | the same | also its account wherever that reaches, as far as it may ask for it |
//! | a user of the system account | all | all |
//!
//! The collecting server applies the table, since only it knows the viewer's permissions. Each server also decides
//! for itself what it sends, as a [`Disclosure`].

mod filter;
mod reach;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use self::filter::Filter;
use crate::exchange::{Answers, Wanted};
use crate::report::{Client, Report};

/// The kind of a [`Viewer`], as a request for reports states it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Audience {
    Anybody,
    Guest,
    Account,
    System,
    /// A request that names no known audience, such as one that a user of the system account sends by hand.
    #[default]
    #[serde(other)]
    Unstated,
}

impl Audience {
    /// Whether a user has logged in. Otherwise nothing crosses a gateway or a leaf node connection.
    pub const fn has_login(self) -> bool {
        matches!(self, Self::Account | Self::System)
    }
}

/// What a server knows when it is asked for its report.
#[derive(Debug, Clone, Copy)]
pub struct Asked {
    /// Whether the request comes from a server of its own cluster.
    pub is_from_cluster: bool,
    pub has_console: bool,
    /// Whether it has no users, so that anybody may connect and ask.
    pub is_open: bool,
}

/// What a server sends to another server's console.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disclosure {
    Nothing,
    Health,
    Everything,
}

impl Disclosure {
    pub fn to(wanted: &Wanted, asked: Asked) -> Self {
        // Only servers name themselves. Any other request is that of a system account's user.
        let is_user = wanted.collector.is_empty();
        let may_name = match wanted.audience {
            audience if is_user || audience.has_login() => true,
            _ if !asked.is_from_cluster => return Self::Nothing,
            Audience::Anybody => false,
            _ => asked.is_open,
        };
        match wanted.audience {
            _ if may_name && asked.has_console => Self::Everything,
            // It would take a report without streams for a server that has lost them.
            Audience::Unstated if !is_user => Self::Nothing,
            _ => Self::Health,
        }
    }
}

/// Reduces `report` to the health of its server.
pub fn health(report: Report, is_console_off: bool) -> Report {
    let mut report = Filter::NOTHING.of_other(report, &BTreeSet::new());
    report.hidden.get_or_insert_default().is_console_off = is_console_off;
    report
}

/// The rights of a login.
pub struct User {
    pub account: String,
    /// Whether grants decide on its access to JetStream.
    pub has_grants: bool,
    /// Whether it may send a request on a subject.
    pub may_request: Box<dyn Fn(&str) -> bool + Send + Sync>,
}

impl std::fmt::Debug for User {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "a user of {}", self.account)
    }
}

/// Who looks at the console.
#[derive(Debug, Default)]
pub enum Viewer {
    #[default]
    Anybody,
    Guest(User),
    Account(User),
    System(User),
}

/// The collecting server's position in its deployment.
#[derive(Debug, Default)]
pub struct Position {
    /// The ids of the servers that it has routes to.
    pub routed: BTreeSet<String>,
    /// Whether it is configured without a cluster, gateways and leaf nodes.
    pub is_alone: bool,
}

impl Position {
    fn has_route_to(&self, report: &Report) -> bool {
        self.routed.contains(&report.server.server_id)
    }
}

impl Viewer {
    pub const fn audience(&self) -> Audience {
        match self {
            Self::Anybody => Audience::Anybody,
            Self::Guest(_) => Audience::Guest,
            Self::Account(_) => Audience::Account,
            Self::System(_) => Audience::System,
        }
    }

    const fn user(&self) -> Option<&User> {
        match self {
            Self::Anybody => None,
            Self::Guest(user) | Self::Account(user) | Self::System(user) => Some(user),
        }
    }

    /// Whether it may see the details of `client` on the other server `id`, whose clients it may list.
    pub fn sees_client(&self, id: &str, client: &Client) -> bool {
        match self {
            Self::System(user) => (user.may_request)(&format!("$SYS.REQ.SERVER.{id}.CONNZ")),
            _ => Filter::new(self.user(), "", "").shows_client(client),
        }
    }

    /// Removes all that this viewer may not see. The first report is that of the collecting server.
    pub fn restrict(&self, mut answers: Answers, position: &Position) -> Answers {
        if let Self::System(_) = self {
            answers.is_restricted = answers.reports.iter().any(|report| report.hidden.is_some());
            return answers;
        }
        let has_login = self.audience().has_login();
        let reach = reach::find(&answers.reports, self, position);
        let (count, mut reports) = (answers.reports.len(), answers.reports.into_iter());
        let Some(own) = reports.next() else {
            return Answers::default();
        };
        let (domain, own_site) = (own.server.domain.clone(), crate::snapshot::site(&own).to_owned());
        let own = Filter::new(self.user(), "", "").of_own(own, &reach.names, position.is_alone);
        let mut kept = vec![own];
        for (at, mut report) in (1..).zip(reports) {
            let user = self.user().filter(|_| reach.reports.contains(&at));
            let filter = Filter::new(user, &domain, &report.server.domain);
            // The collecting server's own copy of the meta state also has the streams that it holds.
            if crate::snapshot::site(&report) == own_site
                && let Some(meta) = &mut report.meta
            {
                meta.assignments = None;
            }
            let mut report = filter.of_other(report, &reach.names);
            if position.has_route_to(&report) {
                kept.push(report);
            } else if has_login && (filter.shows_clients() || !report.replicas.is_empty()) {
                report
                    .hidden
                    .iter_mut()
                    .for_each(|hidden| hidden.findings.clear());
                kept.push(report);
            }
        }
        let cluster = reach::own_cluster(&kept);
        for names in [&mut answers.without_report, &mut answers.silent] {
            names.retain(|name| cluster.contains(name));
        }
        let has_more =
            |report: &Report| report.hidden.is_some() || report.links.iter().any(|link| link.kind != "route");
        Answers {
            hidden: reach::limit_members(&mut kept, &cluster),
            is_restricted: kept.len() < count || kept.iter().any(has_more),
            reports: kept,
            without_report: answers.without_report,
            silent: answers.silent,
        }
    }
}
