//! Keeps the stored record and the consumers in line with the subscriptions.
//!
//! A session has one push consumer for all its QoS 1 and 2 subscriptions, which keeps the order across them. Each
//! connection sets a new deliver subject, which makes JetStream redeliver the unacknowledged messages, oldest first.
//! The epoch in the consumer's metadata fences earlier connections: JetStream refuses their updates.

use std::hash::{DefaultHasher, Hasher as _};

use natterjack_jsapi::Nanos;
use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig, DeliverPolicy};
use natterjack_jsapi::extensions::mqtt::{EPOCH, epoch};
use natterjack_mqtt::{QoS, record};

use super::outgoing::KEPT_MAX;
use super::{End, RETRY_MS, Session};
use crate::host::{Client, Delivery, Failure, FailureKind, Request, Stream, backlog};
use crate::record::{Claim, Consumer, Role};
use crate::subscriptions::{State, Subscription, named_parts, shortened, subject_of_part};

/// Inactive threshold of consumers that a crash could leave behind.
pub(super) const ABANDONED: Nanos = Nanos::from_secs(300);
/// Size in bytes that a record may have even if `max_payload` is smaller.
const RECORD_BYTES_MIN: usize = 1024 * 1024;
/// Most rounds of one sync. Another round follows when a consumer turns out to be missing or in use.
const ROUNDS_MAX: usize = 4;

/// A connection's view of one consumer of its session.
#[derive(Debug)]
struct Attachment {
    name: String,
    /// The source number, which identifies the consumer within the connection.
    source: u32,
    /// The deliver subject that is listened to, and its tag.
    listener: Option<(String, u32)>,
    /// Whether the consumer should exist, so that its absence means a lost queue.
    must_exist: bool,
    /// Digest of the configuration that JetStream has.
    applied: Option<u64>,
    /// Consumer sequence of the last delivery to the listener.
    last_delivery: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Attachments {
    all: Vec<Attachment>,
    last_number: u32,
    /// Digest of the record as it is stored.
    saved: Option<u64>,
    /// When the next background sync is due.
    pub(super) sync_at_ms: Option<u64>,
    pub(super) has_left_groups: bool,
    /// Whether DISCONNECT has replaced the expiry of a persistent session. If the new one is 0, the end must be stored
    /// before the consumers are deleted, or the session could be resumed meanwhile.
    pub(super) must_record_end: bool,
}

impl Attachments {
    pub(super) const fn next_number(&mut self) -> u32 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn is_sync_due(&self, client: &impl Client) -> bool {
        self.sync_at_ms.is_some_and(|at_ms| at_ms <= client.now_ms())
    }

    pub(super) fn sync_by(&mut self, at_ms: u64) {
        self.sync_at_ms = Some(self.sync_at_ms.map_or(at_ms, |earlier_ms| earlier_ms.min(at_ms)));
    }

    pub(super) fn add(&mut self, name: &str, must_exist: bool) {
        let source = self.next_number();
        self.all.reserve_exact(1);
        self.all.push(Attachment {
            name: name.to_owned(),
            source,
            listener: None,
            must_exist,
            applied: None,
            last_delivery: None,
        });
    }

    fn named(&mut self, name: &str) -> Option<&mut Attachment> {
        self.all.iter_mut().find(|attachment| attachment.name == name)
    }

    /// The source number of the consumer `name`, if it is the session's.
    pub(super) fn source_of(&self, name: &[u8]) -> Option<u32> {
        Some(
            self.all
                .iter()
                .find(|attachment| attachment.name.as_bytes() == name)?
                .source,
        )
    }
}

fn digest(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(bytes);
    hasher.finish()
}

fn new_deliver_subject(client: &mut impl Client, role: &Role) -> String {
    let prefix = if *role == Role::Releases {
        record::DELIVER_RELEASE_PREFIX
    } else {
        record::DELIVER_PREFIX
    };
    format!("{prefix}{}", client.unique_name())
}

/// Sets the filters of `config` to `subjects` in the stream of queued messages.
pub(super) fn set_filters<'a>(config: &mut ConsumerConfig, subjects: impl IntoIterator<Item = &'a str>) {
    let filters = subjects
        .into_iter()
        .map(|subject| format!("{}{subject}", record::MESSAGE_PREFIX));
    config.filter_subjects = filters.collect();
    if config.filter_subjects.len() == 1 {
        config.filter_subject = config.filter_subjects.remove(0);
    }
}

impl Session {
    /// Takes the session for this connection, by storing the record with the new epoch and new deliver subjects.
    pub(super) async fn claim(&mut self, client: &mut impl Client) -> Result<(), Failure> {
        self.consumers.all.clear();
        for consumer in &mut self.record.consumers {
            self.consumers.add(&consumer.name, true);
            consumer.deliver_subject = new_deliver_subject(client, &consumer.role);
        }
        let json = self.record.to_json();
        self.slot.store(client, &json).await?;
        self.consumers.saved = Some(digest(&json));
        Ok(())
    }

    /// Stores the record if it has changed. A conflict means that the session is no longer this connection's.
    pub(super) async fn save(&mut self, client: &mut impl Client) -> Result<(), Failure> {
        let json = self.record.to_json();
        if self.consumers.saved == Some(digest(&json)) {
            return Ok(());
        }
        self.consumers.saved = None;
        if let Err(failure) = self.slot.store(client, &json).await {
            // The conflict may be with this connection's own earlier write, whose PubAck was lost.
            let mut slot = self.slot.clone();
            let stored = if failure.kind == FailureKind::Conflict {
                slot.read(client).await?
            } else {
                None
            };
            let is_own =
                |claim: Claim| (claim.epoch, &claim.origin) == (self.record.epoch, &self.record.origin);
            if !stored
                .and_then(|message| Claim::parse(&message.payload))
                .is_some_and(is_own)
            {
                return Err(failure);
            }
            self.slot = slot;
            self.slot.store(client, &json).await?;
        }
        self.consumers.saved = Some(digest(&json));
        Ok(())
    }

    /// Stores the record, and then creates, updates and deletes consumers.
    pub(super) async fn sync(&mut self, client: &mut impl Client) -> Result<(), Failure> {
        let needs_review = |own: &Subscription| own.is_downgraded || (own.is_retained_due && own.watch > 0);
        self.consumers.sync_at_ms = self
            .record
            .subscriptions
            .0
            .values()
            .any(needs_review)
            .then(|| client.now_ms() + RETRY_MS);
        for _ in 0..ROUNDS_MAX {
            self.plan(client);
            self.save(client).await?;
            if self.put_consumers(client).await? {
                self.record.delete_stale(client).await?;
                return self.sync_groups(client).await;
            }
        }
        Err(Failure::new(
            FailureKind::Unavailable,
            "the consumers keep changing",
        ))
    }

    /// Checks that the record and the consumer's configuration are small enough to cross a leaf node connection.
    pub(super) fn check_record_size(&self, client: &impl Client) -> Result<(), Failure> {
        const BYTES_PER_FILTER: usize = 32;
        let keys = self
            .record
            .subscriptions
            .0
            .iter()
            .filter(|(_, own)| own.is_queued() || self.record.expiry_s > 0);
        let size: usize = keys
            .map(|(key, _)| (key.len() + BYTES_PER_FILTER) * (1 + usize::from(key.ends_with('>'))))
            .sum();
        let max = client.max_payload().max(RECORD_BYTES_MIN);
        if size > max {
            return Err(Failure::new(
                FailureKind::Full,
                format!("the session's subscriptions exceed {max} bytes"),
            ));
        }
        Ok(())
    }

    /// Runs a background sync, and schedules a retry if JetStream is unavailable.
    pub(super) async fn resync(&mut self, client: &mut impl Client) -> Result<(), End> {
        self.mark_retained_due();
        let synced = async {
            self.finish_downgrades(client).await?;
            self.sync(client).await
        };
        match synced.await {
            Err(failure) if failure.kind == FailureKind::Unavailable => {
                self.consumers.sync_by(client.now_ms() + RETRY_MS)
            }
            synced => synced.map_err(|failure| End::failed("restore session", &failure))?,
        }
        Ok(())
    }

    /// Makes the next sync write the record and all consumers again.
    pub(super) fn verify(&mut self, client: &impl Client) {
        self.consumers.saved = None;
        self.consumers
            .all
            .iter_mut()
            .for_each(|attachment| attachment.applied = None);
        self.members.iter_mut().for_each(super::groups::Member::distrust);
        self.consumers.sync_by(client.now_ms());
    }

    pub(super) fn new_consumer(&self, client: &mut impl Client, role: Role) -> Consumer {
        let prefix = if role == Role::Releases {
            record::RELEASE_CONSUMER_PREFIX
        } else {
            ""
        };
        Consumer {
            name: format!("{prefix}{}_{}", self.slot.hash, client.unique_name()),
            deliver_subject: new_deliver_subject(client, &role),
            start: 0,
            is_in_memory: client.settings().consumer_memory_storage,
            role,
        }
    }

    pub(super) fn has_filter_consumers(&self) -> bool {
        self.record
            .consumers
            .iter()
            .any(|consumer| matches!(consumer.role, Role::Filter(_)))
    }

    pub(super) fn has_consumer(&self, role: &Role) -> bool {
        self.record
            .consumers
            .iter()
            .any(|consumer| consumer.role == *role)
    }

    /// Adds the consumers that the subscriptions need to the record, and retires the others.
    fn plan(&mut self, client: &mut impl Client) {
        let subscriptions = &self.record.subscriptions;
        self.has_no_local = subscriptions.0.values().any(|own| own.options.no_local);
        let mut wanted: Vec<Role> = if self.has_filter_consumers() {
            let parts = subscriptions.queued(false).flat_map(|key| named_parts(key));
            // A session has both kinds of consumer if nats-server or an earlier release added a subscription after the merge.
            let is_merged = self.has_consumer(&Role::Session);
            parts
                .map(
                    |(_, name)| match is_merged && !self.record.has_filter_consumer(&name) {
                        true => Role::Session,
                        false => Role::Filter(name),
                    },
                )
                .collect()
        } else {
            subscriptions
                .queued(false)
                .take(1)
                .map(|_| Role::Session)
                .collect()
        };
        // A session that ends with its connection never has to send a PUBREL again.
        let has_qos2 = subscriptions
            .0
            .values()
            .any(|own| own.options.qos == QoS::ExactlyOnce);
        if self.has_consumer(&Role::Releases) || (has_qos2 && self.record.expiry_s > 0) {
            wanted.push(Role::Releases);
        }
        while let Some(at) = self
            .record
            .consumers
            .iter()
            .position(|consumer| !wanted.contains(&consumer.role))
        {
            self.retire(client, at);
        }
        wanted.retain(|role| !self.has_consumer(role));
        self.record.consumers.reserve_exact(wanted.len());
        for role in wanted {
            let consumer = self.new_consumer(client, role);
            self.consumers.add(&consumer.name, false);
            self.record.consumers.push(consumer);
        }
    }

    pub(super) fn retire(&mut self, client: &mut impl Client, at: usize) {
        let consumer = self.record.consumers.remove(at);
        for attachment in self
            .consumers
            .all
            .extract_if(.., |attachment| attachment.name == consumer.name)
        {
            if let Some((subject, _)) = &attachment.listener {
                client.unlisten(subject);
            }
            self.window.drop_source(attachment.source);
        }
        self.record.stale.push((consumer.stream(), consumer.name));
    }

    pub(super) fn config(&self, client: &impl Client, consumer: &Consumer) -> ConsumerConfig {
        let settings = client.settings();
        let mut config = ConsumerConfig {
            durable_name: consumer.name.clone(),
            description: shortened(&self.record.id),
            deliver_policy: if consumer.start > 0 {
                DeliverPolicy::ByStartSequence
            } else {
                DeliverPolicy::New
            },
            opt_start_seq: consumer.start,
            ack_policy: AckPolicy::Explicit,
            ack_wait: Nanos(settings.ack_wait_ns),
            max_ack_pending: settings.max_ack_pending.into(),
            deliver_subject: consumer.deliver_subject.clone(),
            mem_storage: consumer.is_in_memory,
            inactive_threshold: match settings.consumer_inactive_threshold_ns {
                0 if self.record.expiry_s == 0 => ABANDONED,
                configured => Nanos(i64::try_from(configured).unwrap_or(i64::MAX)),
            },
            ..ConsumerConfig::default()
        };
        config
            .metadata
            .insert(EPOCH.into(), self.record.epoch.to_string());
        let subscriptions = &self.record.subscriptions;
        match &consumer.role {
            Role::Session => set_filters(&mut config, subscriptions.cover()),
            Role::Filter(part) => set_filters(&mut config, [subject_of_part(part)]),
            Role::Releases => config.filter_subject = self.release_subject(),
        }
        if consumer.role == Role::Session && subscriptions.0.values().any(|own| own.state != State::Active) {
            config.max_ack_pending += i64::from(KEPT_MAX);
        }
        config
    }

    pub(super) fn release_subject(&self) -> String {
        format!("{}{}", record::RELEASE_PREFIX, self.slot.hash)
    }

    /// Creates or updates the consumers. Returns `false` if that has changed the record, which needs another round.
    async fn put_consumers(&mut self, client: &mut impl Client) -> Result<bool, Failure> {
        let mut is_settled = true;
        for at in (0..self.record.consumers.len()).rev() {
            is_settled &= self.put_consumer(client, at).await?;
        }
        Ok(is_settled)
    }

    async fn put_consumer(&mut self, client: &mut impl Client, at: usize) -> Result<bool, Failure> {
        let consumer = &self.record.consumers[at];
        let (config, stream) = (&self.config(client, consumer), consumer.stream());
        let (wanted, tag) = (
            digest(&natterjack_jsapi::json::to_vec(config)),
            self.consumers.next_number(),
        );
        let Some(attachment) = self
            .consumers
            .named(&consumer.name)
            .filter(|own| own.applied != Some(wanted))
        else {
            return Ok(true);
        };
        let is_new_listener = attachment
            .listener
            .as_ref()
            .is_none_or(|(subject, _)| *subject != config.deliver_subject);
        if is_new_listener {
            client.listen(&config.deliver_subject, tag);
            if let Some((subject, _)) = attachment.listener.replace((config.deliver_subject.clone(), tag)) {
                client.unlisten(&subject);
            }
            attachment.last_delivery = None;
        }
        attachment.applied = None;
        let must_exist = attachment.must_exist;
        match client
            .call(&Request::PutConsumer {
                stream,
                config,
                must_exist,
            })
            .await
        {
            Ok(reply) => {
                (attachment.applied, attachment.must_exist) = (Some(wanted), true);
                if stream == Stream::Releases && is_new_listener {
                    let markers = reply.into_consumers().iter().map(backlog).sum();
                    self.window.expect_markers(client, markers);
                }
                Ok(true)
            }
            Err(failure) if failure.kind == FailureKind::NotFound => {
                client.warn(format_args!(
                    "Consumer {:?} of the session is gone with its messages, creating a new one",
                    consumer.name
                ));
                // The stream may have been recreated too, which makes the start sequences meaningless.
                let all = self.record.subscriptions.0.values_mut();
                all.filter(|_| consumer.role == Role::Session)
                    .for_each(|own| own.starts = [0; 2]);
                self.retire(client, at);
                Ok(false)
            }
            Err(failure) if failure.kind == FailureKind::Conflict => self
                .adopt_deliver_subject(client, at, failure)
                .await
                .map(|()| false),
            Err(failure) => Err(failure),
        }
    }

    /// Takes the current deliver subject of the consumer `at` into the record. A JetStream without epochs, such as
    /// nats-server's, refuses to change one that has a subscriber. Returns `conflict` if a later connection owns the consumer.
    async fn adopt_deliver_subject(
        &mut self,
        client: &mut impl Client,
        at: usize,
        conflict: Failure,
    ) -> Result<(), Failure> {
        let consumer = &mut self.record.consumers[at];
        let request = Request::ConsumerInfo {
            stream: consumer.stream(),
            name: &consumer.name,
        };
        let info = client.call(&request).await?.into_consumers().pop();
        let current = info.filter(|info| epoch(&info.config) <= Some(self.record.epoch));
        consumer.deliver_subject = current.ok_or(conflict)?.config.deliver_subject;
        Ok(())
    }

    /// The role of the consumer with the source number `source`.
    pub(super) fn role_of(&self, source: u32) -> Option<&Role> {
        let name = &self
            .consumers
            .all
            .iter()
            .find(|attachment| attachment.source == source)?
            .name;
        Some(
            &self
                .record
                .consumers
                .iter()
                .find(|consumer| consumer.name == *name)?
                .role,
        )
    }

    pub(super) fn on_delivery(&mut self, client: &mut impl Client, tag: u32, delivery: Box<Delivery>) {
        let is_listening =
            |attachment: &&mut Attachment| attachment.listener.as_ref().is_some_and(|(_, own)| *own == tag);
        let Some(attachment) = self.consumers.all.iter_mut().find(is_listening) else {
            return self.on_group_delivery(client, tag, delivery);
        };
        let last = attachment.last_delivery.replace(delivery.consumer_sequence);
        let has_gap = last.is_some_and(|last| delivery.consumer_sequence > last.saturating_add(1));
        let consumer = self
            .record
            .consumers
            .iter_mut()
            .find(|consumer| consumer.name == attachment.name);
        let Some(consumer) = consumer else { return };
        if has_gap {
            // Deliveries were lost between servers. A new deliver subject has them redelivered before any later message.
            if let Some((subject, _)) = attachment.listener.take() {
                client.unlisten(&subject);
            }
            consumer.deliver_subject = new_deliver_subject(client, &consumer.role);
            self.consumers.sync_by(client.now_ms());
        } else if consumer.role == Role::Releases {
            self.on_marker(client, &delivery);
        } else {
            let source = attachment.source;
            self.window.add(client, source, delivery, self.limits.version);
        }
    }

    /// Stops listening to the consumers.
    pub(super) fn detach(&mut self, client: &mut impl Client) {
        for (subject, _) in self
            .consumers
            .all
            .iter_mut()
            .filter_map(|attachment| attachment.listener.take())
        {
            client.unlisten(&subject);
        }
    }
}
