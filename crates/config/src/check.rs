//! Validates options before the server starts, beyond what parsing the file checks. The error texts are nats-server's.

use std::collections::BTreeSet;

use natterjack_jsapi::Nanos;
use natterjack_subject::is_valid_subject;
use natterjack_text::go::quote;

use crate::options::Options;
use crate::topology::cluster::{Cluster, Compression};

/// Why a server cannot start with these options.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct StartError(pub String);

/// Returns why `text` is not a valid `host` or `host:port`. An IPv6 host needs brackets.
pub(crate) fn address_error(text: &str) -> Option<&'static str> {
    let (host, rest) = match text.strip_prefix('[').map(|inner| inner.split_once(']')) {
        Some(None) => return Some("missing ']' in address"),
        Some(Some(parts)) => parts,
        None => text.split_at(text.find(':').unwrap_or(text.len())),
    };
    if host.contains(['[', ']']) {
        return Some("unexpected bracket in address");
    }
    match rest.strip_prefix(':') {
        None if rest.is_empty() => None,
        Some(port) if port.contains(':') => Some("too many colons in address"),
        Some(port) if port.trim().parse::<i64>().is_ok() => None,
        _ => Some("invalid port"),
    }
}

/// Checks that a domain is a single subject token.
fn check_domain(name: &str) -> Result<(), StartError> {
    let derived = format!("$JS.{name}.API.>");
    if !name.is_empty() && !is_valid_subject(derived.as_bytes()) {
        let derived = quote(derived);
        let text = format!("invalid domain name: derived {derived} is not a valid subject");
        return Err(StartError(text));
    }
    if name.contains(['.', '*', '>']) {
        return Err(StartError(
            "invalid domain name: may not contain ., * or >".into(),
        ));
    }
    Ok(())
}

/// Checks the accounts of `default_domains`: each exists, has no JetStream of its own, and is not the system account.
fn check_default_domains(options: &Options, has_operators: bool) -> Result<(), StartError> {
    let fail = |text: String| Err(StartError(text));
    let domains = &options.default_domains;
    for (name, domain) in domains.iter().filter(|(name, _)| *name != "$G") {
        let Some(account) = options.accounts.iter().find(|a| a.name == *name) else {
            if has_operators {
                continue;
            }
            let name = quote(name);
            return fail(format!(
                "in non operator mode, `default_js_domain` references non existing account {name}"
            ));
        };
        if account.jetstream.is_some() && !domain.is_empty() {
            let name = quote(name);
            return fail(format!(
                "default_js_domain contains account name {name} with enabled JetStream"
            ));
        }
    }
    let system = match options.system_account.as_str() {
        "" => "$SYS",
        name => name,
    };
    for (name, domain) in domains {
        if name == system {
            let name = quote(name);
            return fail(format!("system account {name} can not be in default_js_domain"));
        }
        if !domain.is_empty() && !is_valid_subject(format!("$JS.{domain}.API.>").as_bytes()) {
            let (name, domain) = (quote(name), quote(domain));
            return fail(format!(
                "default_js_domain contains account {name} with invalid domain name {domain}"
            ));
        }
    }
    Ok(())
}

/// Checks that the `no_auth_user` exists.
pub(crate) fn check_no_auth_user(options: &Options, name: &str) -> Result<(), StartError> {
    let accounts = options.accounts.iter().flat_map(|account| &account.users);
    let mut users = options.authorization.users.iter().chain(accounts).peekable();
    let reason = if users.peek().is_none() {
        "present, but users/nkeys are not defined"
    } else if !users.any(|u| u.name == name || u.nkey.as_deref() == Some(name)) {
        "not present as user or nkey in authorization block or account configuration"
    } else {
        return Ok(());
    };
    Err(StartError(format!("no_auth_user: {} {reason}", quote(name))))
}

/// Checks that every user can log in, and that the `no_auth_user` and the system account exist.
fn check_logins(options: &Options) -> Result<(), StartError> {
    let fail = |text: String| Err(StartError(text));
    // The file parser already rejects this, but flags can introduce it.
    if options.accounts.iter().any(|account| !account.users.is_empty()) {
        if options.authorization.user.is_some() {
            return fail("Can not have a single user/pass and accounts".into());
        } else if options.authorization.token.is_some() {
            return fail("Can not have a token and accounts".into());
        }
    }
    if let Some(name) = &options.no_auth_user {
        check_no_auth_user(options, name)?;
    }
    let system = &options.system_account;
    let known = ["", "$SYS", "$G"].contains(&system.as_str());
    if !known && !options.accounts.iter().any(|account| account.name == *system) {
        return fail("error resolving system account: account missing".into());
    }
    Ok(())
}

/// Validates `options` before the server starts.
///
/// # Errors
/// [`StartError`] for the first problem.
pub fn check(options: &Options) -> Result<(), StartError> {
    // In operator mode accounts need not exist yet, since they can be pushed later.
    let has_operators = options.operators.is_on();
    check_server(options, has_operators)?;
    check_advertised(options)?;
    options.check_oidc()?;
    if options.logging.file.is_none() {
        options.presentation.syslog_address().map_err(StartError)?;
    }
    if let Some(websocket) = &options.websocket {
        websocket.check(options, has_operators)?;
    }
    let (cluster, leafnodes) = (options.cluster.as_ref(), &options.leafnodes);
    let in_cluster = cluster.is_some_and(|cluster| cluster.port != 0);
    let has_leaf_links = leafnodes.port != 0 || !leafnodes.remotes.is_empty();
    let has_gateway = options
        .gateways
        .as_ref()
        .is_some_and(|gateways| gateways.port != 0);
    options
        .mqtt
        .check(options, in_cluster || has_gateway, has_leaf_links)?;
    leafnodes.check(options, has_operators)?;
    if let Some(gateways) = &options.gateways {
        gateways.check(options, cluster, leafnodes.port != 0)?;
    }
    cluster.map_or(Ok(()), |cluster| check_cluster(options, cluster))
}

fn check_cluster(options: &Options, cluster: &Cluster) -> Result<(), StartError> {
    let fail = |text: &str| Err(StartError(text.to_owned()));
    if cluster.name.contains(' ') {
        return fail("cluster name cannot contain spaces");
    }
    if cluster.port == 0 && !cluster.routes.is_empty() {
        return fail("solicited routes require cluster capabilities, e.g. --cluster");
    }
    if cluster.port > i32::from(u16::MAX) || cluster.port < -1 {
        return fail(&format!("cluster: invalid port {}", cluster.port));
    }
    if options.jetstream.enabled && cluster.port != 0 {
        check_clustered_jetstream(options, cluster)?;
    }
    if Compression::parse(&cluster.compression).is_none() {
        let mode = &cluster.compression;
        return fail(&format!("unsupported compression mode {mode:?}"));
    }
    if cluster.pool_size == 0 && !cluster.accounts.is_empty() {
        return fail("pool_size cannot be negative if pinned accounts are specified");
    }
    let mut seen = BTreeSet::new();
    if let Some(name) = cluster.accounts.iter().find(|name| !seen.insert(*name)) {
        return fail(&format!(
            "found duplicate account name {name:?} in pinned accounts list"
        ));
    }
    Ok(())
}

/// Checks the addresses advertised to clients and other servers.
fn check_advertised(options: &Options) -> Result<(), StartError> {
    let addresses = [
        ("ClientAdvertise", Some(&options.client_advertise)),
        (
            "Cluster.Advertise",
            options.cluster.as_ref().map(|block| &block.advertise),
        ),
        (
            "Gateway.Advertise",
            options.gateways.as_ref().map(|block| &block.advertise),
        ),
        ("LeafNode.Advertise", Some(&options.leafnodes.advertise)),
        (
            "Websocket.Advertise",
            options.websocket.as_ref().map(|block| &block.advertise),
        ),
    ];
    for (name, address) in addresses {
        if let Some((address, reason)) = address.and_then(|text| Some((text, address_error(text)?))) {
            return Err(StartError(format!(
                "invalid {name} value of {address}, err=address {address}: {reason}"
            )));
        }
    }
    Ok(())
}

/// Checks what JetStream needs in a cluster.
fn check_clustered_jetstream(options: &Options, cluster: &Cluster) -> Result<(), StartError> {
    let text = if options.server_name.is_empty() {
        "jetstream cluster requires `server_name` to be set"
    } else if cluster.name.is_empty() {
        "jetstream cluster requires `cluster.name` to be set"
    } else {
        return match options.jetstream.extension_hint.to_lowercase().as_str() {
            "" | "will_extend" | "no_extend" => Ok(()),
            hint => Err(StartError(format!(
                "expected 'no_extend' for string value, got '{hint}'"
            ))),
        };
    };
    Err(StartError(text.to_owned()))
}

/// Checks the limits, logins and domains, and refuses unsupported keys.
fn check_server(options: &Options, has_operators: bool) -> Result<(), StartError> {
    let fail = |text: String| Err(StartError(text));
    let limits = &options.limits;
    let nanos = |ns: u64| Nanos(i64::try_from(ns).unwrap_or(i64::MAX));
    if limits.lame_duck_grace_ns >= limits.lame_duck_duration_ns {
        return fail(format!(
            "lame duck grace period ({}) should be strictly lower than lame duck duration ({})",
            nanos(limits.lame_duck_grace_ns),
            nanos(limits.lame_duck_duration_ns)
        ));
    }
    if limits.max_payload_bytes > limits.max_pending_bytes {
        return fail(format!(
            "max_payload ({}) cannot be higher than max_pending ({})",
            limits.max_payload_bytes, limits.max_pending_bytes
        ));
    }
    if options.server_name.contains(' ') {
        return fail("server name cannot contain spaces".into());
    }
    check_logins(options)?;
    check_default_domains(options, has_operators)?;
    check_domain(&options.jetstream.domain)?;
    if let Some(first) = options.unsupported.first() {
        return fail(format!(
            "{}: {:?} is not supported by this version of natterjack, and ignoring it would not be safe",
            first.place, first.key
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_domains_get_nats_server_error_texts() {
        for (name, expected) in [
            ("a.b", "may not contain ., * or >"),
            ("*", "may not contain ., * or >"),
            (">", "derived \"$JS.>.API.>\" is not a valid subject"),
            ("a b", "derived \"$JS.a b.API.>\" is not a valid subject"),
        ] {
            let error = check_domain(name).unwrap_err().to_string();
            assert_eq!(error, format!("invalid domain name: {expected}"));
        }
        assert_eq!((check_domain(""), check_domain("hub")), (Ok(()), Ok(())));
    }

    #[test]
    fn invalid_default_domains_get_nats_server_error_texts() {
        let accounts = "accounts { A { users: [] }, B { jetstream: enabled } }\n";
        for (text, expected) in [
            (
                "default_js_domain { B: hub }",
                "default_js_domain contains account name \"B\" with enabled JetStream",
            ),
            (
                "default_js_domain { C: hub }",
                "in non operator mode, `default_js_domain` references non existing account \"C\"",
            ),
            (
                "default_js_domain { A: \"a b\" }",
                "default_js_domain contains account \"A\" with invalid domain name \"a b\"",
            ),
            (
                "system_account: A\ndefault_js_domain { A: \"\" }",
                "system account \"A\" can not be in default_js_domain",
            ),
            ("default_js_domain { A: hub, B: \"\", \"$G\": \"a.b\" }", ""),
        ] {
            let text = format!("{accounts}{text}\n");
            let loaded = crate::load(
                &text,
                "a.conf",
                &mut natterjack_conf::NoSource,
                Options::default(),
            );
            let checked = check(&loaded.unwrap().options);
            let message = checked.err().map(|e| e.to_string()).unwrap_or_default();
            assert_eq!(message, expected, "{text}");
        }
    }
}
