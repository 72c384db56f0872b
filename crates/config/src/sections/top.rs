//! The top level of the file: dispatches each key to the table that declares it.

use std::collections::BTreeMap;

use natterjack_conf::Value;

use super::accounts;
use crate::loader::known;
use crate::loader::walk::Diagnostics;
use crate::options::Options;
use crate::table::server::SECTIONS;

/// Reads the whole tree into `options`.
pub(crate) fn read(tree: &BTreeMap<String, Value>, options: &mut Options, f: &mut Diagnostics) {
    for (name, value) in tree {
        let taken = SECTIONS
            .iter()
            .any(|section| section.read(name, value, options, f));
        if !taken && !known::handle_key(&name.to_lowercase(), value, f) {
            f.unknown(name, value);
        }
    }
    let mut blocks = tree
        .iter()
        .filter(|(name, _)| name.eq_ignore_ascii_case("accounts"));
    if let Some((_, value)) = blocks.next() {
        accounts::check_authorization_conflicts(value, &options.accounts, &options.authorization, f);
    }
}
