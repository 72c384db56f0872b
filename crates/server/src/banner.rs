//! The start-up banner in the log. Lines that tools parse keep nats-server's format.

use jiff::Timestamp;
use natterjack_auth::jwt::Trust;
use natterjack_auth::password::is_bcrypt;
use natterjack_broker::broker::Broker;
use natterjack_config::tls::Handshake;
use natterjack_config::{Options, size};
use natterjack_jsapi::versioning::NATS_SERVER_VERSION;
use natterjack_subject::names::name_hash;

/// A `max_payload` above this causes a warning.
const PAYLOAD_WARNING_BYTES: usize = 8 * 1024 * 1024;

/// Logs the server's version, identity and configuration warnings.
pub(crate) fn log_server(broker: &Broker) {
    tracing::info!("Starting nats-server");
    tracing::info!("  Version:  {NATS_SERVER_VERSION}");
    tracing::info!("  Natterjack: {}", env!("CARGO_PKG_VERSION"));
    tracing::info!("  Git:      [{}]", broker.info().git_commit);
    if natterjack_net::platform::is_portable() && natterjack_store::disk::is_portable() {
        tracing::info!("  System:   {}, with portable calls only", std::env::consts::OS);
    }
    let cluster = broker.cluster_name();
    if !cluster.is_empty() {
        tracing::info!("  Cluster:  {cluster}");
    }
    tracing::info!("  Name:     {}", broker.name);
    if broker.options.jetstream.enabled {
        tracing::info!("  Node:     {}", name_hash(&broker.name, 8));
    }
    tracing::info!("  ID:       {}", broker.id);
    if has_plaintext_password(&broker.options) {
        tracing::warn!("Plaintext passwords detected, use nkeys or bcrypt");
    }
    if let Some(file) = &broker.options.config_file {
        tracing::info!(
            "Using configuration file: {file} ({})",
            broker.options.config_digest
        );
    }
    log_operators(broker);
    if broker.options.limits.max_payload_bytes > PAYLOAD_WARNING_BYTES {
        let limit = size(PAYLOAD_WARNING_BYTES as u64);
        tracing::warn!(
            "Maximum payloads over {limit} are generally discouraged and could lead to poor performance"
        );
    }
    if !broker.options.default_domains.is_empty() {
        tracing::warn!(
            "The option `default_js_domain` is a temporary backwards compatibility measure and will be removed"
        );
    }
}

/// Logs the operators that the server trusts.
fn log_operators(broker: &Broker) {
    let config = broker.config.load();
    let operators = config.trust.as_deref().map_or(&[][..], Trust::operators);
    if operators.is_empty() {
        return;
    }
    let format_time = |second| {
        Timestamp::from_second(second).map_or_else(
            |_| String::new(),
            |time| time.strftime("%Y-%m-%d %H:%M:%S +0000 UTC").to_string(),
        )
    };
    tracing::info!("Trusted Operators");
    for operator in operators {
        tracing::info!("  System  : \"\"");
        tracing::info!("  Operator: {:?}", operator.name);
        tracing::info!("  Issued  : {}", format_time(operator.issued_s));
        let expires = match operator.expires_s {
            0 => "Never".to_owned(),
            second => format_time(second),
        };
        tracing::info!("  Expires : {expires}");
    }
    if broker.options.system_account.is_empty() {
        tracing::warn!("Trusted Operators should utilize a System Account");
    }
}

/// Logs whether TLS is required or available for clients.
pub(crate) fn log_tls(broker: &Broker) {
    let config = broker.config.load();
    let Some(endpoint) = config.client_tls() else {
        return;
    };
    // Clients have no choice when the handshake comes before INFO.
    let is_always_first = endpoint.options.handshake == Handshake::First;
    if config.tls.encryption.is_available() && !is_always_first {
        tracing::info!("TLS available for client connections");
    } else {
        tracing::info!("TLS required for client connections");
    }
    if is_always_first {
        tracing::warn!("Clients that are not using \"TLS Handshake First\" option will fail to connect");
    }
}

fn has_plaintext_password(options: &Options) -> bool {
    let accounts = options.accounts.iter().flat_map(|account| &account.users);
    let users = options.authorization.users.iter().chain(accounts);
    let mut passwords = users
        .map(|user| &user.password)
        .chain(&options.authorization.password);
    passwords.any(|password| !password.is_empty() && !is_bcrypt(password))
}
