//! Validates imports against exports, with nats-server's order, rules and error texts.

use std::collections::{BTreeMap, BTreeSet};

use natterjack_subject::routable::Routable;
use natterjack_subject::{collides, is_literal, is_subset, is_valid_subject};

use super::export::find_export;
use super::transform::{
    inverse_transform, reversible_transform, service_transform, with_placeholders, with_wildcards,
};
use super::{Draft, Export, Import, Kind, Linked, Links, ServiceImport, StreamImport};

/// Maximum number of (account, subject) pairs that cycle detection visits.
const DEPTH_MAX: usize = 1024;
const INVALID: &str = "sublist: invalid subject";

/// The accounts resolved so far, by name.
type Accounts = BTreeMap<String, Linked>;

/// An import, as an edge of the graph that is searched for cycles.
#[derive(Clone, Copy)]
struct ImportEdge<'a> {
    /// The exporting account.
    account: &'a str,
    /// The subject that may close the cycle.
    reached: &'a str,
    /// The subject with which the search continues.
    next_subject: &'a str,
}

impl Links {
    /// Validates the exports and imports of all accounts.
    ///
    /// # Errors
    /// All errors, with nats-server's texts.
    pub fn check(drafts: &[Draft]) -> Result<Self, Vec<String>> {
        let (links, errors) = Self::gather(drafts);
        if errors.is_empty() { Ok(links) } else { Err(errors) }
    }

    /// Like [`Links::check`], but skips invalid entries and returns their errors along with the result.
    #[must_use]
    pub fn gather(drafts: &[Draft]) -> (Self, Vec<String>) {
        let mut errors = Vec::new();
        let mut accounts: Accounts = drafts
            .iter()
            .map(|draft| (draft.account.clone(), Linked::default()))
            .collect();
        for kind in [Kind::Stream, Kind::Service] {
            for draft in drafts {
                for export in draft.exports.iter().filter(|export| export.kind == kind) {
                    add_export(&mut accounts, &draft.account, export, &mut errors);
                }
            }
        }
        for kind in [Kind::Stream, Kind::Service] {
            for draft in drafts {
                for import in draft.imports.iter().filter(|import| import.kind == kind) {
                    errors.extend(add_import(&mut accounts, &draft.account, import).err());
                }
            }
        }
        accounts.retain(|_, linked| *linked != Linked::default());
        (Self { accounts }, errors)
    }
}

fn add_export(accounts: &mut Accounts, owner: &str, export: &Export, errors: &mut Vec<String>) {
    let name = export.kind.name();
    let mut known = export.clone();
    known.accounts.retain(|allowed| {
        let is_known = accounts.contains_key(allowed);
        if !is_known {
            errors.push(format!("{allowed:?} account not defined for {name} export"));
        }
        is_known
    });
    if !export.has_valid_position() {
        errors.push(format!(
            "Error adding {name} export {:?}: {INVALID}",
            export.subject
        ));
        return;
    }
    let latency = export.latency.as_ref();
    if let Some(latency) = latency.filter(|latency| Routable::literal(&latency.subject).is_err()) {
        errors.push(format!(
            "Error adding service latency sampling for {:?} on subject {:?}: invalid publish subject",
            export.subject, latency.subject
        ));
    }
    let Some(linked) = accounts.get_mut(owner) else {
        return;
    };
    let same = |other: &&mut Export| other.kind == export.kind && other.subject == export.subject;
    match linked.exports.iter_mut().find(same) {
        // Keep the accounts allowed earlier: repeating an export must not make it public.
        Some(existing) => {
            if known.accounts.is_empty() && known.token_position == 0 {
                known.token_position = existing.token_position;
            }
            known.accounts.splice(0..0, existing.accounts.drain(..));
            *existing = known;
        }
        None => linked.exports.push(known),
    }
}

fn add_import(accounts: &mut Accounts, owner: &str, import: &Import) -> Result<(), String> {
    let (name, subject) = (import.kind.name(), &import.subject);
    if !accounts.contains_key(&import.account) {
        return Err(format!(
            "{:?} account not defined for {name} import",
            import.account
        ));
    }
    let failed = |reason: String| format!("Error adding {name} import {subject:?}: {reason}");
    match import.kind {
        Kind::Stream => {
            let stream = resolve_stream_import(accounts, owner, import).map_err(failed)?;
            accounts.entry(owner.to_owned()).or_default().streams.push(stream);
        }
        Kind::Service => {
            let service = resolve_service_import(accounts, owner, import).map_err(failed)?;
            accounts
                .entry(owner.to_owned())
                .or_default()
                .services
                .push(service);
        }
    }
    Ok(())
}

/// The subject of a stream import in the importing account.
fn local_subject(import: &Import) -> Result<String, String> {
    if import.prefix.is_empty() {
        let named = if import.to.is_empty() {
            &import.subject
        } else {
            &import.to
        };
        return Ok(named.clone());
    }
    if !is_literal(import.prefix.as_bytes()) {
        return Err("stream import prefix can not contain wildcard tokens".into());
    }
    let dot = if import.prefix.ends_with('.') { "" } else { "." };
    Ok(format!("{}{dot}{}", import.prefix, import.subject))
}

fn resolve_stream_import(accounts: &Accounts, owner: &str, import: &Import) -> Result<StreamImport, String> {
    let local = local_subject(import)?;
    let (account, subject) = (&import.account, &import.subject);
    let exports = accounts.get(account).map_or(&[][..], |linked| &linked.exports);
    if find_export(exports, Kind::Stream, owner, subject).is_none() {
        return Err("stream import not authorized".into());
    }
    for name in [&local, subject] {
        find_cycle(accounts, Kind::Stream, owner, account, name)?;
    }
    let mut transforms = None;
    if local != *subject && !is_literal(subject.as_bytes()) {
        let to_local = reversible_transform(subject, &local).map_err(|reason| {
            format!(
                "failed to create mapping transform for stream import subject from {subject:?} to {local:?}: {reason}"
            )
        })?;
        transforms = inverse_transform(subject, &local).map(|to_exporter| (to_local, to_exporter));
    }
    let existing = accounts.get(owner).map_or(&[][..], |linked| &linked.streams);
    if existing
        .iter()
        .any(|other| other.account == *account && other.subject == *subject)
    {
        return Err("stream import already exists".into());
    }
    Ok(StreamImport {
        account: account.clone(),
        subject: subject.clone(),
        local: if transforms.is_some() {
            with_wildcards(&local)
        } else {
            local
        },
        allow_trace: import.allow_trace,
        transforms,
    })
}

fn resolve_service_import(
    accounts: &Accounts,
    owner: &str,
    import: &Import,
) -> Result<ServiceImport, String> {
    let (account, subject) = (&import.account, &import.subject);
    let mut local = if import.to.is_empty() {
        subject.clone()
    } else {
        import.to.clone()
    };
    if !is_valid_subject(local.as_bytes()) || !is_valid_subject(subject.as_bytes()) {
        return Err(INVALID.into());
    }
    let exports = accounts.get(account).map_or(&[][..], |linked| &linked.exports);
    let export = find_export(exports, Kind::Service, owner, subject)
        .ok_or("service import not authorized")?
        .clone();
    let has_wildcards = !is_literal(subject.as_bytes());
    let local_filter = if has_wildcards {
        with_wildcards(&local)
    } else {
        local.clone()
    };
    find_cycle(accounts, Kind::Service, owner, account, &local_filter)?;
    let mut transform = None;
    if has_wildcards && local != *subject {
        let failed = |reason: String| {
            format!(
                "failed to create mapping transform for service import subject from {local:?} to {subject:?}: {reason}"
            )
        };
        reversible_transform(subject, &with_placeholders(&local)).map_err(failed)?;
        transform = service_transform(subject, &local);
        local = local_filter;
    }
    Ok(ServiceImport {
        account: account.clone(),
        subject: subject.clone(),
        local,
        export: export.subject,
        share: import.share,
        responses: export.responses,
        threshold_ns: export.threshold_ns,
        latency: export.latency,
        allow_trace: export.allow_trace,
        transform,
    })
}

/// Follows the imports of `account` that overlap `subject`, and fails if they lead back to `owner`.
fn find_cycle(
    accounts: &Accounts,
    kind: Kind,
    owner: &str,
    account: &str,
    subject: &str,
) -> Result<(), String> {
    let mut seen = BTreeSet::from([(account, subject)]);
    let mut stack = vec![(account, subject)];
    while let Some((account, subject)) = stack.pop() {
        if seen.len() >= DEPTH_MAX {
            return Err("search cycle depth exhausted".into());
        }
        let edges = accounts
            .get(account)
            .map(|linked| import_edges(linked, kind, subject));
        for edge in edges.unwrap_or_default() {
            if !collides(subject.as_bytes(), edge.reached.as_bytes()) {
                continue;
            }
            if edge.account == owner {
                return Err("import forms a cycle".into());
            }
            let narrows = is_subset(edge.next_subject.as_bytes(), subject.as_bytes());
            let next = (edge.account, if narrows { edge.next_subject } else { subject });
            if seen.insert(next) {
                stack.push(next);
            }
        }
    }
    Ok(())
}

fn import_edges<'a>(linked: &'a Linked, kind: Kind, subject: &str) -> Vec<ImportEdge<'a>> {
    let covers =
        |export: &Export| export.kind == kind && is_subset(subject.as_bytes(), export.subject.as_bytes());
    match kind {
        // Messages that the account does not export cannot come back.
        Kind::Stream if !linked.exports.iter().any(covers) => Vec::new(),
        Kind::Stream => linked
            .streams
            .iter()
            .map(|stream| ImportEdge {
                account: &stream.account,
                reached: &stream.local,
                next_subject: &stream.local,
            })
            .collect(),
        Kind::Service => linked
            .services
            .iter()
            .map(|service| ImportEdge {
                account: &service.account,
                reached: &service.subject,
                next_subject: &service.local,
            })
            .collect(),
    }
}
