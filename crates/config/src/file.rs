//! Loads a configuration file into [`Options`], and collects all errors.

use std::collections::BTreeMap;

use natterjack_auth::account::Links;
use natterjack_conf::Source;

use crate::cluster::Cluster;
use crate::gateways::Gateways;
use crate::leafnodes::LeafNodes;
use crate::logins::Logins;
use crate::mqtt::Mqtt;
use crate::operator::OperatorMode;
use crate::options::Options;
use crate::presentation::Presentation;
use crate::sections::{cluster, gateways, leafnodes, links, logins, top, websocket};
use crate::table::{mqtt, operator, presentation, tls};
use crate::tls::Encryption;
use crate::walk::Findings;
use crate::websocket::WebSocket;

/// A loaded configuration and its warnings.
#[derive(Debug)]
pub struct Loaded {
    /// The options.
    pub options: Options,
    /// Deprecated uses; `-t` treats these as errors.
    pub warnings: Vec<String>,
}

/// Parses `text`, which came from `file`, and applies it on top of `options`.
///
/// # Errors
/// All errors, one line each, as nats-server prints them after its program name.
pub fn load(
    text: &str,
    file: &str,
    source: &mut dyn Source,
    options: Options,
) -> Result<Loaded, Vec<String>> {
    read(text, file, source, options).map(|(loaded, _)| loaded)
}

/// The sections that belong to `Settings` rather than to [`Options`].
#[derive(Debug, Default)]
pub(crate) struct Sections {
    pub(crate) cluster: Option<Cluster>,
    pub(crate) websocket: Option<WebSocket>,
    pub(crate) mqtt: Mqtt,
    pub(crate) gateways: Option<Gateways>,
    pub(crate) leafnodes: Option<LeafNodes>,
    pub(crate) links: Links,
    pub(crate) encryption: Encryption,
    pub(crate) operators: OperatorMode,
    pub(crate) logins: Logins,
    pub(crate) presentation: Presentation,
    pub(crate) remarks: Vec<String>,
}

/// Like [`load`], but also returns the sections that are not part of [`Options`].
pub(crate) fn read(
    text: &str,
    file: &str,
    source: &mut dyn Source,
    mut options: Options,
) -> Result<(Loaded, Sections), Vec<String>> {
    let mut findings = Findings::default();
    let tree = match natterjack_conf::parse(text, file, source) {
        Ok(tree) => tree,
        // An empty file is only a warning: the server starts with its defaults.
        Err(empty @ natterjack_conf::Error::Empty { .. }) => {
            findings.warnings.push(empty.to_string());
            BTreeMap::new()
        }
        Err(error) => return Err(vec![error.to_string()]),
    };
    options.config_file = Some(file.to_owned());
    options.config_digest = natterjack_conf::digest(&tree);
    top::read(&tree, &mut options, &mut findings);
    let block = tree.iter().find(|(name, _)| name.eq_ignore_ascii_case("cluster"));
    let mut sections = Sections {
        cluster: block.and_then(|(_, value)| cluster::read(value, &mut findings)),
        ..Sections::default()
    };
    let block = tree.iter().find(|(name, _)| name.eq_ignore_ascii_case("gateway"));
    sections.gateways = block.and_then(|(_, value)| gateways::read(value, &mut findings));
    let block = tree
        .iter()
        .find(|(name, _)| ["leafnodes", "leaf"].contains(&name.to_lowercase().as_str()));
    if let Some((_, value)) = block {
        sections.leafnodes = leafnodes::read(value, &mut findings);
    }
    let block = tree
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case("accounts"));
    if let Some((_, value)) = block {
        sections.links = links::read(value, &options.accounts, &mut findings);
    }
    sections.logins = logins::read(&tree, &options.accounts, &mut findings);
    let block = tree.iter().find(|(name, _)| name.eq_ignore_ascii_case("mqtt"));
    if let Some((_, value)) = block {
        sections.mqtt = mqtt::read(value, &mut findings);
    }
    for (name, value) in &tree {
        if matches!(name.to_lowercase().as_str(), "websocket" | "ws") {
            sections.websocket = websocket::read(value, &mut findings);
        }
        tls::TOP.read(name, value, &mut sections.encryption, &mut findings);
        operator::TOP.read(name, value, &mut sections.operators, &mut findings);
        presentation::TOP.read(name, value, &mut sections.presentation, &mut findings);
        presentation::SYSLOG.read(name, value, &mut sections.presentation, &mut findings);
        presentation::REPORTS.read(name, value, &mut sections.presentation, &mut findings);
    }
    options.unsupported = findings.unsupported;
    sections.remarks = findings.remarks;
    if findings.errors.is_empty() {
        let loaded = Loaded {
            options,
            warnings: findings.warnings,
        };
        return Ok((loaded, sections));
    }
    findings.warnings.extend(findings.errors);
    Err(findings.warnings)
}
