//! Loads a configuration file into [`Options`], and collects all errors.

use std::collections::BTreeMap;

use natterjack_conf::{Source, Value};

use crate::loader::walk::Diagnostics;
use crate::options::Options;
use crate::sections::{cluster, gateways, leafnodes, links, logins, sender_header, tiers, top, websocket};
use crate::table::{mqtt, operator, policies, presentation, store, tls};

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
    mut options: Options,
) -> Result<Loaded, Vec<String>> {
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
    read_sections(&tree, &mut options, &mut diagnostics);
    options.logins.protections = protections;
    options.unsupported = diagnostics.unsupported;
    options.remarks.extend(diagnostics.remarks);
    if diagnostics.errors.is_empty() {
        let warnings = diagnostics.warnings;
        return Ok(Loaded { options, warnings });
    }
    diagnostics.warnings.extend(diagnostics.errors);
    Err(diagnostics.warnings)
}

/// Reads the keys that [`top::read`] skips. Several refer to the accounts and users, which must be read first.
fn read_sections(tree: &BTreeMap<String, Value>, options: &mut Options, f: &mut Diagnostics) {
    let block = |names: &[&str]| {
        let found = tree
            .iter()
            .find(|(name, _)| names.contains(&name.to_lowercase().as_str()));
        found.map(|(_, value)| value)
    };
    if let Some(value) = block(&["cluster"]) {
        options.cluster = cluster::read(value, f);
    }
    if let Some(value) = block(&["gateway"]) {
        options.gateways = gateways::read(value, f);
    }
    if let Some(value) = block(&["leafnodes", "leaf"]) {
        options.leafnodes = leafnodes::read(value, f).unwrap_or_default();
    }
    if let Some(value) = block(&["accounts"]) {
        options.links = links::read(value, &options.accounts, f);
    }
    options.logins = logins::read(tree, options, f);
    if let Some(value) = block(&["mqtt"]) {
        options.mqtt = mqtt::read(value, f);
    }
    for (name, value) in tree {
        if matches!(name.to_lowercase().as_str(), "websocket" | "ws") {
            options.websocket = websocket::read(value, f).filter(|block| block.port != 0);
        }
        tls::TOP.read(name, value, &mut options.encryption, f);
        operator::TOP.read(name, value, &mut options.operators, f);
        store::TOP.read(name, value, &mut options.store_verify_rate, f);
        policies::TOP.read(name, value, &mut options.consumer_policies, f);
        presentation::TOP.read(name, value, &mut options.presentation, f);
        presentation::SYSLOG.read(name, value, &mut options.presentation, f);
        presentation::REPORTS.read(name, value, &mut options.presentation, f);
    }
    let https_host = std::mem::take(&mut options.encryption.https_host);
    if !https_host.is_empty() {
        options.http_host = https_host;
    }
    let is_operator_mode = options.operators.is_on();
    options.logins.sender_subjects = sender_header::read(tree, options, &options.links, is_operator_mode, f);
    let tiering = tiers::read(tree, options, f);
    (options.tiers, options.stream_policies) = (tiering.tiers, tiering.policies);
}
