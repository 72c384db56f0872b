//! Checks of servers, clusters and accounts.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::bail;
use natterjack_jsapi::GoTime;
use serde_json::Value;

use super::archive::{Archive, Artifact};
use super::checks::{Check, Findings, require_artifacts};
use crate::input::values::{now, to_f64, truncate};
use crate::server::jsz;
use crate::view::human;

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or(0.0)
}

fn bytes(value: f64) -> String {
    human::bytes(truncate(value).unsigned_abs())
}

fn has_space(text: &str) -> bool {
    text.contains([' ', '\n'])
}

/// Groups artifacts by the domain and cluster of their server.
fn by_cluster(files: &[Artifact]) -> BTreeMap<(&str, &str), Vec<&Artifact>> {
    let mut clusters: BTreeMap<_, Vec<&Artifact>> = BTreeMap::new();
    for file in files {
        clusters
            .entry((file.tag("domain"), file.tag("cluster")))
            .or_default()
            .push(file);
    }
    clusters
}

pub(super) fn health(_: &Check, archive: &mut Archive, findings: &mut Findings) -> anyhow::Result<()> {
    for file in require_artifacts(archive, "health")? {
        let status = file.data()["status"].as_str().unwrap_or_default();
        if !matches!(status, "ok" | "") {
            let code = number(&file.data()["status_code"]);
            findings.add(format!("{}: {code} - {status}", file.tag("server")));
        }
    }
    Ok(())
}

pub(super) fn versions(_: &Check, archive: &mut Archive, findings: &mut Findings) -> anyhow::Result<()> {
    let mut versions: BTreeMap<String, String> = BTreeMap::new();
    for file in require_artifacts(archive, "variables")? {
        let version = file.data()["version"].as_str().unwrap_or_default().to_owned();
        versions
            .entry(version)
            .or_insert_with(|| file.tag("server").to_owned());
    }
    if versions.len() > 1 {
        for (version, server) in versions {
            findings.add(format!("{server} - {version}"));
        }
    }
    Ok(())
}

pub(super) fn cpu(check: &Check, archive: &mut Archive, findings: &mut Findings) -> anyhow::Result<()> {
    for file in require_artifacts(archive, "variables")? {
        // CPU usage is summed over all cores: 350% on four cores is 87.5%.
        let share = number(&file.data()["cpu"]) / number(&file.data()["cores"]).max(1.0);
        if share > check.limit("cpu") {
            findings.add(format!(
                "{} - {}: {share:.1}%",
                file.tag("cluster"),
                file.tag("server")
            ));
        }
    }
    Ok(())
}

pub(super) fn slow_consumers(
    _: &Check,
    archive: &mut Archive,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    for file in require_artifacts(archive, "variables")? {
        let count = number(&file.data()["slow_consumers"]);
        if count > 0.0 {
            findings.add(format!(
                "{}/{}: {}",
                file.tag("cluster"),
                file.tag("server"),
                human::plural(count, "slow consumer")
            ));
        }
    }
    Ok(())
}

pub(super) fn resources(check: &Check, archive: &mut Archive, findings: &mut Findings) -> anyhow::Result<()> {
    for file in require_artifacts(archive, "jetstream_info")? {
        for (name, used, max) in [
            ("memory", "memory", "max_memory"),
            ("store", "storage", "max_storage"),
        ] {
            let (used, max) = (number(&file.data()[used]), number(&file.data()["config"][max]));
            if max > 0.0 && used > max * check.limit(name) / 100.0 {
                findings.add(format!(
                    "{} {name} usage: {} of {}",
                    file.tag("server"),
                    bytes(used),
                    bytes(max)
                ));
            }
        }
    }
    Ok(())
}

pub(super) fn domains(_: &Check, archive: &mut Archive, findings: &mut Findings) -> anyhow::Result<()> {
    for file in require_artifacts(archive, "jetstream_info")? {
        let domain = file.data()["config"]["domain"].as_str().unwrap_or_default();
        if has_space(domain) {
            findings.add(format!(
                "Cluster {} Server {} Domain {domain}",
                file.tag("cluster"),
                file.tag("server")
            ));
        }
    }
    Ok(())
}

pub(super) fn authentication(
    _: &Check,
    archive: &mut Archive,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    for file in require_artifacts(archive, "variables")? {
        if file.data()["auth_required"] != true {
            findings.add(format!("{}: authentication not required", file.tag("server")));
        }
    }
    Ok(())
}

pub(super) fn certificates(
    check: &Check,
    archive: &mut Archive,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    let mut uses_tls = false;
    for file in require_artifacts(archive, "variables")? {
        let blocks = ["", "cluster", "gateway", "leaf", "mqtt", "websocket"];
        for block in blocks {
            let data = if block.is_empty() {
                file.data()
            } else {
                &file.data()[block]
            };
            let Some(end) = data["tls_cert_not_after"]
                .as_str()
                .and_then(|text| GoTime::parse(text).ok())
            else {
                continue;
            };
            // Go's zero time means that there is no certificate.
            if end.0 <= 0 {
                continue;
            }
            uses_tls = true;
            let days = to_f64(human::since(now(), end).as_u64()) / 86_400e9;
            if end.0 <= now().0 || days <= check.limit("tls_expire_warning") {
                findings.is_critical |= days <= check.limit("tls_expire_critical");
                let listener = if block.is_empty() { "clients" } else { block };
                findings.add(format!(
                    "{}: the certificate for {listener} expires {}",
                    file.tag("server"),
                    human::time(end)
                ));
            }
        }
    }
    if !uses_tls {
        bail!("no server uses TLS");
    }
    Ok(())
}

pub(super) fn memory(check: &Check, archive: &mut Archive, findings: &mut Findings) -> anyhow::Result<()> {
    for ((_, cluster), files) in by_cluster(&require_artifacts(archive, "variables")?) {
        let used: Vec<(&str, f64)> = files
            .iter()
            .map(|file| (file.tag("server"), number(&file.data()["mem"])))
            .collect();
        let average = used.iter().map(|(_, bytes)| bytes).sum::<f64>() / to_f64(used.len() as u64);
        for (server, used) in used {
            if used > average * check.limit("memory") {
                findings.add(format!(
                    "Cluster {cluster} avg: {}, server {server}: {}",
                    bytes(average),
                    bytes(used)
                ));
            }
        }
    }
    Ok(())
}

/// Names of the clusters with an explicitly configured gateway in `direction`.
fn configured<'a>(file: &'a Artifact, direction: &str) -> BTreeSet<&'a str> {
    let gateways = file.data()[direction].as_object().into_iter().flatten();
    let is_configured = |gateway: &Value| gateway["configured"] == true;
    gateways
        .filter(|(_, gateway)| match gateway.as_array() {
            Some(links) => links.iter().any(is_configured),
            None => is_configured(gateway),
        })
        .map(|(name, _)| name.as_str())
        .collect()
}

pub(super) fn gateways(_: &Check, archive: &mut Archive, findings: &mut Findings) -> anyhow::Result<()> {
    for ((_, cluster), files) in by_cluster(&require_artifacts(archive, "gateways")?) {
        for direction in ["inbound", "outbound"] {
            for pair in files.windows(2) {
                let [first, other] =
                    [pair[0], pair[1]].map(|file| configured(file, &format!("{direction}_gateways")));
                if first != other {
                    findings.add(format!(
                        "Cluster {cluster}, {direction} gateways server {}: {first:?} != server {}: {other:?}",
                        pair[0].tag("server"),
                        pair[1].tag("server")
                    ));
                }
            }
        }
    }
    Ok(())
}

pub(super) fn ha_assets(check: &Check, archive: &mut Archive, findings: &mut Findings) -> anyhow::Result<()> {
    for file in require_artifacts(archive, "jetstream_info")? {
        let count = number(&file.data()["ha_assets"]);
        if count > check.limit("assets") {
            findings.add(format!("{}: {count} HA assets", file.tag("server")));
        }
    }
    Ok(())
}

pub(super) fn cluster_names(_: &Check, archive: &mut Archive, findings: &mut Findings) -> anyhow::Result<()> {
    for (_, cluster) in by_cluster(&require_artifacts(archive, "variables")?).into_keys() {
        if has_space(cluster) {
            findings.add(format!("Cluster: {cluster}"));
        }
    }
    Ok(())
}

pub(super) fn leaf_names(_: &Check, archive: &mut Archive, findings: &mut Findings) -> anyhow::Result<()> {
    for ((_, cluster), files) in by_cluster(&require_artifacts(archive, "leafs")?) {
        let leafs = files
            .iter()
            .flat_map(|file| file.data()["leafs"].as_array().into_iter().flatten());
        let names: BTreeSet<&str> = leafs
            .filter_map(|leaf| leaf["name"].as_str())
            .filter(|name| has_space(name))
            .collect();
        if !names.is_empty() {
            findings.add(format!("Cluster {cluster}: {names:?}"));
        }
    }
    Ok(())
}

pub(super) fn offline(_: &Check, archive: &mut Archive, findings: &mut Findings) -> anyhow::Result<()> {
    for file in require_artifacts(archive, "jetstream_info")? {
        let group = jsz::meta_group(file.data()).unwrap_or_default();
        for peer in group.replicas.iter().filter(|peer| peer.offline) {
            let name = &peer.name;
            findings.add(format!(
                "{} - {} reports peer {name} as offline",
                file.tag("cluster"),
                file.tag("server")
            ));
        }
    }
    Ok(())
}

pub(super) fn leaders(_: &Check, archive: &mut Archive, findings: &mut Findings) -> anyhow::Result<()> {
    for ((_, cluster), files) in by_cluster(&require_artifacts(archive, "jetstream_info")?) {
        let mut leaders: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for file in files {
            if let Some(group) = jsz::meta_group(file.data()).filter(|_| file.data()["disabled"] != true) {
                let leader = Some(group.leader).filter(|name| !name.is_empty());
                leaders
                    .entry(leader.unwrap_or_else(|| "NO_LEADER".to_owned()))
                    .or_default()
                    .push(file.tag("server"));
            }
        }
        if leaders.len() > 1 {
            findings.add(format!(
                "Members of {cluster} disagree on meta leader ({leaders:?})"
            ));
        }
    }
    Ok(())
}

pub(super) fn accounts(check: &Check, archive: &mut Archive, findings: &mut Findings) -> anyhow::Result<()> {
    for file in archive.all("account_info")? {
        let info = file.data();
        let limits = &info["decoded_jwt"]["nats"]["limits"];
        for (name, used, limit, setting) in [
            ("client connections", "client_connections", "conn", "connections"),
            ("leaf connections", "leafnode_connections", "leaf", "connections"),
            ("subscriptions", "subscriptions", "subs", "subscriptions"),
        ] {
            let (used, max) = (number(&info[used]), number(&limits[limit]));
            if max > 0.0 && used > max * check.limit(setting) / 100.0 {
                findings.add(format!(
                    "account {} (on {}) using {:.1}% of {name} limit ({used}/{max})",
                    file.tag("account"),
                    file.tag("server"),
                    used * 100.0 / max
                ));
            }
        }
    }
    Ok(())
}
