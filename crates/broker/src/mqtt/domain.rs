//! The JetStream domain that stores the MQTT sessions and messages of an account.

use natterjack_mqtt::record::SESSION_PREFIX;

use crate::account::GLOBAL_ACCOUNT;
use crate::active_config::ActiveConfig;

/// Subjects that only one JetStream may store, since clients use the sequences in its responses.
const LOCAL_SUBJECTS: [&str; 3] = ["$MQTT.sess.*", "$MQTT.qos2.in.>", "$MQTT.out.>"];

/// The domain for `account`, if it is not the server's own. `default_js_domain` takes precedence over `js_domain`.
pub fn remote_domain<'a>(config: &'a ActiveConfig, account: &str) -> Option<&'a str> {
    let of_account = config.options.default_domains.get(account);
    let named = of_account.filter(|name| !name.is_empty());
    let named = named.unwrap_or(&config.mqtt.domain);
    (!named.is_empty() && *named != config.options.jetstream.domain).then_some(named.as_str())
}

/// The subject of the JetStream API request `endpoint` for `account`.
pub fn api_subject(config: &ActiveConfig, account: &str, endpoint: &str) -> String {
    match remote_domain(config, account) {
        None => format!("$JS.API.{endpoint}"),
        Some(domain) => format!("$JS.{domain}.API.{endpoint}"),
    }
}

/// Prefix of the subjects of the account's sessions. As in nats-server, it names their domain.
pub fn session_prefix(config: &ActiveConfig, account: &str) -> String {
    let of_account = config.options.default_domains.get(account);
    if of_account.is_some_and(String::is_empty) && config.mqtt.domain.is_empty() {
        return SESSION_PREFIX.to_owned();
    }
    match remote_domain(config, account).unwrap_or(&config.options.jetstream.domain) {
        "" => SESSION_PREFIX.to_owned(),
        domain => format!("{SESSION_PREFIX}{domain}."),
    }
}

/// Subjects that must not be sent over leaf node connections of `account`, since the local JetStream stores them.
pub fn local_only_subjects(config: &ActiveConfig, account: &str) -> &'static [&'static str] {
    let configured = config.options.accounts.iter().find(|known| known.name == account);
    let has_jetstream = config.options.jetstream.enabled
        && (account == GLOBAL_ACCOUNT || configured.is_none_or(|known| known.jetstream.is_some()));
    if config.mqtt.port != 0 && has_jetstream && remote_domain(config, account).is_none() {
        &LOCAL_SUBJECTS
    } else {
        &[]
    }
}
