//! Configuration of the listener for MQTT clients.

use crate::check::StartError;
use crate::options::Options;
use crate::reload::{NotReloadable, require_unchanged};
use crate::security::tls::Tls;

const SECOND_NS: i64 = 1_000_000_000;

/// The `mqtt` block.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Mqtt {
    /// Address to listen on.
    pub host: String,
    /// Port; 0 disables the listener, -1 picks a free one.
    pub port: i32,
    /// TLS for MQTT clients.
    pub tls: Option<Tls>,
    /// The single user for MQTT clients.
    pub user: Option<String>,
    /// The user's password.
    pub password: Option<String>,
    /// A token instead of a user. Clients present it as their password.
    pub token: Option<String>,
    /// Authentication timeout, in nanoseconds; 0 uses that of other clients.
    pub auth_timeout_ns: u64,
    /// The user for clients without credentials.
    pub no_auth_user: Option<String>,
    /// How long to wait for an acknowledgement before redelivering, in nanoseconds.
    pub ack_wait_ns: i64,
    /// Maximum unacknowledged messages per client.
    pub max_ack_pending: u16,
    /// Timeout of JetStream API requests, in nanoseconds.
    pub api_timeout_ns: i64,
    /// The JetStream domain that stores sessions and messages.
    pub domain: String,
    /// Replicas of the streams; 0 leaves it to the server.
    pub stream_replicas: i64,
    /// Whether the consumers of subscriptions use memory storage.
    pub consumer_memory_storage: bool,
    /// Time after which the subscriptions of a disconnected client are removed, in nanoseconds; 0 is never.
    pub consumer_inactive_threshold_ns: u64,
    /// Whether publishing with QoS 2 is refused.
    pub reject_qos2_publish: bool,
    /// Whether subscriptions with QoS 2 get QoS 1.
    pub downgrade_qos2_subscribe: bool,
    /// Longest time that a session outlives its connection, in seconds.
    pub max_session_expiry_s: Option<u32>,
    /// Longest Keep Alive of an MQTT 5 client, in seconds.
    pub max_keep_alive_s: Option<u16>,
    /// Most unacknowledged QoS 1 and 2 messages from an MQTT 5 client.
    pub receive_maximum: u16,
    /// Most topic aliases of an MQTT 5 client.
    pub topic_alias_maximum: u16,
    /// Most messages that wait for a session without a connection.
    pub max_queued_messages: Option<u64>,
    /// The shared groups that keep the order of each topic.
    pub ordered_groups: Vec<String>,
    /// The subjects on which the messages of NATS clients have a QoS or are retained.
    pub from_nats: Vec<FromNats>,
}

/// An entry of `from_nats`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FromNats {
    /// The subject filter.
    pub subject: String,
    /// The account; `None` for all.
    pub account: Option<String>,
    /// 0, 1 or 2.
    pub qos: u8,
    /// Whether the messages are retained.
    pub retain: bool,
}

impl Default for Mqtt {
    fn default() -> Self {
        Self {
            host: "0.0.0.0".into(),
            port: 0,
            tls: None,
            user: None,
            password: None,
            token: None,
            auth_timeout_ns: 0,
            no_auth_user: None,
            ack_wait_ns: 30 * SECOND_NS,
            max_ack_pending: 1_024,
            api_timeout_ns: 5 * SECOND_NS,
            domain: String::new(),
            stream_replicas: 0,
            consumer_memory_storage: false,
            consumer_inactive_threshold_ns: 0,
            reject_qos2_publish: false,
            downgrade_qos2_subscribe: false,
            max_session_expiry_s: None,
            max_keep_alive_s: None,
            receive_maximum: 1_024,
            topic_alias_maximum: 64,
            max_queued_messages: None,
            ordered_groups: Vec::new(),
            from_nats: Vec::new(),
        }
    }
}

impl Mqtt {
    /// Whether MQTT clients have their own user or token.
    #[must_use]
    pub const fn has_own_login(&self) -> bool {
        self.user.is_some() || self.token.is_some()
    }

    /// Validates the block before the server starts, in nats-server's order. `in_cluster` is whether the server listens
    /// for routes or gateways; `has_leaf_links` whether JetStream may be reachable over a leaf connection.
    pub(crate) fn check(
        &self,
        options: &Options,
        in_cluster: bool,
        has_leaf_links: bool,
    ) -> Result<(), StartError> {
        if self.port == 0 {
            return Ok(());
        }
        let fail = |text: String| Err(StartError(text));
        if in_cluster && options.server_name.is_empty() {
            return fail("mqtt requires server name to be explicitly set".into());
        }
        let listed = options.accounts.iter().flat_map(|account| &account.users);
        let mut users = options.authorization.users.iter().chain(listed).peekable();
        let has_users = users.peek().is_some();
        if let Some(name) = &self.no_auth_user {
            if !has_users {
                return fail(format!(
                    "no_auth_user: {name:?} present, but users/nkeys are not defined"
                ));
            }
            if !users.any(|user| user.name == *name || user.nkey.as_ref() == Some(name)) {
                return fail(format!(
                    "no_auth_user: {name:?} not present as user or nkey in authorization block or account configuration"
                ));
            }
        }
        let own = [("username", &self.user), ("token", &self.token)];
        if let Some((what, _)) = own.iter().find(|(_, set)| has_users && set.is_some()) {
            return fail(format!(
                "mqtt authentication {what} not compatible with presence of users/nkeys"
            ));
        }
        let is_known =
            |name: &&String| *name == "$G" || options.accounts.iter().any(|account| account.name == **name);
        let mut accounts = self.from_nats.iter().filter_map(|rule| rule.account.as_ref());
        if let Some(name) = accounts.find(|name| !options.accounts.is_empty() && !is_known(name)) {
            return fail(format!("mqtt from_nats: account {name:?} is not defined"));
        }
        if self.ack_wait_ns < 0 {
            return fail("ack wait must be a positive value".into());
        }
        if self.api_timeout_ns < 0 {
            return fail("JS API timeout must be a positive value".into());
        }
        if !in_cluster && !has_leaf_links && !options.jetstream.enabled {
            return fail("mqtt requires JetStream to be enabled if running in standalone mode".into());
        }
        Ok(())
    }

    /// Lists the changes of a reload to `new`, as lines for the log.
    ///
    /// # Errors
    /// [`NotReloadable`] for the first option that would need a restart.
    pub fn changes(&self, new: &Self) -> Result<Vec<String>, NotReloadable> {
        require_unchanged("MQTT.Host", &self.host, &new.host)?;
        require_unchanged("MQTT.Port", self.port, new.port)?;
        require_unchanged("MQTT.JsDomain", &self.domain, &new.domain)?;
        let mut lines = Vec::new();
        let mut log_change = |name: &str, changed: bool, value: String| {
            if changed {
                lines.push(format!("Reloaded: MQTT {name} = {value}"));
            }
        };
        let ack_wait = natterjack_jsapi::Nanos(new.ack_wait_ns);
        log_change(
            "ack_wait",
            self.ack_wait_ns != new.ack_wait_ns,
            ack_wait.to_string(),
        );
        let max_pending = new.max_ack_pending;
        log_change(
            "max_ack_pending",
            self.max_ack_pending != max_pending,
            max_pending.to_string(),
        );
        let replicas = new.stream_replicas;
        log_change(
            "stream_replicas",
            self.stream_replicas != replicas,
            replicas.to_string(),
        );
        let memory = new.consumer_memory_storage;
        log_change(
            "consumer_memory_storage",
            self.consumer_memory_storage != memory,
            memory.to_string(),
        );
        let inactive = new.consumer_inactive_threshold_ns;
        log_change(
            "consumer_inactive_threshold",
            self.consumer_inactive_threshold_ns != inactive,
            crate::reload::go_duration(inactive).to_string(),
        );
        Ok(lines)
    }
}

#[cfg(test)]
mod tests {
    use crate::Options;
    use crate::tests::parse;

    fn settings(text: &str) -> Result<Options, Vec<String>> {
        parse(text, "a.conf", &mut natterjack_conf::NoSource)
    }

    #[test]
    fn the_block_has_its_defaults() {
        let mqtt = settings("mqtt { port: 1883 }").unwrap().mqtt;
        assert_eq!(
            (&*mqtt.host, mqtt.port, mqtt.max_ack_pending),
            ("0.0.0.0", 1883, 1024)
        );
        let mqtt = settings(
            "mqtt { listen: \"127.0.0.1:7\", ack_wait: \"2s\", max_pending: 0, authorization { user: a, pass: b } }",
        )
        .unwrap()
        .mqtt;
        assert_eq!((mqtt.ack_wait_ns, mqtt.max_ack_pending), (2_000_000_000, 1024));
        assert_eq!(
            (mqtt.user.as_deref(), mqtt.password.as_deref()),
            (Some("a"), Some("b"))
        );
        assert_eq!(settings("port: 4222").unwrap().mqtt.port, 0);
    }

    #[test]
    fn invalid_values_get_nats_server_error_texts() {
        for (text, expected) in [
            ("mqtt: 5", "a.conf:1:0: Expected mqtt to be a map, got int64"),
            (
                "mqtt { max_ack_pending: 70000 }",
                "a.conf:1:7: invalid value 70000, should in [0..65535] range",
            ),
            ("mqtt { foo: 1 }", "a.conf:1:7: unknown field \"foo\""),
            (
                "mqtt { ack_wait: x }",
                "a.conf:1:7: error parsing ack_wait: time: invalid duration \"x\"",
            ),
            (
                "mqtt { authorization { users: [] } }",
                "a.conf:1:23: unknown field \"users\"",
            ),
            (
                "mqtt { max_keep_alive: \"24h\" }",
                "a.conf:1:7: max_keep_alive must be between 1s and 65535s",
            ),
            (
                "mqtt { receive_maximum: 0 }",
                "a.conf:1:7: receive_maximum must be between 1 and 65535",
            ),
            (
                "mqtt { from_nats: [ {subject: \"a/#\", qos: 1} ] }",
                "a.conf:1:21: from_nats needs a NATS subject such as \"cmd.>\", got \"a/#\"",
            ),
        ] {
            assert_eq!(settings(text).unwrap_err(), [expected], "{text}");
        }
    }

    #[test]
    fn unusable_mqtt_settings_prevent_start() {
        let js = "jetstream: true";
        for (text, expected) in [
            (
                "mqtt { port: 1883 }".to_owned(),
                "mqtt requires JetStream to be enabled if running in standalone mode",
            ),
            (
                format!("{js}, mqtt {{ port: 1883, ack_wait: \"-1s\" }}"),
                "ack wait must be a positive value",
            ),
            (
                format!("{js}, mqtt {{ port: 1883, js_api_timeout: \"-1s\" }}"),
                "JS API timeout must be a positive value",
            ),
            (
                format!("{js}, mqtt {{ port: 1883, no_auth_user: a }}"),
                "no_auth_user: \"a\" present, but users/nkeys are not defined",
            ),
            (
                format!(
                    "{js}, mqtt {{ port: 1883, authorization {{ token: t }} }}, authorization {{ users: [ {{ user: b, password: c }} ] }}"
                ),
                "mqtt authentication token not compatible with presence of users/nkeys",
            ),
            (
                format!("{js}, mqtt {{ port: 1883 }}, cluster {{ name: c, port: 6222 }}"),
                "mqtt requires server name to be explicitly set",
            ),
        ] {
            let error = crate::check(&settings(&text).unwrap()).unwrap_err();
            assert_eq!(error.0, expected, "{text}");
        }
        assert!(crate::check(&settings("mqtt { }").unwrap()).is_ok());
        let leaf = "mqtt { port: 1883, js_domain: H }, leafnodes { remotes: [ { url: \"nats://h:1\" } ] }";
        assert!(crate::check(&settings(leaf).unwrap()).is_ok());
    }
}
