//! Deprecated aliases for released items that were renamed.

use std::collections::BTreeMap;

use natterjack_jsapi::GoTime;
use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_jsapi::stream::StreamConfig;
use natterjack_store::{LogId, LogIndex, Seq};

use crate::consumer::Consumers;
use crate::meta::{Assigned, Meta, Registry};
use crate::source::{Next, RemoteSource};
use crate::usage::Usage;
use crate::{BatchLimits, ConsumerView, Effects, Now, Outcome, StreamGroup, Ticket};

/// Former name of [`GroupAction`](crate::GroupAction).
#[deprecated(note = "renamed to `GroupAction`")]
pub use crate::GroupAction as GroupAct;
/// Former name of [`ChangeKind`](crate::consumer::ChangeKind).
#[deprecated(note = "renamed to `ChangeKind`")]
pub use crate::consumer::ChangeKind as How;
/// Former name of [`SendResult`](crate::effect::SendResult).
#[deprecated(note = "renamed to `SendResult`")]
pub use crate::effect::SendResult as Handed;
/// Former name of [`SourceEvent`](crate::source::SourceEvent).
#[deprecated(note = "renamed to `SourceEvent`")]
pub use crate::source::SourceEvent as Arrived;
/// Former name of [`NoStreams`](crate::stream::NoStreams).
#[deprecated(note = "renamed to `NoStreams`")]
pub use crate::stream::NoStreams as Alone;

/// Former name of [`StreamGroup`].
#[deprecated(note = "renamed to `StreamGroup`")]
pub type Group = StreamGroup;

/// Former name of [`RemoteSource`].
#[deprecated(note = "renamed to `RemoteSource`")]
pub type Crossing = RemoteSource;

/// Former name of [`BatchPermits`](crate::batching::BatchPermits).
#[deprecated(note = "renamed to `BatchPermits`")]
pub type Places = crate::batching::BatchPermits;

/// Former name of [`OpenBatchLimits`](crate::batching::OpenBatchLimits).
#[deprecated(note = "renamed to `OpenBatchLimits`")]
pub type Room = crate::batching::OpenBatchLimits;

/// Former name of [`CheckContext`](crate::consumer::CheckContext).
#[deprecated(note = "renamed to `CheckContext`")]
pub type Surroundings<'a> = crate::consumer::CheckContext<'a>;

/// Former name of [`SequencePair`](crate::consumer::SequencePair).
#[deprecated(note = "renamed to `SequencePair`")]
pub type Pair = crate::consumer::SequencePair;

/// Former name of [`GroupedConsumer`](crate::GroupedConsumer).
#[deprecated(note = "renamed to `GroupedConsumer`")]
pub type Grouped<'a> = crate::GroupedConsumer<'a>;

/// Former name of [`ConsumerView`].
#[deprecated(note = "renamed to `ConsumerView`")]
pub type SeenConsumer = ConsumerView;

/// Former name of [`Requirements`](crate::meta::placement::Requirements).
#[deprecated(note = "renamed to `Requirements`")]
pub type Wanted<'a> = crate::meta::placement::Requirements<'a>;

/// Former name of [`SourcingStream`](crate::source::SourcingStream).
#[deprecated(note = "renamed to `SourcingStream`")]
pub type Copier<'a> = crate::source::SourcingStream<'a>;

/// Former name of [`PageRequest`](crate::source::PageRequest).
#[deprecated(note = "renamed to `PageRequest`")]
pub type Ask = crate::source::PageRequest;

/// Former name of [`INITIAL_LOG_ID`](crate::consumer::INITIAL_LOG_ID).
#[deprecated(note = "renamed to `INITIAL_LOG_ID`")]
pub const FOUNDED: LogId = crate::consumer::INITIAL_LOG_ID;

impl BatchLimits {
    /// Former name of [`Self::with_open_limits`].
    #[deprecated(note = "renamed to `with_open_limits`")]
    #[must_use]
    pub fn with_rooms(self, per_stream: Option<usize>, total: Option<usize>) -> Self {
        self.with_open_limits(per_stream, total)
    }
}

impl Consumers {
    /// Former name of [`Self::drop_pulls_without_interest`].
    #[deprecated(note = "renamed to `drop_pulls_without_interest`")]
    pub fn drop_deaf(&mut self, id: u32, now: Now, fx: &dyn Effects) {
        self.drop_pulls_without_interest(id, now, fx);
    }

    /// Former name of [`Self::served_remotely`].
    #[deprecated(note = "renamed to `served_remotely`")]
    pub fn away(&self) -> impl Iterator<Item = (u32, u64)> {
        self.served_remotely()
    }

    /// Former name of [`Self::listed_count`].
    #[deprecated(note = "renamed to `listed_count`")]
    #[must_use]
    pub fn shown(&self) -> usize {
        self.listed_count()
    }
}

impl StreamGroup {
    /// Former name of [`Self::take_completed`].
    #[deprecated(note = "renamed to `take_completed`")]
    pub fn take_ripe(&mut self) -> Vec<(Ticket, Outcome)> {
        self.take_completed()
    }

    /// Former name of [`Self::is_caught_up`].
    #[deprecated(note = "use `is_caught_up`")]
    #[must_use]
    pub fn is_close_to_origin(&self) -> bool {
        self.is_caught_up()
    }

    /// Former name of [`Self::notify_when_durable`].
    #[deprecated(note = "renamed to `notify_when_durable`")]
    pub fn tell_when_written(&mut self, ticket: Ticket) {
        self.notify_when_durable(ticket);
    }

    /// Former name of [`Self::checkpoint_config`].
    #[deprecated(note = "renamed to `checkpoint_config`")]
    #[must_use]
    pub fn kept_config(state: &[u8]) -> Option<(StreamConfig, GoTime)> {
        Self::checkpoint_config(state)
    }

    /// Former name of [`Self::may_need_groups`].
    #[deprecated(note = "renamed to `may_need_groups`")]
    #[must_use]
    pub fn may_lack_groups(&self) -> bool {
        self.may_need_groups()
    }

    /// Former name of [`Self::take_groups_changed`].
    #[deprecated(note = "renamed to `take_groups_changed`")]
    pub fn take_group_news(&mut self) -> bool {
        self.take_groups_changed()
    }

    /// Former name of [`Self::transfer_group_leadership`].
    #[deprecated(note = "renamed to `transfer_group_leadership`")]
    pub fn yield_group(&mut self, id: u32, to: u64) -> bool {
        self.transfer_group_leadership(id, to)
    }

    /// Former name of [`Self::awaited_message`].
    #[deprecated(note = "renamed to `awaited_message`")]
    #[must_use]
    pub fn awaited(&self) -> Option<Seq> {
        self.awaited_message()
    }

    /// Former name of [`Self::is_applied_up_to`].
    #[deprecated(note = "renamed to `is_applied_up_to`")]
    #[must_use]
    pub fn is_there(&self, seq: Seq) -> bool {
        self.is_applied_up_to(seq)
    }

    /// Former name of [`Self::install_snapshot`].
    #[deprecated(note = "renamed to `install_snapshot`")]
    pub fn take_over(&mut self, applied: LogIndex, state: &[u8], now: Now) -> bool {
        self.install_snapshot(applied, state, now)
    }

    /// Former name of [`Self::consumer_views`].
    #[deprecated(note = "renamed to `consumer_views`")]
    #[must_use]
    pub fn seen_consumers(&mut self, now: Now) -> Vec<ConsumerView> {
        self.consumer_views(now)
    }

    /// Former name of [`Self::stop_serving`].
    #[deprecated(note = "renamed to `stop_serving`")]
    pub fn forsake(&mut self, fx: &mut dyn Effects) {
        self.stop_serving(fx);
    }

    /// Former name of [`Self::next_upstream_step`].
    #[deprecated(note = "renamed to `next_upstream_step`")]
    #[must_use]
    pub fn ask_upstream(&self, key: &str, now: Now) -> Next {
        self.next_upstream_step(key, now)
    }

    /// Former name of [`Self::upstream_progress`].
    #[deprecated(note = "renamed to `upstream_progress`")]
    #[must_use]
    pub fn followed(&self, key: &str) -> Option<(u64, u64)> {
        self.upstream_progress(key)
    }

    /// Former name of [`Self::adapt_source_consumer`].
    #[deprecated(note = "renamed to `adapt_source_consumer`")]
    pub fn fit_copier(&mut self, config: &mut ConsumerConfig, suffix: &str) -> Option<u64> {
        self.adapt_source_consumer(config, suffix)
    }

    /// Former name of [`Self::reset_for_source`].
    #[deprecated(note = "renamed to `reset_for_source`")]
    pub fn lend(&mut self, id: u32, start: u64, now: Now) {
        self.reset_for_source(id, start, now);
    }
}

impl Meta {
    /// Former name of [`Self::streams_of_template`].
    #[deprecated(note = "renamed to `streams_of_template`")]
    #[must_use]
    pub fn made_by(&self, account: &str, name: &str) -> Vec<String> {
        self.streams_of_template(account, name)
    }
}

impl Registry {
    /// Former name of [`Self::tombstones`].
    #[deprecated(note = "renamed to `tombstones`")]
    #[must_use]
    pub fn doomed(&self, group: u64) -> Option<&BTreeMap<String, u64>> {
        self.tombstones(group)
    }
}

impl Assigned {
    /// Former name of [`Self::is_bootstrapped_by`].
    #[deprecated(note = "renamed to `is_bootstrapped_by`")]
    #[must_use]
    pub const fn is_made_by(&self, server: u64) -> bool {
        self.is_bootstrapped_by(server)
    }
}

impl RemoteSource {
    /// Former name of [`Self::is_preconfigured`].
    #[deprecated(note = "renamed to `is_preconfigured`")]
    #[must_use]
    pub const fn is_given(&self) -> bool {
        self.is_preconfigured()
    }
}

impl Usage {
    /// Former name of [`Self::allow_one_overrun`].
    #[deprecated(note = "renamed to `allow_one_overrun`")]
    #[must_use]
    pub const fn crossed_once(self) -> Self {
        self.allow_one_overrun()
    }
}
