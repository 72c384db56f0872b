//! Checks of streams and consumers.

use std::collections::BTreeMap;

use natterjack_jsapi::consumer::ConsumerInfo;
use natterjack_jsapi::stream::StreamInfo;

use super::archive::{Archive, Artifact};
use super::checks::{Check, Findings};
use crate::input::values::to_f64;
use crate::server::check::jetstream;
use crate::server::check::outcome::Outcome;
use crate::server::check::thresholds::Thresholds;
use crate::typed::from_value;

/// A stream replica, as reported by its server.
struct Replica {
    file: Artifact,
    info: StreamInfo,
}

impl Replica {
    /// Name of the stream, with its domain if it has one.
    fn stream(&self) -> String {
        match self.file.tag("domain") {
            "" => self.file.tag("stream").to_owned(),
            domain => format!("{domain}/{}", self.file.tag("stream")),
        }
    }

    fn account(&self) -> &str {
        self.file.tag("account")
    }

    fn server(&self) -> &str {
        self.file.tag("server")
    }

    /// Whether this replica's server is `leader`. True if there is no raft group.
    fn is_leader(&self, leader: Option<&str>) -> bool {
        leader.is_none_or(|leader| leader == self.server())
    }
}

fn replicas(archive: &mut Archive) -> anyhow::Result<Vec<Replica>> {
    let files = archive.all("stream_info")?.into_iter();
    let replica = |file: Artifact| {
        Ok(Replica {
            info: from_value(file.data())?,
            file,
        })
    };
    files.map(replica).collect()
}

pub(super) fn lagging(check: &Check, archive: &mut Archive, findings: &mut Findings) -> anyhow::Result<()> {
    let replicas = replicas(archive)?;
    let mut streams: BTreeMap<(&str, String), Vec<&Replica>> = BTreeMap::new();
    for replica in &replicas {
        streams
            .entry((replica.account(), replica.stream()))
            .or_default()
            .push(replica);
    }
    let last = |replica: &Replica| replica.info.state.last_seq;
    for ((account, stream), replicas) in streams {
        let Some(newest) = replicas.iter().max_by_key(|replica| last(replica)) else {
            continue;
        };
        let min = to_f64(last(newest)) * (1.0 - check.limit("last_seq") / 100.0);
        for replica in replicas
            .iter()
            .filter(|replica| to_f64(last(replica)) < min.floor())
        {
            findings.add(format!(
                "{account}/{stream} server {} lastSequence: {} is behind highest lastSequence: {} on server: {}",
                replica.server(),
                last(replica),
                last(newest),
                newest.server()
            ));
        }
    }
    Ok(())
}

pub(super) fn subjects(check: &Check, archive: &mut Archive, findings: &mut Findings) -> anyhow::Result<()> {
    for replica in replicas(archive)? {
        let count = replica.info.state.num_subjects;
        if to_f64(count) > check.limit("subjects") {
            findings.add(format!(
                "{}/{}: {count} subjects",
                replica.account(),
                replica.stream()
            ));
        }
    }
    Ok(())
}

pub(super) fn limits(check: &Check, archive: &mut Archive, findings: &mut Findings) -> anyhow::Result<()> {
    for replica in replicas(archive)? {
        let (config, state) = (&replica.info.config, &replica.info.state);
        for (name, used, max) in [
            ("messages", state.messages, config.max_msgs),
            ("bytes", state.bytes, config.max_bytes),
            ("consumers", state.consumer_count, config.max_consumers),
        ] {
            let Some(max) = u64::try_from(max).ok().filter(|max| *max > 0) else {
                continue;
            };
            let share = to_f64(used) * 100.0 / to_f64(max);
            if share > check.limit(name) {
                findings.add(format!(
                    "stream {} (in {} on {}) using {share:.1}% of {name} limit ({used}/{max})",
                    replica.stream(),
                    replica.account(),
                    replica.server()
                ));
            }
        }
    }
    Ok(())
}

/// Adds the warnings and critical results of a monitoring check on `asset` to `findings`.
fn add_findings(findings: &mut Findings, outcome: &Outcome, asset: &str) {
    for warning in &outcome.warnings {
        findings.add(format!("WARNING: {asset}: {warning}"));
    }
    for critical in &outcome.criticals {
        findings.add(format!("CRITICAL: {asset}: {critical}"));
        findings.is_critical = true;
    }
}

pub(super) fn health(_: &Check, archive: &mut Archive, findings: &mut Findings) -> anyhow::Result<()> {
    for replica in replicas(archive)? {
        let info = &replica.info;
        let limits = Thresholds::new(None, &info.config.metadata);
        if limits.is_enabled() && replica.is_leader(info.cluster.as_ref().map(|group| group.leader.as_str()))
        {
            let mut outcome = Outcome::new(replica.stream(), "stream");
            jetstream::stream(&limits, &mut outcome, info)?;
            add_findings(
                findings,
                &outcome,
                &format!("stream {} in {}", replica.stream(), replica.account()),
            );
        }
    }
    Ok(())
}

pub(super) fn consumers(_: &Check, archive: &mut Archive, findings: &mut Findings) -> anyhow::Result<()> {
    for replica in replicas(archive)? {
        let consumers = replica.file.data()["consumer_detail"].as_array();
        for consumer in consumers.into_iter().flatten() {
            let info: ConsumerInfo = from_value(consumer)?;
            let limits = Thresholds::new(None, &info.config.metadata);
            if limits.is_enabled()
                && replica.is_leader(info.cluster.as_ref().map(|group| group.leader.as_str()))
            {
                let mut outcome = Outcome::new(info.name.as_str(), "consumer");
                jetstream::consumer(&limits, &mut outcome, &info)?;
                let asset = format!(
                    "consumer {} in stream {} in {}",
                    info.name,
                    replica.stream(),
                    replica.account()
                );
                add_findings(findings, &outcome, &asset);
            }
        }
    }
    Ok(())
}
