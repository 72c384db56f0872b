//! What keeps strangers out of each port, so that neither a start nor a reload opens one by accident.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::check::StartError;
use crate::options::Options;
use crate::security::tls::Tls;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Port {
    Client,
    WebSocket,
    Mqtt,
    LeafNode,
    Route,
    Gateway,
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Client => "client",
            Self::WebSocket => "WebSocket",
            Self::Mqtt => "MQTT",
            Self::LeafNode => "leaf node",
            Self::Route => "route",
            Self::Gateway => "gateway",
        })
    }
}

/// What a port demands of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Demands {
    login: bool,
    certificate: bool,
}

/// The protections of a configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Protections {
    /// The ports that are on.
    ports: BTreeMap<Port, Demands>,
    /// The ports for which a login was begun but left empty, with a description of the place.
    expected_logins: BTreeMap<Port, String>,
    /// The files without any value.
    empty_files: BTreeSet<String>,
    /// The files that hold a protection, with its key.
    protective_files: BTreeMap<String, String>,
}

impl Protections {
    pub(crate) fn add_file(&mut self, file: &str, is_empty: bool, protective_key: Option<String>) {
        if is_empty {
            self.empty_files.insert(file.to_owned());
        } else if let Some(key) = protective_key {
            self.protective_files.insert(file.to_owned(), key);
        }
    }

    pub(crate) fn expect_login(&mut self, port: Port, place: String) {
        self.expected_logins.entry(port).or_insert(place);
    }

    /// Checks that a reload to `new` opens no port, and loses no protection through an emptied file.
    ///
    /// # Errors
    /// A text for the log.
    pub fn check_reload(&self, new: &Self) -> Result<(), String> {
        let refuse = |change: String| {
            Err(format!(
                "config reload not supported for {change}: restart the server if that is meant"
            ))
        };
        for (port, old) in &self.ports {
            let Some(new) = new.ports.get(port) else { continue };
            if !new.login && (old.login || (old.certificate && !new.certificate)) {
                return refuse(format!("removing the last login of the {port} port"));
            }
        }
        let mut files = self.protective_files.iter();
        match files.find(|(file, _)| new.empty_files.contains(*file)) {
            Some((file, key)) => refuse(format!("emptying {file}, which set {key:?}")),
            None => Ok(()),
        }
    }
}

impl Options {
    /// Records what each port demands, once the flags have been applied.
    ///
    /// # Errors
    /// A port is open to anybody, although the configuration has the beginning of a login for it.
    pub fn record_protections(&mut self) -> Result<(), StartError> {
        let websocket = self.websocket.as_ref();
        let passwords = [
            (Port::Client, self.authorization.password.is_some()),
            (
                Port::WebSocket,
                websocket.is_some_and(|block| block.password.is_some()),
            ),
            (Port::Mqtt, self.mqtt.password.is_some()),
        ];
        let ports = self.demands();
        let protections = &mut self.logins.protections;
        for (port, _) in passwords.into_iter().filter(|(_, is_set)| *is_set) {
            protections.expect_login(port, "there is a password but no user".to_owned());
        }
        let is_open = |port| {
            ports
                .get(port)
                .is_some_and(|demands| !demands.login && !demands.certificate)
        };
        if let Some((port, place)) = protections
            .expected_logins
            .iter()
            .find(|(port, _)| is_open(*port))
        {
            return Err(StartError(format!(
                "{place}, so the {port} port would admit anybody: complete the login, or remove it if that is meant"
            )));
        }
        protections.ports = ports;
        Ok(())
    }

    /// Whether clients must log in. The ports without users of their own share these logins.
    fn has_server_login(&self) -> bool {
        let auth = &self.authorization;
        let has_users =
            !auth.users.is_empty() || self.accounts.iter().any(|account| !account.users.is_empty());
        let has_service = self.logins.callout.is_some() || !self.logins.oidc.is_empty();
        self.operators.is_on()
            || has_service
            || auth.user.is_some()
            || auth.token.is_some()
            || (has_users && !self.names_only_the_system_account())
    }

    fn demands(&self) -> BTreeMap<Port, Demands> {
        let shared = self.has_server_login();
        let of_users = |has_own_login: bool, tls: Option<&Tls>| Demands {
            login: has_own_login || shared,
            certificate: tls.is_some_and(|tls| tls.verify),
        };
        // Servers always present a certificate, and may be identified by its names.
        let of_servers = |has_login: bool, tls: Option<&Tls>| Demands {
            login: has_login || tls.is_some_and(|tls| tls.map || tls.check_known_urls),
            certificate: tls.is_some(),
        };
        let client_tls = self
            .encryption
            .tls
            .as_ref()
            .filter(|_| self.encryption.is_required());
        let mut ports = BTreeMap::from([(Port::Client, of_users(false, client_tls))]);
        if let Some(block) = &self.websocket {
            ports.insert(
                Port::WebSocket,
                of_users(block.has_own_logins(), block.tls.as_ref()),
            );
        }
        if self.mqtt.port != 0 {
            ports.insert(
                Port::Mqtt,
                of_users(self.mqtt.has_own_login(), self.mqtt.tls.as_ref()),
            );
        }
        if self.leafnodes.port != 0 {
            let block = &self.leafnodes;
            let has_users = block.user.is_some() || !block.users.is_empty();
            ports.insert(Port::LeafNode, of_users(has_users, block.tls.as_ref()));
        }
        if let Some(block) = self.cluster.as_ref().filter(|block| block.port != 0) {
            let has_login = block.user.is_some() || block.password.is_some();
            ports.insert(Port::Route, of_servers(has_login, block.tls.as_ref()));
        }
        if let Some(block) = self.gateways.as_ref().filter(|block| block.port != 0) {
            let has_login = block.user.is_some() || block.password.is_some();
            ports.insert(Port::Gateway, of_servers(has_login, block.tls.as_ref()));
        }
        ports
    }
}

#[cfg(test)]
mod tests {
    use natterjack_conf::Source;

    use super::*;

    const USER: &str = "authorization { user: a, password: b }";
    const KEYS: &str = "cert_file: c, key_file: k";

    struct Include<'a>(&'a str);

    impl Source for Include<'_> {
        fn env(&self, _: &str) -> Option<String> {
            None
        }

        fn include(&mut self, _: &str, path: &str) -> Result<(String, String), String> {
            Ok((path.to_owned(), self.0.to_owned()))
        }
    }

    /// Loads `config` with an include of `text` in place of its `…`.
    fn start(config: &str, text: &str) -> Result<Protections, String> {
        let config = config.replace('…', "include x.conf\n");
        let mut settings = crate::tests::parse(&config, "m.conf", &mut Include(text)).unwrap();
        settings.record_protections().map_err(|error| error.0)?;
        Ok(settings.logins.protections)
    }

    fn reload(config: &str, old: &str, new: &str) -> String {
        let checked = start(config, old)
            .unwrap()
            .check_reload(&start(config, new).unwrap());
        checked.err().unwrap_or_default()
    }

    #[test]
    fn a_reload_keeps_the_last_login_of_each_port() {
        let system = "accounts { \"$SYS\" { users: [ { user: s, password: p } ] }, … }";
        let tls = format!("tls {{ {KEYS}, … }}");
        for (config, login, port) in [
            ("…", USER, "client"),
            ("…", "authorization { token: t }", "client"),
            (
                "…",
                "accounts { A { users: [ { user: a, password: b } ] } }",
                "client",
            ),
            (system, "A { users: [ { user: a, password: b } ] }", "client"),
            (&tls, "verify: true", "client"),
            ("websocket { port: 1, … }", USER, "WebSocket"),
            ("mqtt { port: 1, … }", USER, "MQTT"),
            ("leafnodes { port: 1, … }", USER, "leaf node"),
            ("cluster { port: 1, … }", USER, "route"),
            ("gateway { name: G, port: 1, … }", USER, "gateway"),
        ] {
            let expected = format!("the last login of the {port} port: restart the server");
            assert!(
                reload(config, login, "# None.").contains(&expected),
                "{config} {login}"
            );
            assert_eq!(reload(config, "# None.", login), "", "{config} {login}");
        }
    }

    #[test]
    fn a_reload_may_remove_other_logins() {
        assert_eq!(reload("…", USER, "authorization { token: t }"), "");
        assert_eq!(reload(&format!("{USER}, mqtt {{ port: 1, … }}"), USER, ""), "");
        let accounts = "accounts { A { users: [ { user: a, password: b } ] }, … }";
        assert_eq!(
            reload(accounts, "tls { users: [ { user: c, password: d } ] }", ""),
            ""
        );
    }

    #[test]
    fn an_emptied_file_takes_no_protection_with_it() {
        let tls = format!("tls {{ {KEYS} }}");
        for (config, text) in [
            (
                "accounts { A { users: [ { user: a, password: b } ], … } }",
                "default_permissions { publish: a }",
            ),
            (
                "authorization { users: [ { user: a, password: b, … } ] }",
                "permissions { publish: a }",
            ),
            ("authorization { users: [ { user: a, … } ] }", "password: b"),
            ("cluster { port: 1, … }", "permissions { import: a }"),
            ("…", &tls),
            ("…", "jetstream {}"),
        ] {
            assert!(
                reload(config, text, "# Generated.").contains("emptying "),
                "{config} {text}"
            );
        }
        assert_eq!(reload("…", &tls, "debug: true"), "");
        assert_eq!(reload("…", "debug: true", ""), "");
        let emptied = start(&tls, "").unwrap().check_reload(&start("", "").unwrap());
        assert!(
            emptied
                .unwrap_err()
                .contains("emptying m.conf, which set \"tls\"")
        );
    }

    #[test]
    fn a_login_without_users_does_not_start_an_open_port() {
        for (config, port) in [
            ("authorization { users: [] }", "client"),
            ("authorization { password: b }", "client"),
            ("accounts { … }", "client"),
            ("accounts { A { users: [] } }", "client"),
            ("leafnodes { port: 1, authorization { users: [] } }", "leaf node"),
            ("mqtt { port: 1, authorization { password: b } }", "MQTT"),
        ] {
            let error = start(config, "").unwrap_err();
            assert!(
                error.contains(&format!("the {port} port would admit anybody")),
                "{error}"
            );
        }
        let accounts = "accounts { A { users: [ { user: a, password: b } ] }, … }";
        start(&format!("authorization {{ users: [] }}, {accounts}"), "").unwrap();
    }
}
