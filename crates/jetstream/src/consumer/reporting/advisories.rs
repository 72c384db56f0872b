//! Advisories and metrics of a consumer. Their JSON is built only if the subject has interest.

use natterjack_jsapi::advisory::{ADVISORY_PREFIX, METRIC_PREFIX, event, metric};
use natterjack_jsapi::json::write::ObjectWriter;
use natterjack_jsapi::{GoTime, Nanos};
use natterjack_subject::names::nuid;

use crate::clock::Now;
use crate::consumer::machine::Consumer;
use crate::consumer::persistence::state::SequencePair;
use crate::effect::Effects;

/// Prefix of the priority group advisory types, which include the account.
const GROUP_KIND: &str = "consumer_group_";

impl Consumer {
    /// Returns `<stream>.<consumer>`.
    fn subject_suffix(&self) -> String {
        String::from_utf8_lossy(self.ack_prefix.get(self.subject_suffix_at..).unwrap_or_default())
            .into_owned()
    }

    fn publish_advisory(
        &self,
        now: Now,
        subject_token: &str,
        kind: &str,
        fx: &mut dyn Effects,
        fields: impl FnOnce(&mut ObjectWriter<'_>),
    ) {
        let subject = format!(
            "{ADVISORY_PREFIX}CONSUMER.{subject_token}.{}",
            self.subject_suffix()
        );
        if !fx.wants_advisory(subject.as_bytes()) {
            return;
        }
        let id = nuid(&mut || fx.random());
        let is_group_advisory = kind.starts_with(GROUP_KIND);
        let domain = &self.names.domain;
        let json = event(kind, &id, GoTime(now.wall_ns), |o| {
            if is_group_advisory {
                o.text("account", &self.names.account);
            }
            o.text("stream", &self.names.stream);
            o.text("consumer", &self.name);
            // nats-server writes the domain before the fields of priority groups, and last in other advisories.
            if is_group_advisory {
                o.omit("domain", domain);
                fields(o);
            } else {
                fields(o);
                o.omit("domain", domain);
            }
        });
        fx.advisory(subject.as_bytes(), &json);
    }

    pub(crate) fn advise_max_deliver(&self, now: Now, sseq: u64, deliveries: u64, fx: &mut dyn Effects) {
        self.publish_advisory(now, "MAX_DELIVERIES", "max_deliver", fx, |o| {
            o.field("stream_seq", &self.state.original(sseq));
            o.field("deliveries", &deliveries);
        });
    }

    pub(crate) fn advise_nak(&self, now: Now, delivery: SequencePair, deliveries: u64, fx: &mut dyn Effects) {
        self.publish_advisory(now, "MSG_NAKED", "nak", fx, |o| {
            o.field("consumer_seq", &delivery.consumer);
            o.field("stream_seq", &delivery.stream);
            o.field("deliveries", &deliveries);
        });
    }

    pub(crate) fn advise_term(
        &self,
        now: Now,
        delivery: SequencePair,
        deliveries: u64,
        reason: &str,
        fx: &mut dyn Effects,
    ) {
        self.publish_advisory(now, "MSG_TERMINATED", "terminated", fx, |o| {
            o.field("consumer_seq", &delivery.consumer);
            o.field("stream_seq", &delivery.stream);
            o.field("deliveries", &deliveries);
            if !reason.is_empty() {
                o.text("reason", reason);
            }
        });
    }

    pub(crate) fn advise_pause(&self, now: Now, fx: &mut dyn Effects) {
        let paused = self.is_paused(now);
        let until = self.config.pause_until.unwrap_or(GoTime::ZERO);
        self.publish_advisory(now, "PAUSE", "consumer_pause", fx, |o| {
            o.field("paused", &paused);
            o.field("pause_until", &until);
        });
    }

    fn group(&self) -> &str {
        self.config.priority_groups.first().map_or("", String::as_str)
    }

    pub(crate) fn advise_pinned(&self, now: Now, fx: &mut dyn Effects) {
        self.publish_advisory(now, "PINNED", "consumer_group_pinned", fx, |o| {
            o.text("group", self.group());
            o.text("pinned_id", self.pin.id());
        });
    }

    pub(crate) fn advise_unpinned(&self, now: Now, reason: &str, fx: &mut dyn Effects) {
        self.publish_advisory(now, "UNPINNED", "consumer_group_unpinned", fx, |o| {
            o.text("group", self.group());
            o.text("reason", reason);
        });
    }

    /// Publishes the metric of an acknowledgement, if it is sampled. The message was delivered at `sent_ns`, monotonic.
    pub(crate) fn sample_ack(
        &self,
        now: Now,
        delivery: SequencePair,
        deliveries: u64,
        sent_ns: u64,
        fx: &mut dyn Effects,
    ) {
        if self.sample == 0 || (self.sample < 100 && fx.random() % 100 >= u64::from(self.sample)) {
            return;
        }
        let subject = format!("{METRIC_PREFIX}CONSUMER.ACK.{}", self.subject_suffix());
        if !fx.wants_advisory(subject.as_bytes()) {
            return;
        }
        let id = nuid(&mut || fx.random());
        let json = metric("consumer_ack", &id, GoTime(now.wall_ns), |o| {
            o.text("stream", &self.names.stream);
            o.text("consumer", &self.name);
            o.field("consumer_seq", &delivery.consumer);
            o.field("stream_seq", &delivery.stream);
            let took = now.mono_ns.saturating_sub(sent_ns);
            o.field("ack_time", &Nanos(i64::try_from(took).unwrap_or(i64::MAX)));
            o.field("deliveries", &deliveries);
            o.omit("domain", &self.names.domain);
        });
        fx.advisory(subject.as_bytes(), &json);
    }
}
