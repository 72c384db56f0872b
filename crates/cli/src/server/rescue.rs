//! `server cluster rescue`: recovers a cluster that has permanently lost a majority of its servers.

use anyhow::bail;
use natterjack_jsapi::cluster::ClusterInfo;
use serde_json::{Value, json};

use super::{jsz, system};
use crate::input::prompt;
use crate::input::values;
use crate::session::Session;
use crate::typed::lenient;
use crate::view::{Cell, Table, human, outln};

/// Shows each server's view of the meta group, and lowers the quorum.
pub(super) async fn run(session: &Session) -> anyhow::Result<()> {
    let responses = system::gather(session, "$SYS.REQ.SERVER.PING.JSZ", &system::empty_body()).await?;
    let servers = clustered(session, &responses)?;
    let min_online = show(session, &servers)?;
    if servers
        .iter()
        .any(|response| jsz::has_meta_leader(&response["data"]))
    {
        return Ok(outln!(session, "The cluster has a leader: no rescue is needed")?);
    }
    session.out.status(format_args!(
        "Use a rescue only if servers are permanently lost and were not removed first. It temporarily lowers the quorum, so that\n\
         the lost servers can be replaced. Data that only they had is lost.\n"
    ))?;
    let quorum = match session.args.non_empty("quorum") {
        Some(text) => text.to_owned(),
        None if prompt::is_interactive() => prompt::line("New quorum size", &min_online.to_string())?,
        None => {
            bail!(
                "quorum is missing, and there is no terminal to prompt on, with {} online",
                human::plural(min_online, "server")
            )
        }
    };
    let quorum = values::number(&quorum).map_err(|error| anyhow::anyhow!("quorum {quorum:?}: {error}"))?;
    let quorum = usize::try_from(quorum).unwrap_or(0);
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
    for (response, _) in system::gather_raw(session, &subject, &body).await? {
        let server = response["server"].as_str().unwrap_or_default();
        if let Some(error) = response["error"]["description"].as_str() {
            session.out.status(format_args!("Server {server:?}: {error}"))?;
            continue;
        }
        is_done = true;
        let (now, before) = (&response["new_quorum"], &response["prev_quorum"]);
        outln!(
            session,
            "Server {server:?} now requires a quorum of {now} (was {before})"
        )?;
    }
    if !is_done {
        bail!("no server was rescued");
    }
    Ok(outln!(
        session,
        "Next, remove the lost servers with `server cluster peer-remove`"
    )?)
}

/// The responses of the clustered servers in the selected JetStream domain.
fn clustered<'a>(session: &Session, responses: &'a [Value]) -> anyhow::Result<Vec<&'a Value>> {
    let domain = &*session.context.jetstream_domain;
    let domain_of = |response: &Value| {
        response["server"]["domain"]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    };
    let servers: Vec<&Value> = responses
        .iter()
        .filter(|response| domain_of(response) == domain && jsz::meta_group(&response["data"]).is_some())
        .collect();
    if servers.is_empty() {
        let mut domains: Vec<String> = responses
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
    let mut min_online = u64::MAX;
    for response in servers {
        let (server, meta) = (&response["server"], &response["data"]["meta_cluster"]);
        let ClusterInfo { replicas, .. } = lenient(meta);
        let online = replicas.iter().filter(|replica| !replica.offline).count() as u64;
        // Some servers include themselves in the replica list.
        let own = u64::from(replicas.iter().all(|replica| server["name"] != replica.name));
        min_online = min_online.min(online + own);
        table.row([
            Cell::from(server["name"].as_str().unwrap_or_default()),
            server["cluster"].as_str().unwrap_or_default().into(),
            meta["cluster_size"].as_u64().unwrap_or(0).into(),
            (online + own).into(),
            meta["quorum_needed"].as_u64().unwrap_or(0).into(),
            (meta["rescue"] == true).into(),
        ]);
    }
    session.out.table(&table)?;
    Ok(min_online)
}
