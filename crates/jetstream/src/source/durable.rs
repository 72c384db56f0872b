//! The consumer that a mirror or source uses at its origin: its name, its start, and whether it is durable. An origin
//! with interest or work queue retention needs a durable one, and removes messages when their copies are acknowledged.

use std::collections::BTreeMap;

use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig, DeliverPolicy};
use natterjack_jsapi::stream::{Retention, StreamSource};
use natterjack_jsapi::{ApiError, Nanos, errors};
use natterjack_subject::names::name_hash;

use super::{Mirrored, PageRequest, Start, index_name};
use crate::clock::Now;
use crate::group::StreamGroup;

/// Heartbeat interval of a sourcing consumer, nanoseconds.
pub(super) const HEARTBEAT_NS: i64 = 1_000_000_000;
/// `max_ack_pending` of durable consumers that the origin creates itself.
const MAX_ACK_PENDING: i64 = 1_000;

/// The stream that has the mirror or sources.
#[derive(Debug, Clone, Copy)]
pub struct SourcingStream<'a> {
    /// Stream name.
    pub stream: &'a str,
    /// Account name.
    pub account: &'a str,
    /// JetStream domain, empty for none.
    pub domain: &'a str,
    /// All of its sources.
    pub sources: &'a [StreamSource],
}

impl SourcingStream<'_> {
    /// Name of its consumer at `origin`. Filters are part of the name only if several sources have the same origin, so
    /// that an update of filters finds the existing consumer.
    #[must_use]
    pub fn consumer_name(&self, origin: &StreamSource, is_mirror: bool) -> String {
        let own = name_hash(&format!("{} {}", self.stream, self.account), 8);
        if is_mirror {
            return format!("JS_MIRROR_{own}");
        }
        let of_origin = self.sources.iter().filter(|s| s.name == origin.name);
        let id = if of_origin.count() > 1 {
            format!("{own} {}", index_name(origin))
        } else {
            own
        };
        format!("JS_SRC_{}", name_hash(&id, 8))
    }

    pub(super) fn metadata(&self, is_mirror: bool) -> BTreeMap<String, String> {
        let kind = if is_mirror { "mirror" } else { "src" };
        [
            ("stream", self.stream),
            ("acc", self.account),
            ("domain", self.domain),
        ]
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .map(|(field, value)| (format!("_nats.{kind}.{field}"), value.to_owned()))
        .collect()
    }
}

/// Start and filters of a new consumer.
pub(crate) fn consumer_start(request: &PageRequest) -> ConsumerConfig {
    let mut config = ConsumerConfig {
        filter_subject: request.source.filter_subject.clone(),
        ..ConsumerConfig::default()
    };
    match request.source.subject_transforms.as_slice() {
        [only] => config.filter_subject.clone_from(&only.src),
        several => config.filter_subjects = several.iter().map(|t| t.src.clone()).collect(),
    }
    match request.start {
        Start::Seq(seq) if seq > 1 => {
            config.deliver_policy = DeliverPolicy::ByStartSequence;
            config.opt_start_seq = seq;
        }
        Start::Seq(_) => {}
        Start::Time(_) => {
            config.deliver_policy = DeliverPolicy::ByStartTime;
            config.opt_start_time = request.source.opt_start_time;
        }
    }
    config
}

impl StreamGroup {
    /// Adapts the consumer `config` of a mirror or source to this origin. With limits retention it stays ephemeral, and
    /// `suffix` is appended to its name. Otherwise it becomes a durable consumer with acks, or the existing one with
    /// the new deliver subject and filters. Returns the requested start sequence for a durable consumer.
    pub fn adapt_source_consumer(&mut self, config: &mut ConsumerConfig, suffix: &str) -> Option<u64> {
        if !config.direct || !config.sourcing {
            return None;
        }
        if self.stream().config().retention == Retention::Limits {
            config.name = format!("{}-{suffix}", config.name);
            return None;
        }
        let wanted = std::mem::take(config);
        let existing = self.consumers().lookup(&wanted.name);
        let old = existing.and_then(|id| self.consumers().config(id).cloned());
        let start = wanted.opt_start_seq;
        *config = match old {
            // The source's filters may have been updated.
            Some(old) => ConsumerConfig {
                deliver_subject: wanted.deliver_subject,
                filter_subject: wanted.filter_subject,
                filter_subjects: wanted.filter_subjects,
                ..old
            },
            None => ConsumerConfig {
                durable_name: wanted.name.clone(),
                ack_policy: AckPolicy::FlowControl,
                ack_wait: Nanos::default(),
                max_deliver: 0,
                mem_storage: false,
                max_ack_pending: MAX_ACK_PENDING,
                flow_control: true,
                idle_heartbeat: Nanos(HEARTBEAT_NS),
                inactive_threshold: Nanos::default(),
                direct: false,
                ..wanted
            },
        };
        Some(start)
    }

    /// Resets the durable consumer `id` of a mirror or source to `start`, or to just after its ack floor if `start` is
    /// not allowed.
    pub fn reset_for_source(&mut self, id: u32, start: u64, now: Now) {
        let start = start.max(self.stream().store.state().first_seq.0);
        let next = self.check_reset(id, start).or_else(|_| self.check_reset(id, 0));
        if let Ok(next) = next {
            self.reset_consumer(id, next, now);
        }
    }

    /// Checks that this stream has the identity `wanted`, unless that is empty. A mirror appends a space and the value of its
    /// [`MIRRORED`](super::MIRRORED) header, and then any stream passes that continues it.
    ///
    /// # Errors
    /// The error that nats-server returns, with the actual identity. 10008 during a restore, when that is not final.
    pub fn check_identity(&self, wanted: &str) -> Result<(), ApiError> {
        crate::stream::config::tier::check_complete(self.stream().config())?;
        let mut words = wanted.split(' ');
        let wanted = words.next().unwrap_or_default();
        let mirrored = words.next().zip(words.next());
        let mirrored = mirrored.and_then(|(seq, ts_ns)| {
            Some(Mirrored {
                seq: seq.parse().ok()?,
                ts_ns: ts_ns.parse().ok()?,
            })
        });
        let own = self.identity_for(wanted);
        let is_same = wanted.is_empty() || wanted == own;
        if mirrored.map_or(is_same, |mirrored| self.continues(wanted, mirrored)) {
            return Ok(());
        }
        Err(errors::consumer_stream_identity_mismatch(own))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirror_consumer_name_matches_nats_server() {
        let sourcing = SourcingStream {
            stream: "A8",
            account: "$G",
            domain: "",
            sources: &[],
        };
        let name = sourcing.consumer_name(&StreamSource::default(), true);
        assert_eq!(name, "JS_MIRROR_tHtCvrVE");
        let metadata = sourcing.metadata(true);
        assert_eq!(metadata.get("_nats.mirror.acc").map(String::as_str), Some("$G"));
        assert_eq!(metadata.len(), 2);
    }

    #[test]
    fn source_consumer_name_matches_nats_server() {
        let of = |name: &str, filter: &str| StreamSource {
            name: name.into(),
            filter_subject: filter.into(),
            ..StreamSource::default()
        };
        let named = |sources: &[StreamSource]| {
            let sourcing = SourcingStream {
                stream: "S",
                account: "$G",
                domain: "",
                sources,
            };
            sourcing.consumer_name(&sources[0], false)
        };
        assert_eq!(named(&[of("A", "")]), "JS_SRC_N6lXlrSF");
        assert_eq!(named(&[of("A", "A.1"), of("B", "")]), "JS_SRC_N6lXlrSF");
        assert_eq!(named(&[of("A", "A.1"), of("A", "A.2")]), "JS_SRC_Ftv7C4iz");
        assert_eq!(named(&[of("A", "A.3"), of("A", "A.1")]), "JS_SRC_dXxYBUww");
    }
}
