//! Compares old and new `leafnodes` blocks. A reload may add, remove, disable and enable remotes. Changes that need a
//! restart are refused with nats-server's texts.

use std::fmt::Display;

use super::go_duration;
use crate::topology::leafnodes::{LeafNodes, Remote};
use crate::topology::link::RttThresholds;

/// The changes to a server's remotes in a reload.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Hubs {
    /// Remotes to connect to.
    pub added: Vec<Remote>,
    /// Remotes to disconnect from.
    pub removed: Vec<Remote>,
    /// Lines for the log.
    pub lines: Vec<String>,
}

/// Refuses a change of `field`.
fn require_unchanged<T: PartialEq + Display>(
    prefix: &str,
    field: &str,
    old: T,
    new: T,
) -> Result<(), String> {
    if old == new {
        return Ok(());
    }
    Err(format!(
        "config reload not supported for LeafNode: {prefix}field {field:?}: old={old}, new={new}"
    ))
}

/// A list as Go prints it.
fn list(texts: &[String]) -> String {
    format!("[{}]", texts.join(" "))
}

/// Placeholders for the old and new value of a secret. They reveal only whether it changed.
fn redacted<T: PartialEq>(old: &T, new: &T) -> (&'static str, &'static str) {
    if old == new {
        ("", "")
    } else {
        ("(as started)", "(as in the file)")
    }
}

/// Refuses changes to the fields of a remote that cannot be reloaded.
fn check_remote(old: &Remote, new: &Remote) -> Result<(), String> {
    let prefix = format!("remote {}: ", old.named());
    require_unchanged(
        &prefix,
        "DenyImports",
        list(&old.deny_imports),
        list(&new.deny_imports),
    )?;
    require_unchanged(
        &prefix,
        "DenyExports",
        list(&old.deny_exports),
        list(&new.deny_exports),
    )?;
    require_unchanged(&prefix, "Hub", old.hub, new.hub)?;
    require_unchanged(&prefix, "NoRandomize", old.no_randomize, new.no_randomize)?;
    let migrates = |remote: &Remote| remote.migrate_after_ns.is_some();
    require_unchanged(&prefix, "JetStreamClusterMigrate", migrates(old), migrates(new))?;
    let delay = |remote: &Remote| go_duration(remote.migrate_after_ns.unwrap_or(0));
    require_unchanged(&prefix, "JetStreamClusterMigrateDelay", delay(old), delay(new))?;
    let rest = |remote: &Remote| Remote {
        disabled: false,
        // Certificates are reloaded for each connection.
        tls: None,
        compression: String::new(),
        rtt_thresholds: RttThresholds::default(),
        ..remote.clone()
    };
    let (before, after) = redacted(&rest(old), &rest(new));
    require_unchanged(&prefix, "Options", before, after)
}

/// Refuses changes to the fields of the block that cannot be reloaded.
fn check_block(old: &LeafNodes, new: &LeafNodes) -> Result<(), String> {
    require_unchanged("", "Host", &old.host, &new.host)?;
    require_unchanged("", "Port", old.port, new.port)?;
    let user = |leafnodes: &LeafNodes| {
        leafnodes
            .user
            .as_ref()
            .map_or_else(String::new, |user| user.name.clone())
    };
    require_unchanged("", "Username", user(old), user(new))?;
    let (before, after) = redacted(
        &(&old.user, &old.users, &old.account, &old.proxied_users),
        &(&new.user, &new.users, &new.account, &new.proxied_users),
    );
    require_unchanged("", "Users", before, after)?;
    require_unchanged("", "ProxyRequired", old.proxy_required, new.proxy_required)?;
    require_unchanged(
        "",
        "AuthTimeout",
        go_duration(old.auth_timeout_ns),
        go_duration(new.auth_timeout_ns),
    )?;
    require_unchanged("", "Advertise", &old.advertise, &new.advertise)?;
    require_unchanged("", "NoAdvertise", old.no_advertise, new.no_advertise)?;
    require_unchanged(
        "",
        "ReconnectInterval",
        go_duration(old.reconnect_ns),
        go_duration(new.reconnect_ns),
    )?;
    require_unchanged(
        "",
        "DialTimeout",
        go_duration(old.dial_timeout_ns),
        go_duration(new.dial_timeout_ns),
    )?;
    let interval = |leafnodes: &LeafNodes| go_duration(leafnodes.pings.interval_ns.unwrap_or(0));
    require_unchanged("", "PingInterval", interval(old), interval(new))?;
    require_unchanged(
        "",
        "MaxPingsOut",
        old.pings.max.unwrap_or(0),
        new.pings.max.unwrap_or(0),
    )?;
    require_unchanged("", "MinVersion", &old.min_version, &new.min_version)?;
    require_unchanged("", "IsolateLeafnodeInterest", old.isolate, new.isolate)?;
    require_unchanged("", "TLS", old.tls.is_some(), new.tls.is_some())
}

/// The changes from `old` to `new`.
///
/// # Errors
/// A text for the log, for the first option that would need a restart.
pub(crate) fn changes(old: &LeafNodes, new: &LeafNodes) -> Result<Hubs, String> {
    check_block(old, new)?;
    let mut hubs = Hubs::default();
    if old.compression != new.compression {
        let mode = &new.compression;
        hubs.lines
            .push(format!("Reloaded: LeafNode Compression value is: {mode}"));
    }
    for remote in &old.remotes {
        let Some(after) = new.remotes.iter().find(|other| other.is_same_hub(remote)) else {
            hubs.lines
                .push(format!("Reloaded: LeafNode Remote {} removed", remote.named()));
            hubs.removed.push(remote.clone());
            continue;
        };
        check_remote(remote, after)?;
        if remote.compression != after.compression {
            let (named, mode) = (remote.named(), &after.compression);
            hubs.lines.push(format!(
                "Reloaded: LeafNode Remote {named} Compression value is: {mode}"
            ));
        }
        if remote.disabled == after.disabled {
            continue;
        }
        let (named, value) = (remote.named(), after.disabled);
        hubs.lines.push(format!(
            "Reloaded: LeafNode Remote {named} Disabled value is: {value}"
        ));
        let list = if value { &mut hubs.removed } else { &mut hubs.added };
        list.push(after.clone());
    }
    let is_new = |remote: &&Remote| !old.remotes.iter().any(|other| other.is_same_hub(remote));
    hubs.added.extend(new.remotes.iter().filter(is_new).cloned());
    hubs.added.retain(|remote| !remote.disabled);
    Ok(hubs)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::parse;

    fn leafs(remotes: &str, more: &str) -> LeafNodes {
        let text = format!("accounts {{ A {{}}, B {{}} }}\nleafnodes {{ remotes: [ {remotes} ]\n{more} }}");
        let settings = parse(&text, "t.conf", &mut natterjack_conf::NoSource).unwrap();
        settings.leafnodes
    }

    #[test]
    fn added_and_removed_remotes_are_logged_with_nats_server_texts() {
        let a = "{ url: \"nats://127.0.0.1:1\", account: A }";
        let off = "{ url: \"nats://127.0.0.1:1\", account: A, disabled: true }";
        let b = "{ url: \"nats://127.0.0.1:2\", account: B }";
        let change = |old: &str, new: &str| {
            let hubs = changes(&leafs(old, ""), &leafs(new, "")).unwrap();
            (hubs.added.len(), hubs.removed.len(), hubs.lines.join("\n"))
        };
        let of_a = "Reloaded: LeafNode Remote urls=[\"nats://127.0.0.1:1\"], account=\"A\"";
        assert_eq!(change(a, a), (0, 0, String::new()));
        assert_eq!(change(a, off), (0, 1, format!("{of_a} Disabled value is: true")));
        assert_eq!(change(off, a), (1, 0, format!("{of_a} Disabled value is: false")));
        assert_eq!(change(a, &format!("{a}, {b}")), (1, 0, String::new()));
        assert_eq!(change(a, b), (1, 1, format!("{of_a} removed")));
    }

    #[test]
    fn other_changes_get_nats_server_error_texts() {
        let b = "{ url: \"nats://127.0.0.1:2\", account: B }";
        let denying = "{ url: \"nats://127.0.0.1:2\", account: B, deny_imports: a }";
        let refused = |old: LeafNodes, new: LeafNodes| changes(&old, &new).unwrap_err();
        assert_eq!(
            refused(leafs(b, ""), leafs(denying, "")),
            "config reload not supported for LeafNode: remote urls=[\"nats://127.0.0.1:2\"], account=\"B\": \
             field \"DenyImports\": old=[], new=[a]"
        );
        for (more, expected) in [
            ("port: 7", "field \"Port\": old=0, new=7"),
            ("reconnect: 5s", "field \"ReconnectInterval\": old=1s, new=5s"),
            ("min_version: 2.9.0", "field \"MinVersion\": old=, new=2.9.0"),
            ("no_advertise: true", "field \"NoAdvertise\": old=false, new=true"),
            (
                "authorization { user: x, password: secret }",
                "field \"Username\": old=, new=x",
            ),
        ] {
            let text = refused(leafs(b, ""), leafs(b, more));
            assert_eq!(
                text,
                format!("config reload not supported for LeafNode: {expected}")
            );
        }
    }
}
