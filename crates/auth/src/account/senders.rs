//! Which accounts have their messages checked for `sender_header`, and which subjects get the header.
//!
//! The sender is known only where a message enters the cluster, while an import may take it to another account on any
//! server. So the setting of an account extends to the accounts whose messages can reach it.

use std::collections::BTreeMap;

use natterjack_subject::transform::Mapping;
use natterjack_subject::{Filter, collides};

use super::Links;
use super::transform::intersection;

/// The subjects that get the sender header, by account. Forged headers are removed in each of these accounts, even if
/// its list is empty.
pub type SenderSubjects = BTreeMap<String, Vec<Filter>>;

/// Prefixes of the server's own protocols, in which an added header could change what a message means.
const PROTOCOL_PREFIXES: [&[u8]; 5] = [b"$JS.", b"$SYS.", b"$NRG.", b"$MQTT.", b"_R_."];

/// Whether messages on `subject` get no sender header, even if a wildcard lists it.
#[must_use]
pub fn has_no_sender(subject: &[u8]) -> bool {
    PROTOCOL_PREFIXES.iter().any(|prefix| subject.starts_with(prefix))
}

/// For an import that turns `subject` into `renamed`, returns the source subjects whose messages may arrive on `listed`.
/// If the two differ, that is all of `subject`.
fn source_of(listed: &Filter, subject: &str, renamed: &str) -> Option<Vec<u8>> {
    let overlap = intersection(listed.as_bytes(), renamed.as_bytes())?;
    Some(if subject == renamed {
        overlap
    } else {
        subject.into()
    })
}

fn add_missing(list: &mut Vec<Filter>, subjects: &[Vec<u8>]) {
    for filter in subjects.iter().filter_map(|subject| Filter::parse(subject).ok()) {
        if !list.contains(&filter) {
            list.push(filter);
        }
    }
}

impl Links {
    /// Adds to `subjects` every account whose messages can reach one of its accounts through imports. `mappings` returns an
    /// account's subject mappings, which also apply to requests from other accounts.
    pub fn extend_sender_subjects<'a>(
        &self,
        subjects: &mut SenderSubjects,
        mappings: impl Fn(&str) -> &'a [Mapping],
    ) {
        let mut has_changed = true;
        while std::mem::take(&mut has_changed) {
            for (account, needed) in self.needed_sender_subjects(subjects, &mappings) {
                let known = subjects.get(account).map(Vec::len);
                let list = subjects.entry(account.to_owned()).or_default();
                add_missing(list, &needed);
                has_changed |= known != Some(list.len());
            }
        }
    }

    /// The accounts that are one import away from those in `subjects`, each with the subjects that it has to list.
    fn needed_sender_subjects<'a>(
        &self,
        subjects: &SenderSubjects,
        mappings: &impl Fn(&str) -> &'a [Mapping],
    ) -> Vec<(&str, Vec<Vec<u8>>)> {
        let mut needed = Vec::new();
        for (importer, linked) in &self.accounts {
            if let Some(list) = subjects.get(importer) {
                for import in &linked.streams {
                    let source = |listed| source_of(listed, &import.subject, &import.local);
                    needed.push((&*import.account, list.iter().filter_map(source).collect()));
                }
                // A service's responses get no sender header, but its account must remove forged ones.
                needed.extend(
                    linked
                        .services
                        .iter()
                        .map(|import| (&*import.account, Vec::new())),
                );
            }
            for import in &linked.services {
                let Some(list) = subjects.get(&import.account) else {
                    continue;
                };
                let source = |listed| source_of(listed, &import.local, &import.subject);
                let mut sources: Vec<_> = list.iter().filter_map(source).collect();
                // A mapping may lead to any listed subject.
                let is_mapped = |mapping: &Mapping| collides(mapping.source(), import.subject.as_bytes());
                if !list.is_empty() && mappings(&import.account).iter().any(is_mapped) {
                    sources.push(import.local.clone().into_bytes());
                }
                needed.push((importer, sources));
            }
        }
        needed
    }
}
