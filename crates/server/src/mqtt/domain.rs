//! The JetStream domain that stores the MQTT sessions and messages of an account.

use natterjack_mqtt::record::SESSION_PREFIX;

use crate::account::GLOBAL_ACCOUNT;
use crate::live::Live;

/// Subjects that only one JetStream may store, since clients use the sequences in its responses.
const OWN_RECORDS: [&str; 3] = ["$MQTT.sess.*", "$MQTT.qos2.in.>", "$MQTT.out.>"];

/// The domain for `account`, if it is not the server's own. `default_js_domain` takes precedence over `js_domain`.
pub(super) fn remote<'a>(live: &'a Live, account: &str) -> Option<&'a str> {
    let of_account = live.options.default_domains.get(account);
    let named = of_account.filter(|name| !name.is_empty());
    let named = named.unwrap_or(&live.mqtt.domain);
    (!named.is_empty() && *named != live.options.jetstream.domain).then_some(named.as_str())
}

/// The subject of the JetStream API request `endpoint` for `account`.
pub(super) fn api_subject(live: &Live, account: &str, what: &str) -> String {
    match remote(live, account) {
        None => format!("$JS.API.{what}"),
        Some(domain) => format!("$JS.{domain}.API.{what}"),
    }
}

/// Prefix of the subjects of the account's sessions. As in nats-server, it names their domain.
pub(super) fn session_prefix(live: &Live, account: &str) -> String {
    let of_account = live.options.default_domains.get(account);
    if of_account.is_some_and(String::is_empty) && live.mqtt.domain.is_empty() {
        return SESSION_PREFIX.to_owned();
    }
    match remote(live, account).unwrap_or(&live.options.jetstream.domain) {
        "" => SESSION_PREFIX.to_owned(),
        domain => format!("{SESSION_PREFIX}{domain}."),
    }
}

/// Subjects that must not be sent over leaf node connections of `account`, since the local JetStream stores them.
pub(crate) fn kept_here(live: &Live, account: &str) -> &'static [&'static str] {
    let configured = live.options.accounts.iter().find(|known| known.name == account);
    let has_jetstream = live.options.jetstream.enabled
        && (account == GLOBAL_ACCOUNT || configured.is_none_or(|known| known.jetstream.is_some()));
    if live.mqtt.port != 0 && has_jetstream && remote(live, account).is_none() {
        &OWN_RECORDS
    } else {
        &[]
    }
}
