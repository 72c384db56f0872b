//! Handles SUBSCRIBE and UNSUBSCRIBE. QoS 0 messages arrive through a plain subscription, QoS 1 and 2 messages through
//! JetStream consumers.

use std::sync::Arc;

use natterjack_auth::Verdict;
use natterjack_auth::access::{Action, Party, decide};
use natterjack_broker::conn::CloseReason;
use natterjack_broker::mqtt::subscriber::Subscriber;
use natterjack_broker::mqtt::trace;
use natterjack_broker::router::sub::{Sub, Target};
use natterjack_mqtt::error::Quoted;
use natterjack_mqtt::{Filter, QoS, encode, record, topic};
use natterjack_subject::is_valid_subject;
use natterjack_subject::names::nuid;
use serde_json::{Value, json};

use super::client::Client;
use super::error::SessionError;
use super::inbox::Deliveries;
use super::session::{Consumer, PUBREL_CONSUMER, TOTAL_ACK_PENDING_MAX, covered_subjects};
use super::streams::api::ApiError;

/// Default inactive threshold of a clean session's consumers, in nanoseconds. It removes those that a server crash left
/// behind.
const CLEAN_INACTIVE_THRESHOLD_NS: u64 = 300_000_000_000;

impl Client {
    pub(super) async fn on_subscribe(&mut self, id: u16, filters: &[Filter<'_>]) {
        trace::received(&self.conn, || trace::subscribe(id, filters));
        let before = self.session.as_ref().map(|session| session.record.clone());
        let mut codes = Vec::with_capacity(filters.len());
        let mut accepted = Vec::new();
        for filter in filters {
            let granted = self.subscribe(filter).await;
            codes.push(
                granted
                    .as_ref()
                    .map_or(encode::SUBSCRIPTION_REFUSED, |(_, qos)| qos.number()),
            );
            accepted.extend(granted);
        }
        if !self.store_session_if_changed(before).await {
            return;
        }
        // Read before SUBACK: whatever is retained later reaches the subscriptions as a live message.
        let last_retained = if accepted.is_empty() {
            0
        } else {
            self.last_retained().await
        };
        let mut out = Vec::new();
        encode::suback(&mut out, id, &codes);
        trace::sent(&self.conn, || format!("SUBACK pi={id}"));
        self.login.send(&out);
        for (subject, qos) in accepted {
            self.send_retained(&subject, qos, last_retained).await;
        }
    }

    /// Stores the session if it differs from `before`. For a clean session only the consumers count, since they must be
    /// found again for deletion. Returns `false` on failure.
    async fn store_session_if_changed(&mut self, before: Option<record::Session>) -> bool {
        let (Some(session), Some(before)) = (&self.session, before) else {
            return false;
        };
        let now = &session.record;
        let is_same = if now.clean {
            (&now.cons, &now.pubrel) == (&before.cons, &before.pubrel)
        } else {
            *now == before
        };
        if is_same {
            return true;
        }
        if let Err(failure) = self.store_session().await {
            tracing::error!("{} - unable to store session: {failure}", self.conn.label());
            self.conn.close(CloseReason::ProtocolViolation);
            return false;
        }
        true
    }

    /// Subscribes to one filter. Returns its subject and the granted QoS, or `None` if it is refused.
    async fn subscribe(&mut self, filter: &Filter<'_>) -> Option<(String, QoS)> {
        let refuse = |client: &Self, reason: &str| {
            let (label, filter) = (client.conn.label(), Quoted::new(filter.topic.as_bytes()));
            tracing::error!("{label} - invalid topic {filter}: {reason}");
        };
        let subject = match topic::filter_to_subject(filter.topic) {
            Ok(subject) => String::from_utf8(subject).ok()?,
            Err(error) => {
                refuse(self, &error.to_string());
                return None;
            }
        };
        if !is_valid_subject(subject.as_bytes()) {
            refuse(self, "invalid subject");
            return None;
        }
        if subject.as_bytes().starts_with(record::OWN_PREFIX) {
            refuse(self, "reserved for the server");
            return None;
        }
        if self.is_off_limits(&subject) {
            refuse(
                self,
                "not allowed for this user, and subscribed to by the session's owner",
            );
            return None;
        }
        let mut qos = filter.qos;
        if qos == QoS::ExactlyOnce && self.login.config().mqtt.downgrade_qos2_subscribe {
            let label = self.conn.label();
            tracing::warn!("{label} - Downgrading subscription QoS2 to QoS1 for {subject:?}, as configured");
            qos = QoS::AtLeastOnce;
        }
        if !self.may_consume(qos) {
            refuse(
                self,
                "the user is denied the subjects on which this QoS is delivered",
            );
            return None;
        }
        if !self.subscribe_plain(&subject, qos) {
            return None;
        }
        let consumers = if qos == QoS::AtMostOnce {
            self.delete_consumers(&subject).await;
            Ok(())
        } else {
            self.add_consumers(&subject, qos).await
        };
        if let Err(reason) = consumers {
            tracing::error!(
                "{} - unable to add subscription {subject:?}: {reason}",
                self.conn.label()
            );
            self.unsubscribe(&subject).await;
            return None;
        }
        let session = self.session.as_mut()?;
        session.record.subs.insert(subject.clone(), qos.number());
        Some((subject, qos))
    }

    /// Adds or updates the plain subscription to `subject`, which receives QoS 0 messages, and all others too if `qos`
    /// is 0. Returns `false` if the client lacks permission.
    pub(super) fn subscribe_plain(&mut self, subject: &str, qos: QoS) -> bool {
        let Some(session) = &mut self.session else {
            return false;
        };
        if let Some(existing) = session.subscriptions.get_mut(subject) {
            existing.qos = qos;
            if qos == QoS::AtMostOnce {
                session.in_flight.forget(existing.retained_consumer);
            }
            for sub in &existing.subs {
                if let Target::Mqtt(to) = &sub.target {
                    to.set_qos(qos);
                }
            }
            return true;
        }
        let mut subs = Vec::new();
        for (subject, key) in covered_subjects(subject) {
            let Some(verdict) = self.login.check_sub(subject.as_bytes(), key.as_bytes()) else {
                return false;
            };
            let to = Subscriber::new(&self.conn, qos);
            let filtered = verdict == Verdict::Filtered;
            subs.push(Sub::mqtt(subject.as_bytes(), key.as_bytes(), to, filtered));
        }
        subs.iter().for_each(|sub| self.login.subscribe(sub));
        let subscription = super::session::Subscription {
            qos,
            subs,
            retained_consumer: session.next_consumer_number(),
        };
        session.subscriptions.insert(subject.to_owned(), subscription);
        true
    }

    /// Whether the client's permissions let its session subscribe to the deliveries that `qos` needs.
    fn may_consume(&self, qos: QoS) -> bool {
        let permissions = self.conn.state.lock().permissions.clone();
        let allows = |prefix: &str| {
            let subject = format!("{prefix}*");
            decide(
                Party::MqttSession,
                permissions.as_deref(),
                Action::Subscribe,
                subject.as_bytes(),
                None,
            )
            .is_allowed()
        };
        (qos < QoS::AtLeastOnce || allows(record::DELIVER_PREFIX))
            && (qos < QoS::ExactlyOnce || allows(record::DELIVER_RELEASE_PREFIX))
    }

    /// Creates the missing consumers of a subscription, and attaches to existing ones.
    async fn add_consumers(&mut self, subject: &str, qos: QoS) -> Result<(), SessionError> {
        if qos == QoS::ExactlyOnce {
            self.add_pubrel_consumer().await.map_err(SessionError::Consumer)?;
        }
        for (subject, key) in covered_subjects(subject) {
            let Some(session) = &self.session else { break };
            if session.consumer(&key).is_some() {
                continue;
            }
            // The session is resumed, or the subscription was dormant for lack of permission.
            if let Some(config) = session.record.cons.get(&key).cloned() {
                self.attach_consumer(&key, &config);
                continue;
            }
            let pending = |config: &Value| config["max_ack_pending"].as_u64().unwrap_or(0);
            let limit = u64::from(self.login.config().mqtt.max_ack_pending);
            let total = session.record.cons.values().map(pending).sum::<u64>() + limit;
            if total > TOTAL_ACK_PENDING_MAX {
                return Err(SessionError::AckPendingLimit {
                    total,
                    limit: TOTAL_ACK_PENDING_MAX,
                });
            }
            let name = format!("{}_{}", session.hash, nuid(&mut rand::random));
            let deliver = format!("{}{}", record::DELIVER_PREFIX, nuid(&mut rand::random));
            let filter = format!("{}{subject}", record::MESSAGE_PREFIX);
            let config = self.consumer_config(&name, &filter, &deliver);
            self.attach_consumer(&key, &config);
            let created = self.create_consumer(record::MESSAGES, &config).await;
            if let Some(session) = &mut self.session {
                session.record.cons.insert(key, config);
            }
            created.map_err(SessionError::Consumer)?;
        }
        Ok(())
    }

    /// Creates the PUBREL consumer, of which every session with a QoS 2 subscription has one.
    async fn add_pubrel_consumer(&mut self) -> Result<(), ApiError> {
        let Some(session) = self
            .session
            .as_ref()
            .filter(|session| session.record.pubrel.is_none())
        else {
            return Ok(());
        };
        let hash = &session.hash;
        let config = self.consumer_config(
            &format!("{}{hash}", record::RELEASE_CONSUMER_PREFIX),
            &format!("{}{hash}", record::RELEASE_PREFIX),
            &format!("{}{hash}", record::DELIVER_RELEASE_PREFIX),
        );
        self.attach_pubrel_consumer(&config);
        self.create_consumer(record::OUTGOING, &config).await?;
        if let Some(session) = &mut self.session {
            session.record.pubrel = Some(config);
        }
        Ok(())
    }

    fn consumer_config(&self, name: &str, filter: &str, deliver: &str) -> Value {
        let options = &self.login.config().mqtt;
        let mut config = json!({
            "durable_name": name,
            "deliver_policy": "new",
            "ack_policy": "explicit",
            "ack_wait": options.ack_wait_ns,
            "filter_subject": filter,
            "replay_policy": "instant",
            "max_ack_pending": options.max_ack_pending,
            "deliver_subject": deliver,
            "num_replicas": 0,
        });
        if options.consumer_memory_storage {
            config["mem_storage"] = true.into();
        }
        let is_clean = self.session.as_ref().is_some_and(|session| session.record.clean);
        let inactive_ns = match options.consumer_inactive_threshold_ns {
            0 if is_clean => CLEAN_INACTIVE_THRESHOLD_NS,
            configured => configured,
        };
        if inactive_ns > 0 {
            config["inactive_threshold"] = inactive_ns.into();
        }
        config
    }

    async fn create_consumer(&mut self, stream: &str, config: &Value) -> Result<Value, ApiError> {
        let name = config["durable_name"].as_str().unwrap_or_default();
        let endpoint = format!("CONSUMER.DURABLE.CREATE.{stream}.{name}");
        let request = json!({ "stream_name": stream, "config": config });
        self.api(&endpoint, &request).await
    }

    /// Subscribes to the deliveries of the consumer with `config`, which belongs to the subscription `key`.
    pub(super) fn attach_consumer(&mut self, key: &str, config: &Value) {
        let number = self
            .session
            .as_mut()
            .map_or(PUBREL_CONSUMER, |session| session.next_consumer_number());
        self.subscribe_deliveries(number, key, config);
    }

    /// Subscribes to the deliveries of the PUBREL consumer.
    pub(super) fn attach_pubrel_consumer(&mut self, config: &Value) {
        self.subscribe_deliveries(PUBREL_CONSUMER, "", config);
    }

    fn subscribe_deliveries(&mut self, consumer: u32, key: &str, config: &Value) {
        let deliver = config["deliver_subject"].as_str().unwrap_or_default();
        let inbox = Arc::clone(&self.inbox);
        let sub = Sub::client_service(deliver.as_bytes(), Arc::new(Deliveries { inbox, consumer }));
        self.login.subscribe(&sub);
        if let Some(session) = &mut self.session {
            let key = key.to_owned();
            session.consumers.insert(consumer, Consumer { key, sub });
        }
    }

    pub(super) async fn on_unsubscribe(&mut self, id: u16, filters: &[&str]) {
        trace::received(&self.conn, || trace::unsubscribe(id, filters));
        let before = self.session.as_ref().map(|session| session.record.clone());
        for filter in filters {
            let subject = topic::filter_to_subject(filter).ok().map(String::from_utf8);
            if let Some(Ok(subject)) = subject
                && !self.is_off_limits(&subject)
            {
                self.unsubscribe(&subject).await;
            }
        }
        if !self.store_session_if_changed(before).await {
            return;
        }
        let mut out = Vec::new();
        encode::unsuback(&mut out, id);
        trace::sent(&self.conn, || format!("UNSUBACK pi={id}"));
        self.login.send(&out);
    }

    /// Removes the subscription to `subject`, if there is one.
    async fn unsubscribe(&mut self, subject: &str) {
        let Some(session) = &mut self.session else { return };
        session.record.subs.remove(subject);
        if let Some(subscription) = session.subscriptions.remove(subject) {
            subscription.subs.iter().for_each(|sub| self.conn.remove_sub(sub));
            session.drop_messages(subscription.retained_consumer);
        }
        self.delete_consumers(subject).await;
    }

    /// Deletes the consumers of a subscription. Their in-flight messages are not redelivered.
    async fn delete_consumers(&mut self, subject: &str) {
        for (_, key) in covered_subjects(subject) {
            let Some(session) = &mut self.session else { return };
            if let Some(number) = session.consumer(&key) {
                session.drop_messages(number);
                if let Some(consumer) = session.consumers.remove(&number) {
                    self.conn.remove_sub(&consumer.sub);
                }
            }
            let Some(config) = session.record.cons.remove(&key) else {
                continue;
            };
            let name = config["durable_name"].as_str().unwrap_or_default();
            let endpoint = format!("CONSUMER.DELETE.{}.{name}", record::MESSAGES);
            if let Err(failure) = self.api(&endpoint, &Value::Null).await {
                natterjack_net::debug!(
                    "{} - unable to delete consumer {name:?}: {failure}",
                    self.conn.label()
                );
            }
        }
    }

    /// Resumes the subscriptions of a stored session. Those that the client lacks permission for stay in the record,
    /// and keep their messages.
    pub(super) async fn resume(&mut self) {
        let Some(session) = &self.session else { return };
        let record = session.record.clone();
        if let Some(config) = &record.pubrel {
            self.attach_pubrel_consumer(config);
        }
        for (subject, qos) in &record.subs {
            let qos = QoS::from_number(*qos).unwrap_or_default();
            if self.is_off_limits(subject) || !self.may_consume(qos) || !self.subscribe_plain(subject, qos) {
                continue;
            }
            if qos > QoS::AtMostOnce
                && let Err(reason) = self.add_consumers(subject, qos).await
            {
                tracing::error!(
                    "{} - unable to resume subscription {subject:?}: {reason}",
                    self.conn.label()
                );
            }
        }
        self.store_session_if_changed(Some(record)).await;
    }

    /// Detaches from the consumers of subscriptions that a reload has revoked.
    pub(super) fn detach_revoked_consumers(&mut self) {
        let Some(session) = &mut self.session else { return };
        let is_closed = |sub: &Arc<Sub>| sub.closed.load(std::sync::atomic::Ordering::Relaxed);
        let revoked = |subscription: &super::session::Subscription| subscription.subs.iter().any(is_closed);
        let revoked: Vec<String> = session
            .subscriptions
            .iter()
            .filter(|(_, subscription)| revoked(subscription))
            .map(|(subject, _)| subject.clone())
            .collect();
        for subject in revoked {
            for (_, key) in covered_subjects(&subject) {
                if let Some(consumer) = session.consumer(&key).and_then(|n| session.consumers.remove(&n)) {
                    self.conn.remove_sub(&consumer.sub);
                }
            }
            if let Some(subscription) = session.subscriptions.remove(&subject) {
                session.drop_messages(subscription.retained_consumer);
                subscription.subs.iter().for_each(|sub| self.conn.remove_sub(sub));
            }
        }
    }
}
