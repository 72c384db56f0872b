//! The servers on which a viewer's account exists. Routes and gateways carry every account under its own name. Beyond a
//! leaf node connection, an account of the same name may be somebody else's.

use std::collections::{BTreeSet, HashSet};

use super::{Position, Viewer};
use crate::report::{Link, Member, Report};

#[derive(Default)]
pub(super) struct Reach {
    /// The positions of their reports.
    pub(super) reports: BTreeSet<usize>,
    /// Their names, also of those that have sent no report.
    pub(super) names: BTreeSet<String>,
}

fn members(report: &Report) -> impl Iterator<Item = &Member> {
    report.meta.iter().flat_map(|meta| &meta.members)
}

/// Whether the reporting server has not seen `member` since it started, and so knows only its peer id.
fn is_unknown(member: &Member) -> bool {
    member.cluster.is_empty() && !member.is_online
}

/// The far ends of the links of `report` that have `kind`.
fn remotes<'a>(report: &'a Report, kind: &'a str) -> impl Iterator<Item = &'a str> {
    let links = report.links.iter().filter(move |link| link.kind == kind);
    links.map(|link| &*link.remote)
}

/// The servers that `report` has a leaf node connection with, bound to `account` and not restricted by permissions.
fn bound<'a>(report: &'a Report, account: &'a str) -> impl Iterator<Item = &'a str> {
    let carries = move |link: &&Link| link.is_unrestricted && link.account == account;
    report.links.iter().filter(carries).map(|link| &*link.remote)
}

/// Follows all links that carry `account`, from the first report.
fn of_account(reports: &[Report], account: &str) -> Reach {
    let mut reach = Reach::default();
    let mut waiting: Vec<(usize, &Report)> = reports.iter().enumerate().take(1).collect();
    reach.reports.insert(0);
    while let Some((_, from)) = waiting.pop() {
        let mut clusters: HashSet<&str> = remotes(from, "gateway").collect();
        if from.meta.is_some() || remotes(from, "route").next().is_some() {
            clusters.insert(&from.server.cluster_name);
        }
        clusters.remove("");
        let leafs: HashSet<&str> = bound(from, account).collect();
        for (at, to) in reports.iter().enumerate() {
            let is_bound = || bound(to, account).any(|name| name == from.server.server_name);
            let is_linked = clusters.contains(&*to.server.cluster_name)
                || (leafs.contains(&*to.server.server_name) && is_bound());
            if is_linked && reach.reports.insert(at) {
                waiting.push((at, to));
            }
        }
        let reached =
            members(from).filter(|member| clusters.contains(&*member.cluster) || is_unknown(member));
        reach.names.extend(reached.map(|member| member.name.clone()));
        reach.names.insert(from.server.server_name.clone());
    }
    reach
}

/// The servers of the own cluster that have no users either. The others have sent only their health.
fn of_guest(reports: &[Report], position: &Position) -> Reach {
    let mut reach = Reach {
        names: own_cluster(reports),
        ..Reach::default()
    };
    for (at, report) in reports.iter().enumerate().skip(1) {
        if report.hidden.is_none() && position.has_route_to(report) {
            reach.reports.insert(at);
        } else {
            reach.names.remove(&report.server.server_name);
        }
    }
    if let Some(own) = reports
        .first()
        .filter(|own| own.links.iter().any(|link| link.kind != "route"))
    {
        for member in members(own).filter(|member| is_unknown(member)) {
            reach.names.remove(&member.name);
        }
    }
    reach
}

pub(super) fn find(reports: &[Report], viewer: &Viewer, position: &Position) -> Reach {
    match viewer {
        Viewer::Account(user) => of_account(reports, &user.account),
        Viewer::Guest(_) => of_guest(reports, position),
        Viewer::Anybody | Viewer::System(_) => Reach::default(),
    }
}

/// The names of the servers in the cluster of the first report, including those that are offline.
pub(super) fn own_cluster(reports: &[Report]) -> BTreeSet<String> {
    let Some(own) = reports.first() else {
        return BTreeSet::new();
    };
    let cluster = &own.server.cluster_name;
    let is_own = |member: &&Member| is_unknown(member) || (!cluster.is_empty() && member.cluster == *cluster);
    let names = members(own).filter(is_own).map(|member| &*member.name);
    names
        .chain(remotes(own, "route"))
        .chain([&*own.server.server_name])
        .map(str::to_owned)
        .collect()
}

/// Removes the members and routes that lead outside `cluster`, unless a report or a visible stream is from there. Returns
/// the online servers that only a stream names.
pub(super) fn limit_members(reports: &mut [Report], cluster: &BTreeSet<String>) -> BTreeSet<String> {
    let mut shown = cluster.clone();
    shown.extend(reports.iter().map(|report| report.server.server_name.clone()));
    let mut named = BTreeSet::new();
    for report in &*reports {
        let assignments = report
            .meta
            .iter()
            .flat_map(|meta| meta.assignments.iter().flatten());
        named.extend(assignments.flat_map(|assigned| &assigned.servers).cloned());
        let followers = report.replicas.iter().flat_map(|replica| &replica.group.replicas);
        named.extend(followers.map(|follower| follower.name.clone()));
    }
    let mut hidden = BTreeSet::new();
    for report in reports {
        report
            .links
            .retain(|link| link.kind != "route" || shown.contains(&link.remote));
        if let Some(meta) = &mut report.meta {
            meta.members
                .retain(|member| shown.contains(&member.name) || named.contains(&member.name));
        }
        let outside = members(report).filter(|member| member.is_online && !shown.contains(&member.name));
        hidden.extend(outside.map(|member| member.name.clone()));
    }
    hidden
}
