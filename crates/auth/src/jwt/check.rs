//! Checks the claims of an account's token. Texts are those of nats-server's tokens library.

use natterjack_subject::transform::Mapping;
use natterjack_subject::{SubjectIndex, is_literal, is_valid_publish, is_valid_subject};

use super::account::{AccountClaims, CalloutClaims, WeightedSubject};
use super::rules::permissions;
use crate::account::Kind;
use crate::nkey;

/// Everything that is wrong with `account`.
pub(super) fn issues(account: &AccountClaims) -> Vec<String> {
    let mut found = Vec::new();
    limits(account, &mut found);
    let default = &account.default_permissions;
    found.extend(permissions(&default.publish, &default.subscribe, default.responses.as_ref()).err());
    let subjects = account.exports.iter().map(|export| &export.subject);
    for subject in subjects.chain(account.imports.iter().map(|import| &import.subject)) {
        if !is_valid_subject(subject.as_bytes()) {
            found.push(format!("subject {subject:?} is not a valid subject"));
        }
    }
    if account.exports.iter().any(|export| export.kind.is_none()) {
        found.push("invalid export type: \"unknown\"".to_owned());
    }
    found.extend(covered_export(account, Kind::Service, "service"));
    found.extend(covered_export(account, Kind::Stream, "stream"));
    if account.imports.iter().any(|import| import.kind.is_none()) {
        found.push("invalid import type: \"unknown\"".to_owned());
    }
    for (source, destinations) in &account.mappings {
        found.extend(mapping(source, destinations).err());
    }
    for key in account.signing_keys.keys().filter(|key| !nkey::is_account(key)) {
        found.push(format!("{key:?} is not a valid account signing key"));
    }
    callout(&account.callout, &mut found);
    if let Some(trace) = &account.trace {
        let subject = &trace.dest;
        if !is_valid_publish(subject.as_bytes()) {
            found.push(format!(
                "the account Trace.Destination subject {subject:?} is not a valid publish subject"
            ));
        }
        if !(0..=100).contains(&trace.sampling) {
            found.push(format!(
                "the account Trace.Sampling value '{}' is not valid, should be in the range [1..100]",
                trace.sampling
            ));
        }
    }
    found
}

/// Finds an export that another of the same `kind` contains. It would be unclear which one's restrictions apply.
/// Exports that only share some subjects, such as `a.*` and `*.b`, are allowed.
fn covered_export(account: &AccountClaims, kind: Kind, kind_name: &str) -> Option<String> {
    let subjects: Vec<&str> = account
        .exports
        .iter()
        .filter(|export| export.kind == Some(kind) && is_valid_subject(export.subject.as_bytes()))
        .map(|export| export.subject.as_str())
        .collect();
    let index = SubjectIndex::of(subjects.iter().map(|subject| subject.as_bytes()));
    (0..).zip(&subjects).find_map(|(key, subject)| {
        // nats-io/jwt lets a `*` contain a final `>`.
        let compared = match subject.strip_suffix('>') {
            Some(start) if start.is_empty() || start.ends_with('.') => format!("{start}*"),
            _ => (*subject).to_owned(),
        };
        let wider = subjects.get(index.covering(compared.as_bytes(), Some(key))? as usize)?;
        Some(format!(
            "{kind_name} export subject {wider:?} already exports {subject:?}"
        ))
    })
}

fn callout(callout: &CalloutClaims, found: &mut Vec<String>) {
    let (users, accounts) = (&callout.auth_users, &callout.allowed_accounts);
    if users.is_empty() && !accounts.is_empty() {
        found.push("External authorization cannot have accounts without users specified".to_owned());
    }
    for user in users.iter().filter(|key| !nkey::is_user(key)) {
        found.push(format!("AuthUser {user:?} is not a valid user public key"));
    }
    for account in accounts {
        if account == "*" && accounts.len() > 1 {
            found.push("AllowedAccounts can only be a list of accounts or \"*\"".to_owned());
        } else if account != "*" && !nkey::is_account(account) {
            found.push(format!("Account {account:?} is not a valid account public key"));
        }
    }
    let xkey = &callout.xkey;
    if !xkey.is_empty() && !nkey::is_curve(xkey) {
        found.push(format!("XKey {xkey:?} is not a valid public xkey"));
    }
}

fn limits(account: &AccountClaims, found: &mut Vec<String>) {
    let limits = &account.limits;
    let exceeds = |count: usize, most: i64| most >= 0 && i64::try_from(count).is_ok_and(|n| n > most);
    if !limits.tiers.is_empty() && limits.jetstream != Default::default() {
        found.push("JetStream Limits and tiered JetStream Limits are mutually exclusive".to_owned());
    }
    if limits.tiers.contains_key("") {
        found.push("Tiered JetStream Limits can not contain a blank \"\" tier name".to_owned());
    }
    if exceeds(account.imports.len(), limits.imports) {
        found.push("the account contains more imports than allowed by the operator".to_owned());
    }
    if exceeds(account.exports.len(), limits.exports) {
        found.push("the account contains more exports than allowed by the operator".to_owned());
    }
    let mut exports = account.exports.iter();
    if limits.exports >= 0
        && !limits.wildcards
        && exports.any(|export| !is_literal(export.subject.as_bytes()))
    {
        found.push("the account contains wildcard exports that are not allowed by the operator".to_owned());
    }
}

/// The mapping that `destinations` of `source` are.
pub(super) fn mapping(source: &str, destinations: &[WeightedSubject]) -> Result<Mapping, String> {
    if !is_valid_subject(source.as_bytes()) {
        return Err(format!("mapping {source:?}: invalid subject"));
    }
    let all = |weight| if weight == 0 { 100 } else { weight };
    let destinations: Vec<_> = destinations
        .iter()
        .map(|to| (to.subject.clone(), all(to.weight), to.cluster.clone()))
        .collect();
    Mapping::new(source, &destinations).map_err(|error| format!("mapping {source:?}: {error}"))
}
