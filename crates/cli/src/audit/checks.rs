//! The checks of `audit analyze`, with the codes, thresholds and texts of the official `nats` CLI.

use std::fmt;

use anyhow::bail;
use serde_json::{Map, Value, json};

use super::archive::{Archive, Artifact};
use super::{servers, streams};
use crate::input::values::now;

/// A threshold of a check.
#[derive(Debug)]
pub(super) struct Setting {
    key: &'static str,
    about: &'static str,
    value: f64,
    unit: &'static str,
}

const fn percent(key: &'static str, about: &'static str, value: f64) -> Setting {
    Setting {
        key,
        about,
        value,
        unit: "%",
    }
}

const fn number(key: &'static str, about: &'static str, value: f64, unit: &'static str) -> Setting {
    Setting {
        key,
        about,
        value,
        unit,
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = if self.unit == "%" { "%" } else { "" };
        write!(
            f,
            "{} ({}{unit})",
            self.key,
            crate::view::human::float(self.value)
        )
    }
}

/// Severity of a check's findings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Grade {
    Warning,
    Failure,
}

/// An audit check for one kind of problem.
#[derive(Debug)]
pub(super) struct Check {
    pub(super) code: &'static str,
    pub(super) suite: &'static str,
    name: &'static str,
    pub(super) about: &'static str,
    pub(super) settings: &'static [Setting],
    grade: Grade,
    run: fn(&Self, &mut Archive, &mut Findings) -> anyhow::Result<()>,
}

impl Check {
    /// The value of threshold `key`; infinite if the check has no such setting.
    pub(super) fn limit(&self, key: &str) -> f64 {
        let found = self.settings.iter().find(|setting| setting.key == key);
        found.map_or(f64::INFINITY, |setting| setting.value)
    }

    pub(super) fn to_json(&self) -> Value {
        let settings = self.settings.iter().map(|setting| {
            let described = json!({
                "key": setting.key, "check": self.code, "description": setting.about,
                "default": setting.value, "unit": setting.unit,
            });
            (setting.key.to_owned(), described)
        });
        json!({
            "code": self.code, "suite": self.suite, "name": self.name, "description": self.about,
            "configuration": settings.collect::<Map<String, Value>>(),
        })
    }
}

/// Findings of a check.
#[derive(Debug, Default)]
pub(super) struct Findings {
    pub(super) examples: Vec<String>,
    /// Fails the check even if its severity is only a warning.
    pub(super) is_critical: bool,
}

impl Findings {
    pub(super) fn add(&mut self, example: String) {
        self.examples.push(example);
    }
}

/// All artifacts of type `kind`. Fails if there are none, which skips the check.
pub(super) fn require_artifacts(archive: &mut Archive, kind: &str) -> anyhow::Result<Vec<Artifact>> {
    let found = archive.all(kind)?;
    if found.is_empty() {
        bail!("the archive has no {kind} data");
    }
    Ok(found)
}

macro_rules! checks {
    ($($code:literal $suite:literal $name:literal $about:literal $grade:ident $run:path [$($setting:expr),*])*) => {
        const CHECKS: &[Check] = &[$(Check {
            code: $code, suite: $suite, name: $name, about: $about, settings: &[$($setting),*], grade: Grade::$grade, run: $run,
        }),*];
    };
}

checks! {
    "ACCOUNTS_001" "accounts" "Account Limits" "Account usage is below the configured limits" Warning servers::accounts [
        percent("connections", "Alerting threshold as a fraction of configured connections limit", 90.0),
        percent("subscriptions", "Alerting threshold as a fraction of configured subscriptions limit", 90.0)]
    "CLUSTER_001" "cluster" "Cluster Memory Usage Outliers" "Memory usage is uniform across nodes in a cluster" Warning servers::memory [
        number("memory", "Threshold of memory usage above average", 1.5, "")]
    "CLUSTER_002" "cluster" "Cluster Uniform Gateways" "All nodes in a cluster share the same gateways configuration" Failure servers::gateways []
    "CLUSTER_003" "cluster" "Cluster High HA Assets" "Number of HA assets is below a given threshold" Warning servers::ha_assets [
        number("assets", "Number of HA assets per server", 1000.0, "uint")]
    "CLUSTER_004" "cluster" "Whitespace in cluster name" "No cluster name contains whitespace" Failure servers::cluster_names []
    "JETSTREAM_001" "jetstream" "Stream Lagging Replicas" "All replicas of a stream are keeping up" Failure streams::lagging [
        percent("last_seq", "How far a replica may be behind the highest known last sequence", 10.0)]
    "JETSTREAM_002" "jetstream" "Stream High Cardinality" "Streams unique subjects do not exceed a given threshold" Warning streams::subjects [
        number("subjects", "Alerting threshold for unique subjects in a stream", 1_000_000.0, "int")]
    "JETSTREAM_003" "jetstream" "Stream Limits" "Stream usage is below the configured limits" Warning streams::limits [
        percent("messages", "Alert if messages near configured limit", 90.0),
        percent("bytes", "Alert if size near configured limit", 90.0),
        percent("consumers", "Alert if consumer count near configured limit", 90.0)]
    "JETSTREAM_004" "jetstream" "Stream Metadata based monitoring" "Stream health using the 'nats server check stream' metadata" Warning streams::health []
    "JETSTREAM_005" "jetstream" "Consumer Metadata based monitoring" "Consumer health using the 'nats server check consumer' metadata" Warning streams::consumers []
    "LEAF_001" "leaf" "Whitespace in leafnode server names" "No Leafnode contains whitespace in its name" Failure servers::leaf_names []
    "META_001" "meta" "Meta cluster offline replicas" "All nodes part of the meta group are online" Failure servers::offline []
    "META_002" "meta" "Meta cluster leader" "All nodes part of the meta group agree on the meta cluster leader" Failure servers::leaders []
    "SERVER_001" "server" "Server Health" "All known nodes are healthy" Warning servers::health []
    "SERVER_002" "server" "Server Version" "All known nodes are running the same software version" Failure servers::versions []
    "SERVER_003" "server" "Server CPU Usage" "CPU usage for all known nodes is below a given threshold" Failure servers::cpu [
        percent("cpu", "CPU Limit Threshold", 90.0)]
    "SERVER_004" "server" "Server Slow Consumers" "No node is reporting slow consumers" Warning servers::slow_consumers []
    "SERVER_005" "server" "Server Resources Limits" "Resources are below a given threshold compared to the configured limit" Warning servers::resources [
        percent("memory", "Threshold for memory usage", 90.0),
        percent("store", "Threshold for store usage", 90.0)]
    "SERVER_006" "server" "Whitespace in JetStream domains" "No JetStream server is configured with whitespace in its domain" Warning servers::domains []
    "SERVER_007" "server" "Authentication required" "Each server requires authentication" Warning servers::authentication []
    "SERVER_008" "server" "TLS Certificate Expiry" "TLS certificates are valid and not expiring soon" Warning servers::certificates [
        number("tls_expire_critical", "Certificate expiry critical threshold in days", 7.0, "uint"),
        number("tls_expire_warning", "Certificate expiry warning threshold in days", 30.0, "uint")]
}

/// All checks, by suite and code.
pub(super) fn all() -> impl Iterator<Item = &'static Check> {
    CHECKS.iter()
}

/// The outcome of a check, as the numeric code and label of the official `nats` CLI.
fn outcome(check: &Check, findings: &Findings) -> (u8, &'static str) {
    match (
        findings.examples.is_empty(),
        findings.is_critical || check.grade == Grade::Failure,
    ) {
        (true, _) => (0, "PASS"),
        (false, false) => (1, "WARN"),
        (false, true) => (2, "FAIL"),
    }
}

/// Runs all checks except those whose code or suite is in `skip`. Returns a report in the format of the official `nats`
/// CLI.
pub(super) fn analyze(archive: &mut Archive, skip: &[String]) -> anyhow::Result<Value> {
    let is_skipped = |name: &str| skip.iter().any(|skipped| skipped.eq_ignore_ascii_case(name));
    if let Some(unknown) = skip.iter().find(|name| {
        all().all(|check| !check.code.eq_ignore_ascii_case(name) && !check.suite.eq_ignore_ascii_case(name))
    }) {
        bail!("--skip {unknown}: there is no such check; `audit checks` lists them");
    }
    let mut outcomes = json!({"PASS": 0, "WARN": 0, "FAIL": 0, "SKIP": 0});
    let mut results = Vec::new();
    for check in all() {
        let mut findings = Findings::default();
        let (mut code, mut label, mut error) = (3, "SKIP", String::new());
        if !is_skipped(check.code) && !is_skipped(check.suite) {
            match (check.run)(check, archive, &mut findings) {
                Ok(()) => (code, label) = outcome(check, &findings),
                Err(reason) => error = format!("{reason:#}"),
            }
        }
        outcomes[label] = (outcomes[label].as_u64().unwrap_or(0) + 1).into();
        results.push(json!({
            "check": check.to_json(), "outcome": code, "outcome_string": label,
            "examples": {"examples": findings.examples, "error": error},
        }));
    }
    let skipped = |is_suite: bool| -> Vec<&String> {
        let is_named = |name: &&String| all().any(|check| check.suite.eq_ignore_ascii_case(name)) == is_suite;
        skip.iter().filter(is_named).collect()
    };
    Ok(json!({
        "type": "io.nats.audit.v1.analysis",
        "time": now().to_string(),
        "metadata": archive.metadata()?,
        "skipped_checks": skipped(false),
        "skipped_suites": skipped(true),
        "checks": results,
        "outcomes": outcomes,
    }))
}
