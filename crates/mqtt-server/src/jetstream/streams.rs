//! The streams behind MQTT. They are created when an account first uses MQTT, and again if one is deleted.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use natterjack_broker::mqtt::domain;
use natterjack_jsapi::json;
use natterjack_jsapi::stream::{Discard, Retention, StreamConfig, StreamInfo};
use natterjack_mqtt::record::{INCOMING_PREFIX, MESSAGE_PREFIX, RETAINED_PREFIX, SESSION_PREFIX};
use natterjack_mqtt_session::host::{Backend as _, Failure, FailureKind, Stream};

use super::wire::{self, Encoded, Form};
use super::{Port, Requester};
use crate::account::MqttAccount;

/// Most replicas of a stream, unless the configuration sets the number.
const REPLICAS_MAX: usize = 3;

#[derive(Debug, Default)]
pub(crate) struct Streams {
    is_ready: AtomicBool,
    /// A bit for each stream whose subscription was visible here when it was found to exist.
    visible: AtomicU8,
    /// Locked during the setup. Whether the per-session streams of an old nats-server must still be converted.
    needs_transfer: tokio::sync::Mutex<bool>,
}

impl Streams {
    pub(super) fn distrust(&self) {
        self.is_ready.store(false, Ordering::Release);
    }
}

/// The name of `stream` in nats-server's error messages.
const fn description(stream: Stream) -> &'static str {
    match stream {
        Stream::Sessions => "sessions",
        Stream::Messages => "messages",
        Stream::Incoming => "QoS2 incoming messages",
        Stream::Releases => "QoS2 outgoing PUBREL",
        Stream::Retained => "retained messages",
    }
}

fn subject(stream: Stream, session_prefix: &str) -> String {
    match stream {
        // Without a domain `>` would match the sessions of all domains.
        Stream::Sessions if session_prefix == SESSION_PREFIX => format!("{session_prefix}*"),
        Stream::Sessions => format!("{session_prefix}>"),
        Stream::Messages => format!("{MESSAGE_PREFIX}>"),
        Stream::Incoming => format!("{INCOMING_PREFIX}>"),
        Stream::Releases => "$MQTT.out.>".to_owned(),
        Stream::Retained => format!("{RETAINED_PREFIX}>"),
    }
}

/// Enables batched reads and message expiry, which streams created by nats-server or an earlier release lack.
fn add_features(stream: Stream, config: &mut StreamConfig) {
    config.allow_direct |= matches!(stream, Stream::Sessions | Stream::Retained);
    config.allow_msg_ttl |= matches!(stream, Stream::Messages | Stream::Retained);
}

fn new_config(stream: Stream, replicas: usize, session_prefix: &str) -> StreamConfig {
    let is_queue = matches!(stream, Stream::Messages | Stream::Releases);
    let mut config = StreamConfig {
        name: stream.name().to_owned(),
        subjects: vec![subject(stream, session_prefix)],
        retention: if is_queue {
            Retention::Interest
        } else {
            Retention::Limits
        },
        max_msgs_per_subject: i64::from(!is_queue),
        discard: if stream == Stream::Incoming {
            Discard::New
        } else {
            Discard::Old
        },
        discard_new_per_subject: stream == Stream::Incoming,
        num_replicas: i64::try_from(replicas).unwrap_or(1),
        ..StreamConfig::default()
    };
    add_features(stream, &mut config);
    config
}

/// A bit for each stream whose leader's subscription is visible here.
fn visible_streams(account: &MqttAccount) -> u8 {
    let is_visible = |stream| {
        account
            .account
            .is_subscribed(subject(stream, &account.session_prefix).as_bytes(), None)
    };
    Stream::ALL
        .into_iter()
        .fold(0, |bits, stream| bits << 1 | u8::from(is_visible(stream)))
}

impl<P: Port> Requester<P> {
    /// Sends a request about a stream, and parses the info that answers it.
    pub(super) async fn stream_api(
        &mut self,
        verb: &str,
        name: &str,
        config: Option<&StreamConfig>,
    ) -> Result<StreamInfo, Failure> {
        let request = Encoded::api(
            format!("STREAM.{verb}.{name}"),
            config.map(json::to_vec).unwrap_or_default(),
            Form::StreamInfo,
        );
        self.exchange(&request, |response| Some(wire::parse(&response)))
            .await
    }

    /// Creates the streams unless they are known to exist. One whose subscription has vanished is looked up again.
    pub(crate) async fn prepare_streams(&mut self) -> Result<(), Failure> {
        let account = Arc::clone(&self.account);
        let streams = &account.streams;
        let is_ready = || {
            let visible = visible_streams(&account);
            streams.is_ready.load(Ordering::Acquire)
                && streams.visible.fetch_or(visible, Ordering::Relaxed) & !visible == 0
        };
        if is_ready() {
            return Ok(());
        }
        // A wait behind attempts that fail must end too.
        let limit = std::time::Duration::from_millis(self.api_timeout_ms().saturating_mul(3));
        let mut needs_transfer = tokio::time::timeout(limit, streams.needs_transfer.lock())
            .await
            .map_err(|_| Failure::timeout())?;
        if is_ready() {
            return Ok(());
        }
        Box::pin(self.create_streams(&mut needs_transfer)).await?;
        if *needs_transfer {
            match Box::pin(self.transfer_sessions()).await {
                Ok(()) => *needs_transfer = false,
                Err(failure) => tracing::error!("Unable to transfer MQTT session streams: {failure}"),
            }
        }
        streams
            .visible
            .store(visible_streams(&account), Ordering::Relaxed);
        // After a failed transfer, the next client tries again.
        streams.is_ready.store(!*needs_transfer, Ordering::Release);
        Ok(())
    }

    async fn create_streams(&mut self, needs_transfer: &mut bool) -> Result<(), Failure> {
        let (account, replicas) = (Arc::clone(&self.account.account.name), self.replicas());
        if self.account.streams.visible.load(Ordering::Relaxed) == 0 {
            let domain = domain::remote_domain(self.port.config(), &account);
            let domain = domain.map_or_else(String::new, |domain| format!(" in domain {domain:?}"));
            tracing::info!(
                "Creating MQTT streams/consumers with replicas {replicas} for account {account:?}{domain}"
            );
        }
        let mut has_lost_state = false;
        for stream in Stream::ALL {
            let fail = |action: &str, failure: Failure| {
                let text = format!(
                    "{action} {} stream for account {account:?}: {failure}",
                    description(stream)
                );
                Failure::new(
                    if failure.kind == FailureKind::Full {
                        failure.kind
                    } else {
                        FailureKind::Unavailable
                    },
                    text,
                )
            };
            match self.stream_api("INFO", stream.name(), None).await {
                Ok(info) => self
                    .update_stream(stream, info.config)
                    .await
                    .map_err(|failure| fail("update", failure))?,
                Err(failure) if failure.kind == FailureKind::NoStream => {
                    *needs_transfer |= stream == Stream::Sessions;
                    has_lost_state |= !matches!(stream, Stream::Retained | Stream::Incoming);
                    let config = new_config(stream, replicas, self.session_prefix());
                    self.stream_api("CREATE", stream.name(), Some(&config))
                        .await
                        .map_err(|failure| fail("create", failure))?;
                }
                Err(failure) => return Err(fail("lookup", failure)),
            }
        }
        if has_lost_state {
            self.publish(self.account.created_subject().as_bytes(), None, b"", b"");
        }
        Ok(())
    }

    /// Brings an existing stream up to date.
    async fn update_stream(&mut self, stream: Stream, mut config: StreamConfig) -> Result<(), Failure> {
        let (account, name) = (Arc::clone(&self.account.account.name), stream.name());
        let (current, configured) = (config.num_replicas, self.settings().stream_replicas);
        if configured > 0 && current != configured {
            let description = description(stream);
            tracing::warn!(
                "MQTT {description} stream replicas mismatch: current is {current} but configuration is {configured} for '{account} > {name}'"
            );
        }
        if stream == Stream::Retained {
            self.convert_retained(&mut config).await?;
        }
        let before = config.clone();
        add_features(stream, &mut config);
        if config == before {
            return Ok(());
        }
        match self.stream_api("UPDATE", name, Some(&config)).await {
            Err(failure) if failure.kind == FailureKind::Unavailable => return Err(failure),
            Err(failure) => tracing::warn!(
                "Unable to enable direct gets and message TTLs on '{account} > {name}': {failure}"
            ),
            Ok(_) => {}
        }
        Ok(())
    }

    /// Lets the sweeper read a session stream that no client of this version has used yet.
    pub(crate) async fn update_session_stream(&mut self) -> Result<(), Failure> {
        let info = self.stream_api("INFO", Stream::Sessions.name(), None).await?;
        self.update_stream(Stream::Sessions, info.config).await
    }

    /// Number of replicas: the cluster's online servers, or its configured routes if those are more.
    fn replicas(&mut self) -> usize {
        if let Some(configured) = usize::try_from(self.settings().stream_replicas)
            .ok()
            .filter(|n| *n > 0)
        {
            return configured;
        }
        let broker = &self.port.dispatcher().broker;
        let routes = broker
            .cluster
            .get()
            .map_or(1, |cluster| cluster.options.routes.len());
        let online = broker
            .peers
            .get()
            .map_or(0, |peers| peers.online_servers(&broker.cluster_name()));
        routes.max(online).clamp(1, REPLICAS_MAX)
    }
}
