//! Finds settings whose content is missing by accident: empty variables, blank include files and empty lists of users.
//! nats-server takes each for "not set", which turns the login, the permissions or the encryption off.

use std::collections::BTreeMap;

use natterjack_conf::{Note, Reference, Value};

use crate::loader::walk::{Diagnostics, position};
use crate::security::protections::{Port, Protections};

/// The keys that an empty variable may set, since that opens and loses nothing. It is refused for any other key.
const MAY_BE_EMPTY: [&str; 27] = [
    "server_name",
    "server_tags",
    "server_metadata",
    "unique_tag",
    "extension_hint",
    "domain",
    "js_domain",
    "default_js_domain",
    "advertise",
    "client_advertise",
    "cluster_advertise",
    "leafnode_advertise",
    "log_file",
    "logfile",
    "remote_syslog",
    "pid_file",
    "pidfile",
    "ports_file_dir",
    "http_base_path",
    "no_auth_user",
    "routes",
    "gateways",
    "remotes",
    "imports",
    "exports",
    "mappings",
    "maps",
];

/// Blocks whose keys are names that the user chooses.
const NAMED_ENTRIES: [&str; 5] = [
    "accounts",
    "tiers",
    "server_metadata",
    "default_js_domain",
    "headers",
];

/// Blocks in which a blank include leaves a login, a restriction or a key out.
const PROTECTIVE_BLOCKS: [&str; 9] = [
    "jetstream",
    "authorization",
    "authentication",
    "users",
    "permissions",
    "permission",
    "default_permissions",
    "default_permission",
    "tls",
];

/// Keys whose loss admits more or stores less, though a login remains.
const PROTECTIVE_KEYS: [&str; 8] = [
    "tls",
    "permissions",
    "default_permissions",
    "sender_header",
    "proxies",
    "resolver_pinned_accounts",
    "jetstream",
    "consumer_policies",
];

/// The keys of `path` in lower case, without the names of accounts and other entries.
fn keywords(path: &[String]) -> Vec<String> {
    let mut keys = path.iter().map(|key| key.to_lowercase());
    let mut keywords = Vec::new();
    while let Some(key) = keys.next() {
        if NAMED_ENTRIES.contains(&key.as_str()) {
            keys.next();
        }
        keywords.push(key);
    }
    keywords
}

fn first_of<'a>(keys: impl IntoIterator<Item = &'a String>, among: &[&str]) -> Option<String> {
    let mut keys = keys.into_iter().map(|key| key.to_lowercase());
    keys.find(|key| among.contains(&key.as_str()))
}

/// Refuses what is certainly a mistake, and records what is one only if it leaves a port open, or in a reload.
pub(crate) fn check(
    file: &str,
    tree: &BTreeMap<String, Value>,
    notes: &[Note],
    f: &mut Diagnostics,
) -> Protections {
    let mut protections = Protections::default();
    for note in notes {
        check_note(note, &mut protections, f);
    }
    protections.add_file(file, tree.is_empty(), first_of(tree.keys(), &PROTECTIVE_KEYS));
    let leafnodes = entry(tree, &["leafnodes", "leaf"]).and_then(Value::as_map);
    let logins = [(Port::Client, Some(tree)), (Port::LeafNode, leafnodes)]
        .map(|(port, block)| (port, block.and_then(|block| entry(block, &["authorization"]))));
    let accounts = entry(tree, &["accounts"]).and_then(Value::as_map);
    let accounts = accounts.into_iter().flat_map(BTreeMap::values);
    for (port, block) in logins
        .into_iter()
        .chain(accounts.map(|account| (Port::Client, Some(account))))
    {
        let users = block.and_then(|block| entry(block.as_map()?, &["users"]));
        if let Some(users) = users.filter(|users| users.as_list().is_some_and(<[Value]>::is_empty)) {
            protections.expect_login(port, format!("{}: the list of users is empty", position(users)));
        }
    }
    protections
}

fn entry<'a>(block: &'a BTreeMap<String, Value>, names: &[&str]) -> Option<&'a Value> {
    let mut entries = block.iter();
    let found = entries.find(|(key, _)| names.contains(&key.to_lowercase().as_str()));
    found.map(|(_, value)| value)
}

fn check_note(note: &Note, protections: &mut Protections, f: &mut Diagnostics) {
    let (at, key) = (format!("{}:{}", note.at.file, note.at.line), note.path.join("."));
    let keywords = keywords(&note.path);
    match &note.reference {
        Reference::EmptyVariable(name) => {
            if first_of(keywords.last(), &MAY_BE_EMPTY).is_none() {
                f.errors.push(format!(
                    "{at}: variable ${name} for {key:?} is empty: give it a value, or remove the key if that is meant"
                ));
            }
        }
        Reference::Include { file, keys, is_blank } => {
            let block = first_of(&keywords, &PROTECTIVE_BLOCKS);
            let is_list_of_accounts = keywords == ["accounts"] && note.path.len() == 1;
            let held = first_of(keys, &PROTECTIVE_KEYS).filter(|_| !is_list_of_accounts);
            if *is_blank {
                let text = format!("{at}: {file}, included in {key:?}, is empty");
                if block.is_some() {
                    f.errors.push(format!(
                        "{text}: restore it, or remove the include if that is meant"
                    ));
                } else if keywords == ["accounts"] {
                    protections.expect_login(Port::Client, text);
                }
            }
            protections.add_file(file, keys.is_empty(), block.or(held));
        }
    }
}

#[cfg(test)]
mod tests {
    use natterjack_conf::Source;

    use crate::tests::parse;

    /// `$V` and every include have this text, and `$OUTER` refers to `$V`.
    struct Text(&'static str);

    impl Source for Text {
        fn env(&self, name: &str) -> Option<String> {
            Some(if name == "OUTER" { "{ token: $V }" } else { self.0 }.to_owned())
        }

        fn include(&mut self, _: &str, path: &str) -> Result<(String, String), String> {
            Ok((path.to_owned(), self.0.to_owned()))
        }
    }

    fn errors(config: &str, text: &'static str) -> String {
        let loaded = parse(config, "m.conf", &mut Text(text));
        loaded.err().unwrap_or_default().join("\n")
    }

    #[test]
    fn an_empty_variable_sets_no_protection() {
        for key in [
            "jetstream.key",
            "jetstream.prev_key",
            "jetstream.store_dir",
            "jetstream.tiers.domain.prev_key",
            "authorization.token",
            "authorization.user",
            "authorization.PASSWORD",
            "authorization.users",
            "authorization.default_permissions.publish",
            "accounts.routes.users",
            "accounts.routes",
            "cluster.authorization.password",
            "gateway.authorization.user",
            "leafnodes.authorization.nkey",
            "websocket.authorization.token",
            "mqtt.authorization.password",
            "operator",
            "tls.ca_file",
            "host",
            "listen",
        ] {
            let config = format!(
                "{}: $V {}",
                key.replace('.', " { "),
                "}".repeat(key.matches('.').count())
            );
            for empty in ["", "  ", "\"\"", "' '"] {
                let expected = format!("m.conf:1: variable $V for {key:?} is empty");
                assert!(
                    errors(&config, empty).contains(&expected),
                    "{config} with {empty:?}"
                );
            }
        }
    }

    #[test]
    fn an_empty_variable_is_found_wherever_it_comes_from() {
        let users = "authorization { users: [ { user: a, password: $V } ] }";
        let publish = "authorization { default_permissions { publish: $V } }";
        for (config, text, key) in [
            (users, "", "authorization.users.password"),
            (users, ",", "authorization.users.password"),
            (publish, "[]", "authorization.default_permissions.publish"),
            (
                "leafnodes { remotes: [ { credentials: $V } ] }",
                "",
                "leafnodes.remotes.credentials",
            ),
            ("authorization: $V", "{}", "authorization"),
            ("authorization: $OUTER", "", "authorization.token"),
            (
                "include secrets.conf\njetstream { key: $V }",
                "V: ''",
                "jetstream.key",
            ),
            (
                "jetstream { include key.conf }",
                "V: ''\nkey: $V",
                "jetstream.key",
            ),
        ] {
            let errors = errors(config, text);
            assert!(
                errors.contains(&format!("$V for {key:?} is empty")),
                "{config}: {errors}"
            );
        }
    }

    #[test]
    fn literals_and_harmless_keys_may_be_empty() {
        for (config, text) in [
            ("authorization { token: \"\" }, jetstream { key: \"\" }", ""),
            (
                "server_name: $V, jetstream { domain: $V }, server_metadata { rack: $V }",
                "",
            ),
            ("cluster { routes: $V }", "[]"),
            ("include more.conf\ndebug: true", ""),
            (
                "authorization { token: t, include more.conf }",
                "# Nothing yet.\n",
            ),
        ] {
            assert_eq!(errors(config, text), "", "{config}");
        }
    }

    #[test]
    fn a_blank_include_is_refused_among_logins_and_permissions() {
        for config in [
            "authorization { include x.conf }",
            "jetstream { include x.conf }",
            "cluster { authorization { user: route, include x.conf } }",
            "accounts { A { users: [ { user: a, password: b, include x.conf } ] } }",
            "accounts { A { default_permissions { include x.conf } } }",
        ] {
            assert!(errors(config, " \n").contains("x.conf, included in"), "{config}");
        }
    }
}
