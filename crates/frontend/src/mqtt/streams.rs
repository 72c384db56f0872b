//! The JetStream streams behind MQTT, created when the first client of an account connects.

pub(super) mod api;
mod legacy;
pub(super) mod requester;

use std::sync::Arc;

use natterjack_broker::mqtt::domain;
use natterjack_mqtt::record::{INCOMING, MESSAGES, OUTGOING, RETAINED, SESSION_PREFIX, SESSIONS};
use serde_json::{Value, json};

use super::client::Client;
use super::clients::MqttClients;
use super::error::SessionError;
use api::ApiError;

/// The streams in creation order, each with its description in nats-server's error messages.
const STREAMS: [(&str, &str); 5] = [
    (SESSIONS, "sessions"),
    (MESSAGES, "messages"),
    (INCOMING, "QoS2 incoming messages"),
    (OUTGOING, "QoS2 outgoing PUBREL"),
    (RETAINED, "retained messages"),
];

/// Most replicas of a stream, unless the configuration sets the number.
const REPLICAS_MAX: usize = 3;

/// Setup state of an account's streams.
#[derive(Debug, Default)]
pub(super) struct Streams {
    exist: bool,
    /// Whether legacy per-session streams must still be migrated into the new session stream.
    needs_transfer: bool,
}

fn config(name: &str, replicas: usize, sessions: &str) -> Value {
    let mut config = json!({
        "name": name,
        "retention": "limits",
        "storage": "file",
        "num_replicas": replicas,
        "discard": "old",
    });
    let (subject, others) = match name {
        SESSIONS => (sessions, json!({ "max_msgs_per_subject": 1 })),
        MESSAGES => ("$MQTT.msgs.>", json!({ "retention": "interest" })),
        OUTGOING => ("$MQTT.out.>", json!({ "retention": "interest" })),
        RETAINED => ("$MQTT.rmsgs.>", json!({ "max_msgs_per_subject": 1 })),
        _ => (
            "$MQTT.qos2.in.>",
            json!({ "max_msgs_per_subject": 1, "discard": "new", "discard_new_per_subject": true }),
        ),
    };
    config["subjects"] = json!([subject]);
    for (key, value) in others.as_object().into_iter().flatten() {
        config[key] = value.clone();
    }
    config
}

fn stream_error(action: &'static str, stream: &'static str, account: &str, error: ApiError) -> SessionError {
    SessionError::Stream {
        action,
        stream,
        account: account.to_owned(),
        error,
    }
}

impl Client {
    /// Creates the account's streams unless they exist.
    pub(super) async fn prepare_streams(&mut self, clients: &Arc<MqttClients>) -> Result<(), SessionError> {
        let mut streams = clients.streams.lock().await;
        if !streams.exist {
            self.create_streams(&mut streams).await?;
            streams.exist = true;
        }
        if streams.needs_transfer {
            match self.transfer_sessions().await {
                Ok(()) => streams.needs_transfer = false,
                // The next client tries again.
                Err(failure) => tracing::error!("Unable to transfer MQTT session streams: {failure}"),
            }
        }
        Ok(())
    }

    async fn create_streams(&mut self, streams: &mut Streams) -> Result<(), SessionError> {
        let account = Arc::clone(&self.login.dispatcher().account.name);
        let replicas = self.replicas();
        let prefix = self.session_prefix();
        // Without a domain `>` would match the sessions of all domains.
        let wildcard = if prefix == SESSION_PREFIX { '*' } else { '>' };
        let sessions = format!("{prefix}{wildcard}");
        let domain = domain::remote_domain(self.login.config(), &account);
        let domain = domain.map_or_else(String::new, |domain| format!(" in domain {domain:?}"));
        tracing::info!(
            "Creating MQTT streams/consumers with replicas {replicas} for account {account:?}{domain}"
        );
        for (name, description) in STREAMS {
            match self
                .api_with_retry(&format!("STREAM.INFO.{name}"), &Value::Null)
                .await
            {
                Ok(info) => {
                    self.check_stream(&account, name, description, &info["config"])
                        .await?;
                    continue;
                }
                Err(failure) if failure.code == ApiError::NO_STREAM => {}
                Err(failure) => return Err(stream_error("lookup", description, &account, failure)),
            }
            streams.needs_transfer |= name == SESSIONS;
            let config = config(name, replicas, &sessions);
            self.api_with_retry(&format!("STREAM.CREATE.{name}"), &config)
                .await
                .map_err(|failure| stream_error("create", description, &account, failure))?;
        }
        Ok(())
    }

    /// Compares an existing stream with what this server would create.
    async fn check_stream(
        &mut self,
        account: &str,
        name: &str,
        description: &'static str,
        config: &Value,
    ) -> Result<(), SessionError> {
        let current = config["num_replicas"].as_i64().unwrap_or(1);
        let configured = self.login.config().mqtt.stream_replicas;
        if configured > 0 && current != configured {
            tracing::warn!(
                "MQTT {description} stream replicas mismatch: current is {current} but configuration is {configured} for '{account} > {name}'"
            );
        }
        if name != RETAINED || !config.is_object() {
            return Ok(());
        }
        self.convert_retained(config.clone())
            .await
            .map_err(|failure| stream_error("update", description, account, failure))
    }

    /// Number of replicas: the cluster's online servers, or its configured routes if those are more.
    fn replicas(&self) -> usize {
        let configured = self.login.config().mqtt.stream_replicas;
        if let Some(configured) = usize::try_from(configured).ok().filter(|n| *n > 0) {
            return configured;
        }
        let cluster = self.broker.cluster.get();
        let routes = cluster.map_or(1, |cluster| cluster.options.routes.len());
        let peers = self.broker.peers.get();
        let online = peers.map_or(0, |peers| peers.online_servers(&self.broker.cluster_name()));
        routes.max(online).clamp(1, REPLICAS_MAX)
    }
}
