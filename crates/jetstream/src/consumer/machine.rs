//! The live state of one consumer: position, waiting clients and timers. The event handlers are in the sibling modules;
//! this one has the data and shared helpers.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use natterjack_jsapi::GoTime;
use natterjack_jsapi::consumer::{AckPolicy, ConsumerConfig, ReplayPolicy};
use natterjack_ordering::Tracker;
use natterjack_store::{LoadError, MsgStore, Seq};
use natterjack_subject::{Filter, FilterSet};

use super::cold::ColdWait;
use super::config::{filters, sample_percent};
use super::deliver::RepairWait;
use super::overwritten::Overwritten;
use super::persistence::delta::Change;
use super::persistence::state::State;
use super::pull::WaitingPull;
use super::push::FlowControl;
use super::settings::Rebuild;
use super::start::LastPerSubject;
use crate::clock::Now;
use crate::stream::is_stored;

/// Stream, domain and account names, for ack subjects and advisories.
#[derive(Debug, Clone, Default)]
pub struct Names {
    /// Stream name.
    pub stream: String,
    /// JetStream domain.
    pub domain: String,
    /// Account name.
    pub account: String,
    /// `<domain>.<account hash>` if ack and flow control subjects use the v2 format.
    pub long_form: Option<String>,
}

impl Names {
    /// Prefix of a consumer's ack subjects, and the offset of the stream's name in it.
    fn ack_prefix(&self, consumer: &str) -> (Vec<u8>, usize) {
        let mut prefix = "$JS.ACK.".to_owned();
        if let Some(long) = &self.long_form {
            prefix.push_str(long);
            prefix.push('.');
        }
        let at = prefix.len();
        prefix.push_str(&self.stream);
        prefix.push('.');
        prefix.push_str(consumer);
        (prefix.into_bytes(), at)
    }
}

/// One consumer.
#[derive(Debug)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the flags are independent of each other"
)]
pub struct Consumer {
    pub(crate) id: u32,
    pub(crate) name: String,
    pub(crate) config: ConsumerConfig,
    pub(crate) created: GoTime,
    pub(crate) filters: FilterSet,
    pub(crate) state: State,
    pub(crate) last_list: LastPerSubject,
    pub(super) overwritten: Overwritten,
    /// Messages that a mirror or source skipped when it reconnected, without confirming that its copies are durable.
    /// They count as acknowledged at its next flow control reply.
    pub(crate) unconfirmed_copies: Vec<u64>,
    pub(crate) names: Arc<Names>,
    /// Prefix of its ack subjects.
    pub(crate) ack_prefix: Vec<u8>,
    /// Offset of `<stream>.<consumer>` in `ack_prefix`.
    pub(crate) subject_suffix_at: usize,
    pub(crate) num_pending: u64,
    /// Messages to redeliver, in the order they were queued.
    pub(crate) redeliver: VecDeque<u64>,
    pub(crate) redeliver_set: BTreeSet<u64>,
    pub(crate) waiting: VecDeque<WaitingPull>,
    pub(crate) flow: FlowControl,
    /// When this server started to serve the consumer.
    pub(crate) served_since: GoTime,
    /// Whether another server serves the consumer; this one only applies that server's reports.
    pub(crate) is_remote: bool,
    /// Whether the consumer has several replicas, as of its last run.
    pub(crate) is_replicated: bool,
    /// Push: whether the deliver subject has interest.
    pub(crate) active: bool,
    /// When the consumer became inactive, monotonic; `None` while a client uses it.
    pub(crate) idle_since: Option<u64>,
    pub(crate) last_delivered_wall: Option<GoTime>,
    pub(crate) last_acked_wall: Option<GoTime>,
    pub(crate) ack_counts: super::AckCounts,
    pub(crate) paused_until: Option<GoTime>,
    /// Earliest time of the next delivery, monotonic. Set by replay, the rate limit, backpressure, repair and handover.
    pub(crate) hold_until: u64,
    /// Whether other replicas or a bucket may repair damaged messages, as of the last run.
    pub(crate) is_repairable: bool,
    /// The latest wait for a repair, until the stream has no damaged messages.
    pub(crate) repair_wait: Option<RepairWait>,
    pub(crate) cold: Option<ColdWait>,
    /// The progress in rebuilding the lanes, if an offloaded message has interrupted that.
    pub(crate) rebuild: Option<Box<Rebuild>>,
    /// No message between the cursor and this sequence matches the filters. Avoids a rescan.
    pub(crate) no_match_before: u64,
    /// Time at which the bytes sent so far would have left at exactly the rate limit, monotonic.
    pub(crate) rate_limited_until: u64,
    /// Whether `rate_limited_until` already includes the message that waits for the rate limit.
    pub(crate) is_rate_charged: bool,
    /// Replay at original speed: whether it is active, the timestamp of the last message, and the sequence where it
    /// ends.
    pub(crate) replaying: bool,
    pub(crate) replay_from: Option<i64>,
    pub(crate) replay_end: u64,
    /// The `num_pending` of a message that replay or the rate limit delays, frozen when it started to wait.
    pub(crate) held_pending: Option<u64>,
    /// When pull requests without interest were last dropped, monotonic.
    pub(crate) last_interest_check: u64,
    /// Status that ended the last pull request before it got a message, and when, monotonic.
    pub(crate) last_refusal: Option<(String, u64)>,
    pub(crate) sample: u8,
    pub(crate) pin: super::priority::Pin,
    /// The live state of the `natterjack.*` settings, if the consumer has or had any.
    pub(crate) tracker: Option<Box<Tracker>>,
    /// Whether neither the log nor checkpoints know the consumer.
    pub(crate) is_unlogged: bool,
    pub(crate) deltas: Vec<u8>,
    /// Whether `deltas` is logged and synced without delay.
    pub(crate) urgent: bool,
    /// Whether the consumer may have a message to deliver.
    pub(crate) runnable: bool,
    /// Whether the consumer is in `Consumers::runnable`.
    pub(crate) queued: bool,
    /// Whether the consumer is in `Consumers::dirty`.
    pub(crate) is_dirty: bool,
    /// How much of `deltas` is included in `Consumers::changed_bytes`.
    pub(crate) counted_bytes: usize,
    /// Lower bound for the expiry of the next ack wait, monotonic.
    pub(crate) next_due: u64,
    /// Key of this consumer in the ordered set of deadlines.
    pub(crate) registered_deadline: Option<u64>,
}

/// The messages that a consumer may need: those that match `filters` from `from` on, and some earlier ones.
#[derive(Debug)]
pub(crate) struct Holding {
    /// Ascending.
    pub(crate) earlier: Vec<u64>,
    pub(crate) filters: FilterSet,
    pub(crate) from: u64,
}

/// Arguments for [`Consumer::new`].
#[derive(Debug, Clone)]
pub(crate) struct ConsumerParts {
    pub(crate) id: u32,
    pub(crate) name: String,
    pub(crate) config: ConsumerConfig,
    pub(crate) created: GoTime,
    pub(crate) state: State,
    pub(crate) last_list: LastPerSubject,
    pub(crate) replay_end: u64,
}

/// The wall clock as unsigned nanoseconds, the form in which NAK delays are stored.
pub(super) fn wall_ns(now: Now) -> u64 {
    u64::try_from(now.wall_ns).unwrap_or(0)
}

/// Ack wait of the `count`-th delivery under `config`.
pub(super) fn ack_wait_ns(config: &ConsumerConfig, count: u64) -> u64 {
    let at = usize::try_from(count.saturating_sub(1)).unwrap_or(usize::MAX);
    let steps = &config.backoff;
    let step = steps.get(at).or_else(|| steps.last()).filter(|step| step.0 > 0);
    match step.unwrap_or(&config.ack_wait).as_u64() {
        // An ack wait of 0 means no redelivery, as in nats-server.
        0 => u64::MAX,
        wait => wait,
    }
}

pub(crate) fn filter_set(config: &ConsumerConfig) -> FilterSet {
    FilterSet::new(
        filters(config)
            .iter()
            .filter_map(|f| Filter::parse(f.as_bytes()).ok())
            .collect(),
    )
}

impl Consumer {
    pub(crate) fn new(parts: ConsumerParts, names: &Arc<Names>, store: &mut dyn MsgStore, now: Now) -> Self {
        let config = parts.config;
        let (ack_prefix, subject_suffix_at) = names.ack_prefix(&parts.name);
        let mut consumer = Self {
            id: parts.id,
            name: parts.name,
            filters: filter_set(&config),
            sample: sample_percent(&config.sample_freq).unwrap_or(0),
            paused_until: config.pause_until.filter(|t| t.0 > now.wall_ns),
            flow: FlowControl::new(&config),
            created: parts.created,
            state: parts.state,
            last_list: parts.last_list,
            overwritten: Overwritten::default(),
            unconfirmed_copies: Vec::new(),
            names: Arc::clone(names),
            ack_prefix,
            subject_suffix_at,
            num_pending: 0,
            redeliver: VecDeque::new(),
            redeliver_set: BTreeSet::new(),
            waiting: VecDeque::new(),
            served_since: GoTime(now.wall_ns),
            is_remote: false,
            is_replicated: false,
            active: false,
            idle_since: Some(now.mono_ns),
            last_delivered_wall: None,
            last_acked_wall: None,
            ack_counts: super::AckCounts::default(),
            hold_until: 0,
            is_repairable: false,
            repair_wait: None,
            cold: None,
            rebuild: None,
            rate_limited_until: 0,
            is_rate_charged: false,
            no_match_before: 0,
            replaying: config.replay_policy == ReplayPolicy::Original,
            replay_from: None,
            replay_end: parts.replay_end,
            held_pending: None,
            last_interest_check: now.mono_ns,
            last_refusal: None,
            pin: super::priority::Pin::default(),
            tracker: None,
            is_unlogged: false,
            deltas: Vec::new(),
            urgent: false,
            runnable: false,
            queued: false,
            is_dirty: false,
            counted_bytes: 0,
            next_due: 0,
            registered_deadline: None,
            config,
        };
        consumer.recount(store);
        consumer.restart_ack_waits(now);
        consumer
    }

    /// The consumer's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    pub(crate) const fn is_push(&self) -> bool {
        !self.config.deliver_subject.is_empty()
    }

    pub(crate) fn acks(&self) -> bool {
        self.config.ack_policy != AckPolicy::None
    }

    /// Applies a change and records it for the log.
    pub(crate) fn change(&mut self, change: Change<'_>) {
        if self.tracker.is_some() && !self.is_remote {
            self.before_change(change);
        }
        self.state.apply(self.config.ack_policy, change);
        if !self.is_unlogged {
            change.encode(&mut self.deltas);
        }
        let Some(tracker) = &mut self.tracker else { return };
        match change {
            Change::Ack { sseq } | Change::Removed { sseq } | Change::MaxDeliverReached { sseq, .. } => {
                tracker.settle(sseq)
            }
            Change::DeadLetter { sseq, .. } => tracker.add_letter(sseq),
            _ => {}
        }
    }

    /// Sequence of the next message to consider.
    pub(crate) fn cursor(&self) -> u64 {
        self.state.next_sseq.max(self.last_list.resume)
    }

    /// Sequence at which the next scan starts, after the messages that are known not to match.
    pub(crate) fn scan_start(&self) -> u64 {
        self.cursor().max(self.no_match_before)
    }

    /// Recounts the pending messages.
    pub(crate) fn recount(&mut self, store: &mut dyn MsgStore) {
        self.no_match_before = 0;
        let from = Seq(self.cursor());
        let after_cursor = store.num_pending(&self.filters, from, false).count;
        let listed = self
            .last_list
            .seqs
            .iter()
            .filter(|s| **s < from.0 && is_stored(store, Seq(**s)))
            .count();
        self.num_pending = after_cursor
            .saturating_add(listed as u64)
            .saturating_add(self.overwritten.count())
            .saturating_add(self.reload_tracker(store));
    }

    /// Applies new filters to the list of `last_per_subject`.
    pub(crate) fn apply_new_filters(&mut self, store: &mut dyn MsgStore) {
        let filters = &self.filters;
        let wanted = |s: &u64| match store.meta(Seq(*s)) {
            Ok(message) => filters.matches(message.subject()),
            Err(error) => error == LoadError::Lost,
        };
        self.last_list.seqs.retain(wanted);
        self.recount(store);
    }

    /// After a restart, drops pending messages that were removed from the stream. Returns whether a remaining one no
    /// longer matches the filters.
    pub(crate) fn drop_removed_messages(&mut self, store: &dyn MsgStore) -> bool {
        let pending = self.state.pending.iter().map(|p| p.sseq);
        let settled = self.state.redelivered.keys().chain(&self.state.extras().copied);
        let known: BTreeSet<u64> = pending.chain(settled.copied()).collect();
        let mut has_stale_pending = false;
        for sseq in known {
            match self.meta(store, sseq) {
                Ok(message) => has_stale_pending |= !self.filters.matches(message.subject()),
                Err(LoadError::Lost) => {}
                Err(_) => self.change(Change::Removed { sseq }),
            }
        }
        self.last_list.seqs.retain(|s| is_stored(store, Seq(*s)));
        has_stale_pending
    }

    /// After a restart or a change of leader, gives each pending message its full ack wait again, or the rest of its
    /// NAK's delay.
    pub(crate) fn restart_ack_waits(&mut self, now: Now) {
        let wait = self.ack_wait_ns(1);
        self.next_due = u64::MAX;
        for pending in self.state.pending.iter_mut() {
            let left = match pending.delayed_until {
                0 => wait,
                until => until.saturating_sub(wall_ns(now)),
            };
            pending.due_ns = now.mono_ns.saturating_add(left);
            pending.sent_ns = now.mono_ns;
            self.next_due = self.next_due.min(pending.due_ns);
        }
        self.rebuild_workers(now);
    }

    /// Ack wait of the `count`-th delivery.
    pub(crate) fn ack_wait_ns(&self, count: u64) -> u64 {
        ack_wait_ns(&self.config, count)
    }

    /// Whether retention must keep message `seq` on `subject` for this consumer.
    pub(crate) fn needs(&self, seq: u64, subject: &[u8]) -> bool {
        if !self.filters.matches(subject) || self.is_copied(seq) {
            return false;
        }
        let is_undelivered = seq >= self.cursor()
            || self.last_list.seqs.binary_search(&seq).is_ok()
            || self.is_skipped(seq, subject);
        // A message at `max_deliver` is kept until it is acknowledged.
        let is_unacked = self.state.pending.contains(seq) || self.state.redelivered.contains_key(&seq);
        is_undelivered || (self.acks() && is_unacked)
    }

    /// Covers all messages that it [needs](Self::needs).
    pub(crate) fn holding(&self) -> Holding {
        let skipped = self.state.held.as_ref().and_then(|held| held.first_waiting());
        let from = self.cursor().min(skipped.unwrap_or(u64::MAX));
        let pending = self.state.pending.iter().map(|pending| pending.sseq);
        let listed = self.state.redelivered.keys().chain(&self.last_list.seqs).copied();
        let earlier: BTreeSet<u64> = pending.chain(listed).filter(|seq| *seq < from).collect();
        Holding {
            earlier: earlier.into_iter().collect(),
            filters: self.filters.clone(),
            from,
        }
    }

    pub(crate) fn is_paused(&self, now: Now) -> bool {
        self.paused_until.is_some_and(|t| t.0 > now.wall_ns)
    }
}
