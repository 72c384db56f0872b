//! `server cluster rescue`: recovers a cluster that has permanently lost a majority of its servers.

use anyhow::{Context as _, bail};
use serde_json::{Value, json};

use super::system;
use crate::ask;
use crate::session::Session;
use crate::view::{Cell, Table, say};

/// Shows each server's view of the meta group, and lowers the quorum.
pub(super) async fn run(session: &Session) -> anyhow::Result<()> {
    let answers = system::gather(session, "$SYS.REQ.SERVER.PING.JSZ", &system::nothing()).await?;
    let servers = clustered(session, &answers)?;
    let fewest = show(session, &servers)?;
    let has_leader = |answer: &&Value| {
        let leader = answer["data"]["meta_cluster"]["leader"].as_str();
        leader.is_some_and(|leader| !leader.is_empty())
    };
    if servers.iter().any(has_leader) {
        return Ok(say!(session, "The cluster has a leader: no rescue is needed")?);
    }
    session.out.tell(format_args!(
        "Use a rescue only if servers are permanently lost and were not removed first. It temporarily lowers the quorum, so that\n\
         the lost servers can be replaced. Data that only they had is lost.\n"
    ))?;
    let quorum = match session.args.filled("quorum") {
        Some(text) => text.to_owned(),
        None if ask::possible() => ask::line("New quorum size", &fewest.to_string())?,
        None => bail!("quorum is missing, and there is no terminal to prompt on: {fewest} servers are online"),
    };
    let quorum: usize = quorum
        .parse()
        .with_context(|| format!("{quorum:?} is not a number"))?;
    if !(1..=servers.len()).contains(&quorum) {
        bail!(
            "the quorum must be between 1 and {}, the number of online servers",
            servers.len()
        );
    }
    session.confirm("continue without the lost servers")?;
    let subject = format!("{}META.RESCUE", session.context.api_prefix());
    let body = serde_json::to_vec(&json!({"quorum_needed": quorum}))?;
    let mut is_done = false;
    for (answer, _) in system::gather_raw(session, &subject, &body).await? {
        let server = answer["server"].as_str().unwrap_or_default();
        if let Some(why) = answer["error"]["description"].as_str() {
            session.out.tell(format_args!("Server {server:?}: {why}"))?;
            continue;
        }
        is_done = true;
        let (now, before) = (&answer["new_quorum"], &answer["prev_quorum"]);
        say!(
            session,
            "Server {server:?} now requires a quorum of {now} (was {before})"
        )?;
    }
    if !is_done {
        bail!("no server was rescued");
    }
    Ok(say!(
        session,
        "Next, remove the lost servers with `server cluster peer-remove`"
    )?)
}

/// The responses of the clustered servers in the selected JetStream domain.
fn clustered<'a>(session: &Session, answers: &'a [Value]) -> anyhow::Result<Vec<&'a Value>> {
    let domain = &*session.context.jetstream_domain;
    let domain_of = |answer: &Value| answer["server"]["domain"].as_str().unwrap_or_default().to_owned();
    let servers: Vec<&Value> = answers
        .iter()
        .filter(|answer| domain_of(answer) == domain && answer["data"]["meta_cluster"].is_object())
        .collect();
    if servers.is_empty() {
        let mut domains: Vec<String> = answers
            .iter()
            .map(domain_of)
            .filter(|name| !name.is_empty())
            .collect();
        domains.sort_unstable();
        domains.dedup();
        match &*domains {
            [] => bail!("no server of a JetStream cluster responded"),
            domains => bail!("choose a domain with --js-domain: {}", domains.join(", ")),
        }
    }
    Ok(servers)
}

/// Shows each server's view. Returns the lowest number of online peers that any server sees.
fn show(session: &Session, servers: &[&Value]) -> anyhow::Result<u64> {
    let mut table = Table::new(
        "Current Cluster State",
        &[
            "Server",
            "Cluster",
            "Size",
            "Peers",
            "Quorum Requires",
            "Rescuing",
        ],
    );
    let mut fewest = u64::MAX;
    for answer in servers {
        let (server, meta) = (&answer["server"], &answer["data"]["meta_cluster"]);
        let replicas = meta["replicas"].as_array().into_iter().flatten();
        let there = replicas.filter(|replica| replica["offline"] != true).count() as u64;
        // Some servers include themselves in the replica list.
        let own = u64::from(!names(meta).any(|name| *name == server["name"]));
        fewest = fewest.min(there + own);
        table.row([
            Cell::from(server["name"].as_str().unwrap_or_default()),
            server["cluster"].as_str().unwrap_or_default().into(),
            meta["cluster_size"].as_u64().unwrap_or(0).into(),
            (there + own).into(),
            meta["quorum_needed"].as_u64().unwrap_or(0).into(),
            (meta["rescue"] == true).into(),
        ]);
    }
    session.out.table(&table)?;
    Ok(fewest)
}

/// Names of the meta group peers that a server lists.
fn names(meta: &Value) -> impl Iterator<Item = &Value> {
    meta["replicas"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|replica| &replica["name"])
}
