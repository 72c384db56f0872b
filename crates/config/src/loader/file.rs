//! Loads a configuration file into [`Options`], and collects all errors.

use natterjack_auth::account::Links;
use natterjack_conf::Source;
use natterjack_jsapi::extensions::ConsumerPolicy;

use crate::loader::walk::Diagnostics;
use crate::mqtt::Mqtt;
use crate::options::Options;
use crate::presentation::Presentation;
use crate::sections::{cluster, gateways, leafnodes, links, logins, sender_header, tiers, top, websocket};
use crate::security::logins::Logins;
use crate::security::operator::OperatorMode;
use crate::security::tls::Encryption;
use crate::table::{mqtt, operator, policies, presentation, store, tls};
use crate::topology::cluster::Cluster;
use crate::topology::gateways::Gateways;
use crate::topology::leafnodes::LeafNodes;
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
    pub(crate) consumer_policies: Vec<ConsumerPolicy>,
    pub(crate) tiering: tiers::Tiering,
    pub(crate) store_verify_rate: Option<u64>,
    pub(crate) remarks: Vec<String>,
}

/// Like [`load`], but also returns the sections that are not part of [`Options`].
pub(crate) fn read(
    text: &str,
    file: &str,
    source: &mut dyn Source,
    mut options: Options,
) -> Result<(Loaded, Sections), Vec<String>> {
    let mut diagnostics = Diagnostics::default();
    let (tree, notes) = natterjack_conf::parse_for_server(text, file, source, tiers::is_secret)
        .map_err(|error| vec![error.to_string()])?;
    if tree.is_empty() {
        // Only a warning: the server starts with its defaults.
        let file = file.to_owned();
        diagnostics
            .warnings
            .push(natterjack_conf::Error::Empty { file }.to_string());
    }
    let protections = super::hollow::check(file, &tree, &notes, &mut diagnostics);
    options.config_file = Some(file.to_owned());
    options.config_digest = natterjack_conf::digest(&tree);
    top::read(&tree, &mut options, &mut diagnostics);
    let block = tree.iter().find(|(name, _)| name.eq_ignore_ascii_case("cluster"));
    let mut sections = Sections {
        cluster: block.and_then(|(_, value)| cluster::read(value, &mut diagnostics)),
        ..Sections::default()
    };
    let block = tree.iter().find(|(name, _)| name.eq_ignore_ascii_case("gateway"));
    sections.gateways = block.and_then(|(_, value)| gateways::read(value, &mut diagnostics));
    let block = tree
        .iter()
        .find(|(name, _)| ["leafnodes", "leaf"].contains(&name.to_lowercase().as_str()));
    if let Some((_, value)) = block {
        sections.leafnodes = leafnodes::read(value, &mut diagnostics);
    }
    let block = tree
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case("accounts"));
    if let Some((_, value)) = block {
        sections.links = links::read(value, &options.accounts, &mut diagnostics);
    }
    sections.logins = logins::read(&tree, &options, &mut diagnostics);
    sections.logins.protections = protections;
    let block = tree.iter().find(|(name, _)| name.eq_ignore_ascii_case("mqtt"));
    if let Some((_, value)) = block {
        sections.mqtt = mqtt::read(value, &mut diagnostics);
    }
    for (name, value) in &tree {
        if matches!(name.to_lowercase().as_str(), "websocket" | "ws") {
            sections.websocket = websocket::read(value, &mut diagnostics);
        }
        tls::TOP.read(name, value, &mut sections.encryption, &mut diagnostics);
        operator::TOP.read(name, value, &mut sections.operators, &mut diagnostics);
        store::TOP.read(name, value, &mut sections.store_verify_rate, &mut diagnostics);
        policies::TOP.read(name, value, &mut sections.consumer_policies, &mut diagnostics);
        presentation::TOP.read(name, value, &mut sections.presentation, &mut diagnostics);
        presentation::SYSLOG.read(name, value, &mut sections.presentation, &mut diagnostics);
        presentation::REPORTS.read(name, value, &mut sections.presentation, &mut diagnostics);
    }
    let is_operator_mode = sections.operators.is_on();
    sections.logins.sender_subjects = sender_header::read(
        &tree,
        &options,
        &sections.links,
        is_operator_mode,
        &mut diagnostics,
    );
    sections.tiering = tiers::read(&tree, &options, &mut diagnostics);
    options.unsupported = diagnostics.unsupported;
    sections.remarks = diagnostics.remarks;
    if diagnostics.errors.is_empty() {
        let loaded = Loaded {
            options,
            warnings: diagnostics.warnings,
        };
        return Ok((loaded, sections));
    }
    diagnostics.warnings.extend(diagnostics.errors);
    Err(diagnostics.warnings)
}
