//! `stream cluster balance`, `consumer cluster balance` and `server cluster balance`: spreads leaders and connections
//! evenly. All moves are planned before any is requested.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::bail;
use natterjack_jsapi::cluster::ClusterInfo;
use serde_json::{Value, json};

use crate::monitoring::account::nanos;
use crate::server::connections;
use crate::server::system::{request_one, with_server_filters};
use crate::session::{Session, sleep};
use crate::view::human;

/// A raft group whose leader can be moved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Group {
    /// Name in API subjects: `STREAM` or `STREAM.CONSUMER`.
    name: String,
    leader: String,
    /// Followers that are online and current, and so can take over immediately.
    followers: Vec<String>,
}

impl Group {
    /// Returns `None` if the group has no leader or is not replicated.
    pub(crate) fn new(name: String, cluster: Option<&ClusterInfo>) -> Option<Self> {
        let cluster = cluster.filter(|cluster| !cluster.leader.is_empty() && !cluster.replicas.is_empty())?;
        let eligible = cluster
            .replicas
            .iter()
            .filter(|replica| replica.current && !replica.offline);
        Some(Self {
            name,
            leader: cluster.leader.clone(),
            followers: eligible.map(|replica| replica.name.clone()).collect(),
        })
    }
}

/// Plans leader moves as (group, from, to). A group moves if its leader leads at least two more groups than one of its
/// followers.
fn plan_moves(mut groups: Vec<Group>) -> Vec<(String, String, String)> {
    let mut loads: BTreeMap<String, usize> = BTreeMap::new();
    for group in &groups {
        for follower in &group.followers {
            loads.entry(follower.clone()).or_default();
        }
        *loads.entry(group.leader.clone()).or_default() += 1;
    }
    let mut moves = Vec::new();
    let mut moved = BTreeSet::new();
    // Each group moves at most once, so the loop terminates.
    loop {
        let load = |server: &String| loads.get(server).copied().unwrap_or(0);
        let mut best: Option<(usize, usize, String)> = None;
        for (index, group) in groups
            .iter()
            .enumerate()
            .filter(|(index, _)| !moved.contains(index))
        {
            let Some(to) = group.followers.iter().min_by_key(|server| load(server)) else {
                continue;
            };
            let gain = load(&group.leader).saturating_sub(load(to));
            if gain > 1 && best.as_ref().is_none_or(|(best_gain, _, _)| gain > *best_gain) {
                best = Some((gain, index, to.clone()));
            }
        }
        let Some((_, index, to)) = best else {
            return moves;
        };
        moved.insert(index);
        let from = std::mem::replace(&mut groups[index].leader, to.clone());
        *loads.entry(from.clone()).or_default() -= 1;
        *loads.entry(to.clone()).or_default() += 1;
        moves.push((groups[index].name.clone(), from, to));
    }
}

/// Moves leaders; `kind` is `STREAM` or `CONSUMER`.
pub(crate) async fn leaders(session: &Session, kind: &str, groups: Vec<Group>) -> anyhow::Result<()> {
    if groups.is_empty() {
        bail!("no matching stream or consumer has replicas");
    }
    let moves = plan_moves(groups);
    for (name, from, to) in &moves {
        let shown = name.replace('.', " > ");
        session
            .out
            .status(format_args!("Moving the leader of {shown} from {from} to {to}"))?;
        session
            .api(
                &format!("{kind}.LEADER.STEPDOWN.{name}"),
                &json!({"placement": {"preferred": to}}),
            )
            .await?;
    }
    session.out.done(
        &json!({"balanced": moves.len()}),
        format_args!("Balanced {}", human::plural(moves.len(), "leader")),
    )
}

/// Kicks clients from servers with more than their share of connections, so that they reconnect elsewhere.
pub(crate) async fn clients(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    session.confirm("disconnect clients to rebalance them, which may interrupt their work")?;
    let mut request = json!({"auth": true});
    for (flag, key) in [
        ("account", "acc"),
        ("subject", "filter_subject"),
        ("server-name", "server_name"),
    ] {
        if let Some(value) = args.non_empty(flag) {
            request[key] = value.into();
        }
    }
    let responses = connections::all(
        session,
        "$SYS.REQ.SERVER.PING.CONNZ",
        with_server_filters(session, request),
    )
    .await?;
    let idle = args.duration("idle")?.unwrap_or_default();
    let kind = args.text("kind").unwrap_or("Client");
    let own_cid = session.client().await?.server_info().client_id;
    let eligible = |connection: &&Value| {
        let last = connection["last_activity"].as_str().unwrap_or_default();
        let last = natterjack_jsapi::GoTime::parse(last).unwrap_or_default();
        connection["kind"].as_str().unwrap_or("Client") == kind
            && connection["cid"].as_u64() != Some(own_cid)
            && human::since(last, crate::input::values::now()) >= idle
    };
    let mut servers: BTreeMap<&str, Vec<&Value>> = BTreeMap::new();
    for response in &responses {
        let all = response["data"]["connections"].as_array().into_iter().flatten();
        let server = response["server"]["id"].as_str().unwrap_or_default();
        servers.entry(server).or_default().extend(all.filter(eligible));
    }
    let total: usize = servers.values().map(Vec::len).sum();
    let share = total.div_ceil(servers.len().max(1));
    let surplus: Vec<(&str, u64)> = servers
        .iter()
        .flat_map(|(server, all)| {
            all.iter()
                .skip(share)
                .map(|c| (*server, c["cid"].as_u64().unwrap_or(0)))
        })
        .collect();
    let time = args
        .duration("duration")?
        .map_or(0, natterjack_jsapi::Nanos::as_u64);
    let delay = Duration::from_nanos(time / (surplus.len() as u64).max(1));
    for (index, (server, cid)) in surplus.iter().enumerate() {
        if index > 0 {
            sleep(delay).await;
        }
        request_one(session, server, "KICK", json!({"cid": cid})).await?;
    }
    let took = if surplus.is_empty() {
        Duration::ZERO
    } else {
        delay * u32::try_from(surplus.len() - 1)?
    };
    let (count, took) = (
        human::plural(surplus.len(), "connection"),
        human::duration(nanos(took)),
    );
    session.out.done(
        &json!({"balanced": surplus.len()}),
        format_args!("Balanced {count} in {took}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaders_are_spread_over_eligible_followers() {
        let group = |name: &str, leader: &str, followers: &[&str]| Group {
            name: name.to_owned(),
            leader: leader.to_owned(),
            followers: followers.iter().map(|server| (*server).to_owned()).collect(),
        };
        let groups: Vec<Group> = (0..6)
            .map(|n| group(&format!("S{n}"), "a", &["b", "c"]))
            .collect();
        let moved = plan_moves(groups);
        assert_eq!(moved.len(), 4);
        assert_eq!(moved.iter().filter(|(_, _, to)| to == "b").count(), 2);
        // No follower has a lower load than the leader.
        assert!(plan_moves(vec![group("S", "a", &["b"]), group("T", "b", &["a"])]).is_empty());
        assert!(
            plan_moves(vec![
                group("S", "a", &[]),
                group("T", "a", &[]),
                group("U", "a", &[])
            ])
            .is_empty()
        );
    }
}
