//! Validates the exports and imports of an account JWT, each by itself. `links.rs` matches them between accounts.

use std::collections::BTreeMap;

use natterjack_subject::{SubjectIndex, is_literal, is_subset, is_valid_subject};

use super::{info, subject};
use crate::account::Kind;
use crate::jwt::account::{Activation, ExportClaims, ImportClaims};
use crate::jwt::token::{Claims, decode};
use crate::nkey;

fn kind_name(kind: Option<Kind>) -> &'static str {
    kind.map_or("unknown", Kind::name)
}

/// Replaces a final `>` with `*` before a containment check, because nats-io/jwt lets a `*` contain a final `>`.
fn normalize_final_wildcard(subject: &str) -> String {
    match subject.strip_suffix('>') {
        Some(start) if start.is_empty() || start.ends_with('.') => format!("{start}*"),
        _ => subject.to_owned(),
    }
}

/// Finds a subject that another contains, and returns the positions of the wider and the narrower one. Subjects that only
/// intersect, such as `a.*` and `*.b`, do not count.
fn find_contained(subjects: &[impl AsRef<str>]) -> Option<(usize, usize)> {
    let valid = || {
        let all = (0..).zip(subjects.iter().map(AsRef::as_ref));
        all.filter(|(_, subject)| is_valid_subject(subject.as_bytes()))
    };
    let mut index = SubjectIndex::default();
    valid().for_each(|(key, subject)| index.insert(subject.as_bytes(), key));
    valid().find_map(|(key, subject)| {
        let wider = index.covering(normalize_final_wildcard(subject).as_bytes(), Some(key))?;
        Some((wider as usize, key as usize))
    })
}

pub(super) fn exports(exports: &[ExportClaims], errors: &mut Vec<String>) {
    for entry in exports {
        export(entry, errors);
    }
    for kind in [Kind::Service, Kind::Stream] {
        let of_kind = exports.iter().filter(|export| export.kind == Some(kind));
        let subjects: Vec<_> = of_kind.map(|export| &export.subject).collect();
        if let Some((wider, narrower)) = find_contained(&subjects) {
            let (kind, wider, narrower) = (kind.name(), subjects[wider], subjects[narrower]);
            errors.push(format!(
                "{kind} export subject {wider:?} already exports {narrower:?}"
            ));
        }
    }
}

fn export(export: &ExportClaims, errors: &mut Vec<String>) {
    let is_service = export.kind == Some(Kind::Service);
    match export.kind {
        None => errors.push("invalid export type: \"unknown\"".to_owned()),
        Some(Kind::Stream) => {
            if let Some(responses) = export.responses {
                let name = responses.name().replace("Streamed", "Stream");
                errors.push(format!("invalid response type for stream: {name:?}"));
            }
            if export.allow_trace {
                errors.push("AllowTrace only valid for service export".to_owned());
            }
        }
        Some(Kind::Service) => {}
    }
    if let Some(latency) = &export.latency {
        if !is_service {
            errors.push("latency tracking only permitted for services".to_owned());
        }
        subject(&latency.results, errors);
        if !is_literal(latency.results.as_bytes()) {
            errors.push("results subject can not contain wildcards".to_owned());
        }
    }
    if export.threshold_ns < 0 {
        errors.push("negative response threshold is invalid".to_owned());
    } else if export.threshold_ns > 0 && !is_service {
        errors.push("response threshold only valid for services".to_owned());
    }
    subject(&export.subject, errors);
    errors.extend(token_position(export));
    info(&export.description, &export.info_url, errors);
}

fn token_position(export: &ExportClaims) -> Option<String> {
    let (position, subject) = (export.token_position, &export.subject);
    Some(match subject.split('.').nth(position.checked_sub(1)?) {
        Some("*") => return None,
        _ if is_literal(subject.as_bytes()) => {
            format!("Account Token Position can only be used with wildcard subjects: {subject}")
        }
        None => format!("Account Token Position {position} exceeds length of subject '{subject}'"),
        Some(token) => {
            format!("Account Token Position {position} matches '{token}' but must match a * in: {subject}")
        }
    })
}

/// The number in a token such as `$2`.
fn reference(token: &str) -> Option<usize> {
    token.strip_prefix('$')?.parse().ok()
}

pub(super) fn imports(imports: &[ImportClaims], importer: &str, errors: &mut Vec<String>) {
    let mut services: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for entry in imports {
        import(entry, importer, errors);
        if entry.kind == Some(Kind::Service) {
            let name = [&entry.to, &entry.local_subject]
                .into_iter()
                .find(|name| !name.is_empty());
            let tokens = name.unwrap_or(&entry.subject).split('.');
            let tokens: Vec<_> = tokens
                .map(|token| reference(token).map_or(token, |_| "*"))
                .collect();
            services.entry(&entry.account).or_default().push(tokens.join("."));
        }
    }
    for (account, subjects) in services {
        if let Some((a, b)) = find_contained(&subjects) {
            let (later, earlier) = (&subjects[a.max(b)], &subjects[a.min(b)]);
            errors.push(format!(
                "overlapping subject namespace for {later:?} and {earlier:?} in same account {account:?}"
            ));
        }
    }
}

fn import(import: &ImportClaims, importer: &str, errors: &mut Vec<String>) {
    let (name, is_service) = (&import.subject, import.kind == Some(Kind::Service));
    if import.kind.is_none() {
        errors.push("invalid import type: \"unknown\"".to_owned());
    }
    if is_service && import.allow_trace {
        errors.push("AllowTrace only valid for stream import".to_owned());
    }
    if import.account.is_empty() {
        errors.push("account to import from is not specified".to_owned());
    }
    subject(name, errors);
    if !import.local_subject.is_empty() {
        renaming(name, &import.local_subject, errors);
        if !import.to.is_empty() {
            errors.push("Local Subject replaces To".to_owned());
        }
    }
    if import.share && !is_service {
        errors.push(format!(
            "sharing information (for latency tracking) is only valid for services: {name:?}"
        ));
    }
    if !import.token.is_empty() {
        match decode(&import.token) {
            Ok(token) => activation(&token, import, importer, errors),
            Err(_) => errors.push(format!("import {name:?} contains an invalid activation token")),
        }
    }
}

/// Checks that `local` has a placeholder or wildcard for each wildcard of `from`.
fn renaming(from: &str, local: &str, errors: &mut Vec<String>) {
    subject(local, errors);
    let ends_in_full_wildcard = |subject: &str| subject.rsplit('.').next() == Some(">");
    if ends_in_full_wildcard(from) != ends_in_full_wildcard(local) {
        errors.push("both, renaming subject and subject, need to end or not end in >".to_owned());
    }
    let wildcards = from.split('.').filter(|token| *token == "*").count();
    let mut placeholders = 0;
    for token in local.split('.') {
        match reference(token) {
            Some(n) if n > wildcards => {
                errors.push(format!(
                    "Reference ${n} in {local:?} reference * in {from:?} that do not exist"
                ));
            }
            Some(_) => placeholders += 1,
            None => placeholders += usize::from(token == "*"),
        }
    }
    if placeholders != wildcards {
        errors.push("subject does not contain enough * or reference wildcards $[0-9]".to_owned());
    }
}

/// Checks that the activation `token` matches `import`. Expiry and revocation are not checked here: they disable only
/// the import, not the account.
fn activation(token: &Claims<Activation>, import: &ImportClaims, importer: &str, errors: &mut Vec<String>) {
    let (name, body) = (&import.subject, &token.body);
    if token.issuer != import.account && body.issuer_account != import.account {
        errors.push(format!(
            "activation token doesn't match account for import {name:?}"
        ));
    }
    if token.subject != importer {
        errors.push(format!(
            "activation token doesn't match account it is being included in, {name:?}"
        ));
    }
    if body.kind != import.kind {
        let (given, expected) = (kind_name(body.kind), kind_name(import.kind));
        errors.push(format!(
            "mismatch between token import type {given} and type of import {expected}"
        ));
    }
    subject(&body.subject, errors);
    if !body.issuer_account.is_empty() && !nkey::is_account(&body.issuer_account) {
        errors.push("account_id is not an account public key".to_owned());
    }
    if !is_subset(
        normalize_final_wildcard(import.exported_subject()).as_bytes(),
        body.subject.as_bytes(),
    ) {
        errors.push(format!(
            "activation token import subject {:?} doesn't match import {name:?}",
            body.subject
        ));
    }
}
