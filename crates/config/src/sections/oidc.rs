//! Reads `authorization.oidc`. The keys are in `table/access/oidc.rs`.
//!
//! Unlike nats-server's blocks, these accept no unknown key as a variable, and no empty value as an absent one: either
//! could give a token more rights than was meant.

use std::collections::HashSet;
use std::ops::RangeInclusive;

use natterjack_auth::oidc::{
    Algorithm, Claim, ClaimValue, GrantTemplates, LoginRule, PermissionTemplates, RulePermissions,
    SubjectTemplates, Template, Url,
};
use natterjack_auth::{GLOBAL_ACCOUNT, Rule};
use natterjack_conf::{Kind, Value};

use super::authorization;
use crate::loader::walk::Diagnostics;
use crate::options::Options;
use crate::security::oidc::{KeySource, OidcProvider};
use crate::table::Section;
use crate::table::access::grants;
use crate::table::access::oidc::{PROVIDER, RULE};

/// Reads the list of providers. `options` has the accounts that their rules may name.
pub(crate) fn read(value: &Value, options: &Options, f: &mut Diagnostics) -> Vec<OidcProvider> {
    let (mut providers, mut names, mut issuers) = (Vec::new(), HashSet::new(), HashSet::new());
    for item in list("oidc", value, f) {
        let Some(mut provider) = block(&PROVIDER, item, f) else {
            continue;
        };
        if let Some(problem) = provider.problem() {
            f.error(item, format!("oidc: {problem}"));
            continue;
        }
        let tokens = &mut provider.tokens;
        if !names.insert(tokens.name.clone()) {
            f.error(item, format!("oidc: duplicate name {:?}", tokens.name));
        }
        if !issuers.insert(tokens.issuer.clone()) {
            f.error(item, format!("oidc: duplicate issuer {:?}", tokens.issuer));
        }
        for rule in &mut tokens.rules {
            resolve_account(rule, options, item, f);
        }
        providers.push(provider);
    }
    providers
}

/// Checks that the account of `rule` exists, and gives a rule without permissions the account's defaults.
fn resolve_account(rule: &mut LoginRule, options: &Options, at: &Value, f: &mut Diagnostics) {
    let defaults = match options
        .accounts
        .iter()
        .find(|account| account.name == rule.account)
    {
        Some(account) => &account.default_permissions,
        None if rule.account == GLOBAL_ACCOUNT => &options.authorization.default_permissions,
        None => {
            return f.error(
                at,
                format!("oidc: the account {:?} of a rule is not configured", rule.account),
            );
        }
    };
    if let RulePermissions::Defaults(permissions) = &mut rule.permissions {
        let lists = defaults.iter().flat_map(|all| [&all.publish, &all.subscribe]);
        let mut rules = lists.flat_map(|list| list.allow.iter().flatten().chain(&list.deny));
        if rules.any(|rule| rule.subject.as_bytes().windows(2).any(|pair| pair == b"{{")) {
            f.error(
                at,
                "oidc: default_permissions cannot have templates; move them into the rule's permissions",
            );
        }
        permissions.clone_from(defaults);
    }
}

fn list<'a>(key: &str, value: &'a Value, f: &mut Diagnostics) -> &'a [Value] {
    let items = value.as_list().unwrap_or_default();
    if items.is_empty() {
        f.error(
            value,
            format!("{key} must be a list of one or more blocks: [ {{ … }} ]"),
        );
    }
    items
}

/// The entries of a block, or an error if `value` is not a block.
fn fields<'a>(
    value: &'a Value,
    f: &mut Diagnostics,
) -> impl Iterator<Item = (&'a String, &'a Value)> + use<'a> {
    if value.as_map().is_none() {
        f.mismatch(value, "map[string]interface {}");
    }
    value.as_map().into_iter().flatten()
}

fn unknown(name: &str, value: &Value, f: &mut Diagnostics) {
    f.error(value, format!("oidc: unknown field {name:?}"));
}

/// Returns `None` after an error.
fn block<T: Default>(section: &Section<T>, value: &Value, f: &mut Diagnostics) -> Option<T> {
    let (mut read, errors) = (T::default(), f.errors.len());
    for (name, value) in fields(value, f) {
        if !section.read(name, value, &mut read, f) {
            unknown(name, value, f);
        }
    }
    (f.errors.len() == errors).then_some(read)
}

/// The items of a list, or a single value. An empty list is an error.
fn one_or_more<'a>(key: &str, value: &'a Value, f: &mut Diagnostics) -> &'a [Value] {
    let items = value.as_list().unwrap_or_else(|| std::slice::from_ref(value));
    if items.is_empty() {
        f.error(value, format!("oidc: {key} must not be empty"));
    }
    items
}

pub(crate) fn text(key: &str, value: &Value, f: &mut Diagnostics) -> Option<String> {
    let text = f.text(value)?;
    if text.is_empty() {
        f.error(value, format!("oidc: {key} must not be empty"));
    }
    Some(text)
}

pub(crate) fn texts(key: &str, value: &Value, f: &mut Diagnostics) -> Vec<String> {
    let items = one_or_more(key, value, f).iter();
    items.filter_map(|item| text(key, item, f)).collect()
}

pub(crate) fn name(value: &Value, f: &mut Diagnostics) -> Option<String> {
    let name = text("name", value, f)?;
    if !name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    {
        f.error(value, "oidc: name may contain only letters, digits, - and _");
    }
    Some(name)
}

pub(crate) fn url(value: &Value, f: &mut Diagnostics) -> Option<Url> {
    let url = Url::parse(&f.text(value)?);
    if url.is_none() {
        f.error(
            value,
            "oidc: jwks_url must be an https URL; http is allowed only on loopback",
        );
    }
    url
}

pub(crate) fn set_key_source(
    provider: &mut OidcProvider,
    source: Option<KeySource>,
    at: &Value,
    f: &mut Diagnostics,
) {
    if provider.keys != KeySource::Discovery {
        f.error(at, "oidc: jwks_url and jwks_file cannot be combined");
    }
    crate::table::set(&mut provider.keys, source);
}

/// Reads a duration of whole seconds within `range`.
pub(crate) fn seconds(
    key: &str,
    value: &Value,
    range: RangeInclusive<u32>,
    f: &mut Diagnostics,
) -> Option<u32> {
    let ns = f.own_duration(key, value)?;
    let seconds = u32::try_from(ns / 1_000_000_000).ok();
    let seconds = seconds.filter(|seconds| ns % 1_000_000_000 == 0 && range.contains(seconds));
    if seconds.is_none() {
        let (min, max) = range.into_inner();
        f.error(
            value,
            format!("oidc: {key} must be whole seconds from {min} to {max}"),
        );
    }
    seconds
}

pub(crate) fn algorithms(value: &Value, f: &mut Diagnostics) -> Vec<Algorithm> {
    let mut algorithms = Vec::new();
    for name in texts("algorithms", value, f) {
        match Algorithm::parse(&name) {
            Some(algorithm) => algorithms.push(algorithm),
            None => {
                let known = Algorithm::ALL.map(|(_, name)| name).join(", ");
                f.error(value, format!("oidc: algorithm {name:?} is not one of {known}"));
            }
        }
    }
    algorithms
}

pub(crate) fn claim(name: &str, at: &Value, f: &mut Diagnostics) -> Option<Claim> {
    let claim = Claim::parse(name);
    if claim.is_none() {
        f.error(
            at,
            format!("oidc: {name:?} is neither the name of a claim nor a JSON pointer"),
        );
    }
    claim
}

pub(crate) fn rules(value: &Value, f: &mut Diagnostics) -> Vec<LoginRule> {
    let mut rules = Vec::new();
    for item in list("oidc: rules", value, f) {
        match block(&RULE, item, f) {
            Some(rule) if rule.account.is_empty() => f.error(item, "oidc: a rule needs an account"),
            rule => rules.extend(rule),
        }
    }
    rules
}

/// Reads `match`.
pub(crate) fn conditions(value: &Value, rule: &mut LoginRule, f: &mut Diagnostics) {
    for (name, value) in fields(value, f) {
        let mut values = Vec::new();
        for item in one_or_more(name, value, f) {
            match &item.kind {
                Kind::Text(text) if matches!(name.as_str(), "scope" | "scp") && text.contains(' ') => {
                    f.error(item, format!("oidc: {name} is matched word by word, so {text:?} never matches"));
                }
                Kind::Text(text) => values.push(ClaimValue::Text(text.clone())),
                Kind::Integer(number) => values.push(ClaimValue::Integer(*number)),
                Kind::Bool(flag) => values.push(ClaimValue::Flag(*flag)),
                _ => f.error(
                    item,
                    format!(
                        "oidc: {name} must match strings, integers or booleans; name a nested claim as \"/outer/inner\""
                    ),
                ),
            }
        }
        if let Some(claim) = claim(name, value, f) {
            rule.require(claim, values);
        }
    }
}

pub(crate) fn permissions(value: &Value, f: &mut Diagnostics) -> PermissionTemplates {
    let mut permissions = PermissionTemplates::default();
    for (name, value) in fields(value, f) {
        match name.to_lowercase().as_str() {
            "publish" | "pub" | "import" => permissions.publish = subjects(value, false, f),
            "subscribe" | "sub" | "export" => permissions.subscribe = subjects(value, true, f),
            "allow_responses" | "publish_allow_responses" => {
                permissions.responses = authorization::responses(value, f);
            }
            "streams" | "buckets" | "objects" | "private_inbox" => {}
            _ => unknown(name, value, f),
        }
    }
    // As for a configured user, response permissions leave only the subjects that are listed.
    if permissions.responses.is_some() {
        permissions.publish.allow.get_or_insert_default();
    }
    permissions.grants = grant_templates(value, f);
    permissions
}

/// Reads the grants of the permissions block `value`.
fn grant_templates(value: &Value, f: &mut Diagnostics) -> GrantTemplates {
    let sample = |text: &str| {
        Template::parse(text)
            .map(|template| template.sample())
            .map_err(|error| error.to_string())
    };
    GrantTemplates::parse(&grants::read(value, sample, f)).unwrap_or_else(|error| {
        f.error(value, format!("oidc: grant: {error}"));
        GrantTemplates::default()
    })
}

/// Reads publish or subscribe permissions. `queues` allows a queue group after each subject.
fn subjects(value: &Value, queues: bool, f: &mut Diagnostics) -> SubjectTemplates {
    let mut subjects = SubjectTemplates::default();
    let Some(map) = value.as_map() else {
        subjects.allow = Some(templates(value, queues, f));
        return subjects;
    };
    for (name, value) in map {
        match name.to_lowercase().as_str() {
            "allow" => subjects.allow = Some(templates(value, queues, f)),
            "deny" => subjects.deny.extend(templates(value, queues, f)),
            _ => unknown(name, value, f),
        }
    }
    subjects
}

fn templates(value: &Value, queues: bool, f: &mut Diagnostics) -> Vec<Template> {
    if value.as_list().is_some_and(<[Value]>::is_empty) {
        f.error(
            value,
            "oidc: a list of subjects must not be empty; to allow nothing, write { deny: \">\" }",
        );
        return Vec::new();
    }
    let is_valid = |template: &Template| {
        Rule::parse(&template.sample()).is_ok_and(|rule| queues || rule.queue.is_none())
    };
    let mut templates = Vec::new();
    for text in texts("a subject", value, f) {
        match Template::parse(&text) {
            Ok(template) if is_valid(&template) => templates.push(template),
            Ok(_) => f.error(value, format!("oidc: subject {text:?} is not a valid subject")),
            Err(error) => f.error(value, format!("oidc: subject {text:?}: {error}")),
        }
    }
    templates
}

#[cfg(test)]
mod tests;
