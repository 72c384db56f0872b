//! Validates the claims of an account JWT. The error texts are those of nats-io/jwt.

mod sharing;

use std::collections::BTreeMap;

use natterjack_subject::transform::account::AccountFunctions;
use natterjack_subject::transform::{Mapping, Transform};
use natterjack_subject::{is_literal, is_valid_subject};

use super::account::{AccountClaims, CalloutClaims, TraceClaims, WeightedSubject};
use super::rules::SubjectClaims;
use crate::nkey;

/// Maximum length of a description or URL, in bytes.
const INFO_BYTES_MAX: usize = 8 * 1024;

/// Returns all validation errors in the claims of the account `key`.
pub(super) fn issues(key: &str, account: &AccountClaims) -> Vec<String> {
    let mut errors = Vec::new();
    sharing::imports(&account.imports, key, &mut errors);
    sharing::exports(&account.exports, &mut errors);
    let default = &account.default_permissions;
    permissions(&default.publish, &default.subscribe, &mut errors);
    for (source, destinations) in &account.mappings {
        weights(source, destinations, &mut errors);
    }
    callout(&account.callout, &mut errors);
    if let Some(claims) = &account.trace {
        trace(claims, &mut errors);
    }
    limits(account, &mut errors);
    for (key, scope) in account
        .signing_keys
        .iter()
        .filter(|(key, _)| !nkey::is_account(key))
    {
        errors.push(match scope {
            Some(_) => format!("{key} is not an account public key"),
            None => format!("{key:?} is not a valid account signing key"),
        });
    }
    info(&account.description, &account.info_url, &mut errors);
    let traffic = &account.cluster_traffic;
    if !["", "system", "owner"].contains(&traffic.as_str()) {
        errors.push(format!("unknown cluster traffic option: {traffic:?}"));
    }
    errors
}

/// Validates a subject by the rules of nats-io/jwt. They accept `a.>.b`; an entry with such a subject is ignored later.
fn subject(text: &str, errors: &mut Vec<String>) {
    if text.is_empty() {
        errors.push("subject cannot be empty".to_owned());
    }
    let faults = [
        (text.contains(' '), "have spaces"),
        (
            text.starts_with('.') || text.ends_with('.'),
            "start or end with a `.`",
        ),
        (text.contains(".."), "contain consecutive `.`"),
    ];
    for (_, fault) in faults.into_iter().filter(|(applies, _)| *applies) {
        errors.push(format!("subject {text:?} cannot {fault}"));
    }
}

/// Checks the permissions of a user, or an account's default ones.
pub(super) fn permissions(publish: &SubjectClaims, subscribe: &SubjectClaims, errors: &mut Vec<String>) {
    for (claims, allows_queues) in [(subscribe, true), (publish, false)] {
        for entry in claims.allow.iter().chain(&claims.deny) {
            let parts = entry.split(' ').count();
            if parts > 2 {
                errors.push(format!("Permission Subject \"{entry}\" contains too many spaces"));
                continue;
            }
            entry.split(' ').for_each(|part| subject(part, errors));
            if parts == 2 && !allows_queues {
                errors.push(format!(
                    "Permission Subject \"{entry}\" is not allowed to contain queue"
                ));
            }
        }
    }
}

fn info(description: &str, url: &str, errors: &mut Vec<String>) {
    if description.len() > INFO_BYTES_MAX {
        errors.push("Description is too long".to_owned());
    }
    if url.len() > INFO_BYTES_MAX {
        errors.push("Info URL is too long".to_owned());
    }
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let has_host = rest.starts_with(|first| !"/:?#".contains(first));
    if !url.is_empty() && (scheme.is_empty() || !has_host) {
        errors.push("error parsing info url: no hostname or scheme".to_owned());
    }
}

fn trace(trace: &TraceClaims, errors: &mut Vec<String>) {
    let (dest, mut faults) = (&trace.dest, Vec::new());
    subject(dest, &mut faults);
    errors.extend(
        faults
            .first()
            .map(|fault| format!("the account Trace.Destination {fault}")),
    );
    if !is_literal(dest.as_bytes()) {
        errors.push(format!(
            "the account Trace.Destination subject {dest:?} is not a valid publish subject"
        ));
    }
    if !(0..=100).contains(&trace.sampling) {
        errors.push(format!(
            "the account Trace.Sampling value '{}' is not valid, should be in the range [1..100]",
            trace.sampling
        ));
    }
}

/// Checks the subjects and weights of a mapping, but not its transforms.
fn weights(source: &str, destinations: &[WeightedSubject], errors: &mut Vec<String>) {
    subject(source, errors);
    let mut totals: BTreeMap<&str, u64> = BTreeMap::new();
    for to in destinations {
        subject(&to.subject, errors);
        if to.weight > 100 {
            errors.push(format!(
                "Mapping {source:?} has a weight {} that exceeds 100",
                to.weight
            ));
        }
        *totals.entry(&to.cluster).or_default() += u64::from(to.percent());
    }
    for (cluster, _) in totals.into_iter().filter(|(_, total)| *total > 100) {
        let in_cluster = match cluster {
            "" => String::new(),
            name => format!(" in cluster {name:?}"),
        };
        errors.push(format!(
            "Mapping {source:?}{in_cluster} exceeds 100% among all of it's weighted to mappings"
        ));
    }
}

fn callout(callout: &CalloutClaims, errors: &mut Vec<String>) {
    let (users, accounts) = (&callout.auth_users, &callout.allowed_accounts);
    if users.is_empty() && !accounts.is_empty() {
        errors.push("External authorization cannot have accounts without users specified".to_owned());
    }
    for user in users.iter().filter(|key| !nkey::is_user(key)) {
        errors.push(format!("AuthUser {user:?} is not a valid user public key"));
    }
    for account in accounts {
        if account == "*" && accounts.len() > 1 {
            errors.push("AllowedAccounts can only be a list of accounts or \"*\"".to_owned());
        } else if account != "*" && !nkey::is_account(account) {
            errors.push(format!("Account {account:?} is not a valid account public key"));
        }
    }
    let xkey = &callout.xkey;
    if !xkey.is_empty() && !nkey::is_curve(xkey) {
        errors.push(format!("XKey {xkey:?} is not a valid public xkey"));
    }
}

fn limits(account: &AccountClaims, errors: &mut Vec<String>) {
    let limits = &account.limits;
    let exceeds = |count: usize, max: i64| max != -1 && i64::try_from(count).is_ok_and(|n| n > max);
    if limits.tiers.contains_key("") {
        errors.push("Tiered JetStream Limits can not contain a blank \"\" tier name".to_owned());
    }
    if exceeds(account.imports.len(), limits.imports) {
        errors.push("the account contains more imports than allowed by the operator".to_owned());
    }
    if exceeds(account.exports.len(), limits.exports) {
        errors.push("the account contains more exports than allowed by the operator".to_owned());
    }
    let mut exports = account.exports.iter();
    if limits.exports != -1
        && !limits.wildcards
        && exports.any(|export| !is_literal(export.subject.as_bytes()))
    {
        errors.push("the account contains wildcard exports that are not allowed by the operator".to_owned());
    }
}

/// Builds the mapping of the account `key` from `source` to `destinations`.
pub(super) fn mapping(key: &str, source: &str, destinations: &[WeightedSubject]) -> Result<Mapping, String> {
    let mut destinations: Vec<_> = destinations
        .iter()
        .map(|to| (to.subject.clone(), to.percent(), to.cluster.clone()))
        .collect();
    let mut source = source.to_owned();
    let subjects = destinations.iter_mut().map(|(to, ..)| to).chain([&mut source]);
    let expanded = AccountFunctions::of(key).expand_all(subjects);
    expanded.map_err(|error| format!("mapping {source:?}: {error}"))?;
    if !is_valid_subject(source.as_bytes()) {
        return Err(format!("mapping {source:?}: invalid subject"));
    }
    for (to, ..) in &destinations {
        Transform::new(&source, to).map_err(|error| format!("mapping {source:?} -> {to:?}: {error}"))?;
    }
    Mapping::new(&source, &destinations).map_err(|error| format!("mapping {source:?}: {error}"))
}
