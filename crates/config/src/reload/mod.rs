//! Compares the old and new options of a reload, and returns log lines or an error. The server applies the changes.

mod jetstream;
mod leafnodes;

use std::fmt::Debug;

use natterjack_jsapi::Nanos;

use crate::options::Options;
use crate::table::server::SECTIONS;

pub use leafnodes::Hubs;
pub(crate) use leafnodes::changes as leafnode_changes;

/// Why a configuration change needs a restart.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotReloadable {
    /// An option that cannot be reloaded has changed.
    #[error("config reload not supported for {name}: old={old}, new={new}")]
    Changed {
        /// The option, as nats-server calls it.
        name: &'static str,
        /// Its current value.
        old: String,
        /// Its value in the new configuration.
        new: String,
    },
    /// An unsupported change to JetStream's storage limits or directory, with nats-server's text.
    #[error("config reload not supported for {0}")]
    Room(&'static str),
}

/// Returns a log line for each changed option.
///
/// # Errors
/// [`NotReloadable`] for the first option that would need a restart. The reload must then change nothing.
pub fn changes(old: &Options, new: &Options) -> Result<Vec<String>, NotReloadable> {
    let keys = || SECTIONS.iter().flat_map(|section| section.keys);
    for key in keys() {
        key.reload.check(old, new)?;
    }
    jetstream::check(&old.jetstream, &new.jetstream)?;
    jetstream::check_storage(old, new)?;
    let mut lines = Vec::new();
    log_authorization_changes(&mut lines, old, new);
    lines.extend(keys().filter_map(|key| key.reload.line(old, new)));
    jetstream::log_changes(&mut lines, &old.jetstream, &new.jetstream);
    Ok(lines)
}

fn log_if_changed(lines: &mut Vec<String>, changed: bool, what: &str) {
    if changed {
        lines.push(format!("Reloaded: {what}"));
    }
}

/// A duration as Go prints it.
pub(crate) fn go_duration(ns: u64) -> Nanos {
    Nanos(i64::try_from(ns).unwrap_or(i64::MAX))
}

/// Refuses a change of the option `name`.
pub(crate) fn require_unchanged<T: PartialEq + ToString>(
    name: &'static str,
    old: T,
    new: T,
) -> Result<(), NotReloadable> {
    if old == new {
        return Ok(());
    }
    let (old, new) = (old.to_string(), new.to_string());
    Err(NotReloadable::Changed { name, old, new })
}

/// Like [`require_unchanged`], for values too long to print.
pub(crate) fn require_block_unchanged<T: PartialEq + Debug>(
    name: &'static str,
    old: &T,
    new: &T,
) -> Result<(), NotReloadable> {
    if old == new {
        return Ok(());
    }
    let (old, new) = ("(as started)".into(), "(as in the file)".into());
    Err(NotReloadable::Changed { name, old, new })
}

fn log_authorization_changes(lines: &mut Vec<String>, old: &Options, new: &Options) {
    let keys = |o: &Options| {
        let all = o.authorization.users.iter();
        all.chain(o.accounts.iter().flat_map(|a| &a.users))
            .filter(|u| u.nkey.is_some())
            .cloned()
            .collect::<Vec<_>>()
    };
    let (a, b) = (&old.authorization, &new.authorization);
    log_if_changed(lines, keys(old) != keys(new), "authorization nkey users");
    // nats-server rebuilds and logs both on every reload.
    log_if_changed(lines, true, "authorization users");
    log_if_changed(lines, true, "accounts");
    log_if_changed(lines, a.user != b.user, "authorization username");
    log_if_changed(lines, a.password != b.password, "authorization password");
    log_if_changed(lines, a.token != b.token, "authorization token");
    if a.timeout_ns != b.timeout_ns {
        let seconds = std::time::Duration::from_nanos(new.auth_timeout_ns()).as_secs_f64();
        lines.push(format!("Reloaded: authorization timeout = {seconds}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(text: &str) -> Options {
        if text.is_empty() {
            return Options::default();
        }
        crate::load(text, "a.conf", &mut natterjack_conf::NoSource, Options::default())
            .unwrap()
            .options
    }

    fn lines(old: &str, new: &str) -> Vec<String> {
        changes(&options(old), &options(new)).unwrap()
    }

    #[test]
    fn reloadable_options_are_logged_with_nats_server_texts() {
        for (new, expected) in [
            ("max_payload: 2000", "Reloaded: max_payload = 2000"),
            ("ping_interval: \"30s\"", "Reloaded: ping_interval = 30s"),
            ("write_deadline: \"3s\"", "Reloaded: write_deadline = 3s"),
            ("trace_verbose: true", "Reloaded: trace = true"),
            ("log_file: \"x.log\"", "Reloaded: log_file = x.log"),
            (
                "authorization { timeout: 5 }",
                "Reloaded: authorization timeout = 5",
            ),
            ("authorization { token: x }", "Reloaded: authorization token"),
            ("server_tags: [\"a\"]", "Reloaded: tags"),
            (
                "client_advertise: \"1.2.3.4:5\"",
                "Reload: client_advertise = 1.2.3.4:5",
            ),
            (
                "no_fast_producer_stall: true",
                "Reloaded: fast producers will not be stalled",
            ),
        ] {
            let lines = lines("", new);
            assert!(lines.iter().any(|l| l == expected), "{new}: {lines:?}");
            assert!(lines.iter().any(|l| l == "Reloaded: accounts"), "{lines:?}");
        }
    }

    #[test]
    fn other_options_get_nats_server_error_texts() {
        for (new, expected) in [
            ("max_subscriptions: 10", "MaxSubs: old=0, new=10"),
            ("max_pending: 5MB", "MaxPending: old=67108864, new=5242880"),
            ("server_name: foo", "ServerName: old=, new=foo"),
            ("port: 4999", "Port: old=4222, new=4999"),
            (
                "lame_duck_duration: \"50s\"",
                "LameDuckDuration: old=2m0s, new=50s",
            ),
            ("http_base_path: \"/x\"", "HTTPBasePath: old=, new=/x"),
            ("no_header_support: true", "NoHeaderSupport: old=false, new=true"),
        ] {
            let error = changes(&options(""), &options(new)).unwrap_err();
            assert_eq!(
                error.to_string(),
                format!("config reload not supported for {expected}")
            );
        }
    }

    #[test]
    fn account_storage_limits_reload() {
        let with = |jetstream: &str| {
            format!("jetstream {{}}\naccounts {{ A {{ {jetstream} users: [{{user: a, password: b}}] }} }}")
        };
        for (old, new) in [
            ("jetstream: enabled,", "jetstream: disabled,"),
            ("jetstream { max_file: 1000 },", "jetstream { max_file: 10 },"),
        ] {
            let lines = lines(&with(old), &with(new));
            assert_eq!(lines, ["Reloaded: authorization users", "Reloaded: accounts"]);
        }
    }

    #[test]
    fn an_unchanged_file_logs_only_users_and_accounts() {
        let text = "max_payload: 2000\naccounts { A { users: [{user: a, password: b}] } }";
        assert_eq!(
            lines(text, text),
            ["Reloaded: authorization users", "Reloaded: accounts"]
        );
    }
}
