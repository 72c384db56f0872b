//! Questions about a stream and its consumers, which change neither.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use natterjack_jetstream::consumer::{self, Consumers};
use natterjack_jetstream::{ConsumerView, StreamGroup};
use natterjack_jsapi::consumer::ConsumerInfo;
use natterjack_jsapi::extensions::ConsumerStatus;
use natterjack_jsapi::stream::{StreamConfig, StreamInfo, StreamState};
use natterjack_jsapi::{ApiError, GoTime, json};

use super::Reply;
use crate::meta::consumer_names::ConsumerNames;
use crate::stream::BackloggedConsumer;
use crate::stream::task::context::{ConsumerPlacement, StreamContext};
use crate::time;

/// A question to a stream's task.
pub(crate) enum Query {
    Info(Reply<StreamInfo>),
    State(Reply<StreamState>),
    /// Publishes the current state in [`Stream::state`](crate::stream::Stream::state).
    PublishState(Reply<()>),
    /// All consumers as this replica knows them.
    KnownConsumers(Reply<Vec<ConsumerView>>),
    /// The same, each with the time since which this server serves it, if it does.
    KnownConsumersWithSince(Reply<Vec<(ConsumerView, Option<GoTime>)>>),
    /// The infos of the consumers that this server serves.
    ServedConsumers(Reply<Vec<ConsumerInfo>>),
    /// Names and states of those among them that have `natterjack.*` settings.
    ConsumerStatuses(Reply<Vec<(String, ConsumerStatus)>>),
    /// The locally served consumers whose next message is at least `min_age_ns` old.
    BackloggedConsumers {
        min_age_ns: i64,
        reply: Reply<Vec<BackloggedConsumer>>,
    },
    ConsumerPlacement {
        name: String,
        reply: Reply<Option<ConsumerPlacement>>,
    },
    /// Whether the consumers allow a change of the stream to `config`.
    CheckConfig {
        config: Box<StreamConfig>,
        reply: Reply<Result<(), ApiError>>,
    },
    /// The numbers of consumers by replica count, where that differs from the stream's.
    OtherTiers(Reply<BTreeMap<i64, u64>>),
    /// The configs to record for the consumers `names`, and with `all` for every other. A follower replies `None`.
    DurableConfigs {
        names: BTreeSet<String>,
        all: bool,
        reply: Reply<Option<DurableConfigs>>,
    },
    /// Writes the consumer names to `cache`, if this server leads the stream.
    RecordNames {
        cache: Arc<ConsumerNames>,
        group: u64,
        now: Instant,
    },
}

/// Consumer names, each with its config as JSON if it is to be recorded.
type DurableConfigs = Vec<(String, Option<String>)>;

impl Query {
    pub(super) fn answer(self, cx: &mut StreamContext) {
        match self {
            Self::Info(reply) => reply.send(cx.group.info(time::now())),
            Self::State(reply) => reply.send(cx.group.state()),
            Self::PublishState(reply) => {
                cx.publish_state();
                reply.done();
            }
            Self::KnownConsumers(reply) => reply.send(cx.group.consumer_views(time::now())),
            Self::KnownConsumersWithSince(reply) => reply.send(known_consumers_with_since(&mut cx.group)),
            Self::ServedConsumers(reply) => reply.send(served_consumers(&mut cx.group)),
            Self::ConsumerStatuses(reply) => reply.send(consumer_statuses(cx.group.consumers())),
            Self::BackloggedConsumers { min_age_ns, reply } => {
                reply.send(backlogged_consumers(&mut cx.group, min_age_ns))
            }
            Self::ConsumerPlacement { name, reply } => reply.send(cx.consumer_placement(&name)),
            Self::CheckConfig { config, reply } => reply.send(cx.group.check_consumers(&config)),
            Self::OtherTiers(reply) => reply.send(other_tiers(cx)),
            Self::DurableConfigs { names, all, reply } => reply.send(durable_configs(cx, names, all)),
            Self::RecordNames { cache, group, now } => {
                if !cx.is_follower {
                    cache.record(group, cx.group.consumers().list().map(|(name, _)| name), now);
                }
            }
        }
    }
}

/// Ids of the consumers that this server serves. Only the serving server knows a consumer's clients and pending count.
fn local_consumer_ids(consumers: &Consumers) -> Vec<u32> {
    consumers
        .ids()
        .filter(|id| consumers.served_by(*id).is_none())
        .collect()
}

fn known_consumers_with_since(group: &mut StreamGroup) -> Vec<(ConsumerView, Option<GoTime>)> {
    let known = group.consumer_views(time::now());
    let consumers = group.consumers();
    let with_since = |consumer: ConsumerView| {
        let id = consumers.lookup(&consumer.info.name);
        let local_id = id.filter(|id| consumers.served_by(*id).is_none());
        (consumer, local_id.map(|id| consumers.served_since(id)))
    };
    known.into_iter().map(with_since).collect()
}

fn served_consumers(group: &mut StreamGroup) -> Vec<ConsumerInfo> {
    let ids = local_consumer_ids(group.consumers());
    let now = time::now();
    ids.iter()
        .filter_map(|id| group.consumer_info(*id, now))
        .collect()
}

fn consumer_statuses(consumers: &Consumers) -> Vec<(String, ConsumerStatus)> {
    let now = time::now();
    let named = |id| {
        consumers
            .status(id, now)
            .and_then(|status| Some((consumers.get(id)?.name().to_owned(), status)))
    };
    local_consumer_ids(consumers)
        .into_iter()
        .filter_map(named)
        .collect()
}

fn backlogged_consumers(group: &mut StreamGroup, min_age_ns: i64) -> Vec<BackloggedConsumer> {
    let ids = local_consumer_ids(group.consumers());
    let now = time::now();
    let backlogged = |id: &u32| {
        let next_ns = group.next_ts_ns(*id)?;
        if now.wall_ns.saturating_sub(next_ns) < min_age_ns {
            return None;
        }
        Some(BackloggedConsumer {
            info: group.consumer_info(*id, now)?,
            next_ns,
            reasons: group.consumers().explain(*id, now),
        })
    };
    ids.iter().filter_map(backlogged).collect()
}

/// Counts a stream's consumers by replica count, where that differs from the stream's.
fn other_tiers(cx: &mut StreamContext) -> BTreeMap<i64, u64> {
    let stream = cx.group.stream().config();
    let (retention, stream_replicas) = (stream.retention, stream.num_replicas.max(1));
    let consumers = cx.group.consumers();
    let mut counts = BTreeMap::new();
    for config in consumers.list().filter_map(|(_, id)| consumers.config(id)) {
        *counts
            .entry(consumer::replicas(config, retention, stream_replicas))
            .or_default() += 1;
    }
    counts.remove(&stream_replicas);
    counts
}

fn durable_configs(cx: &mut StreamContext, mut names: BTreeSet<String>, all: bool) -> Option<DurableConfigs> {
    if cx.is_follower {
        return None;
    }
    if all {
        names.extend(cx.group.consumers().list().map(|(name, _)| name.to_owned()));
    }
    let with_config = |name: String| {
        let config = durable_config(cx, &name);
        (name, config)
    };
    Some(names.into_iter().map(with_config).collect())
}

/// Returns a consumer's config as JSON if it is a durable consumer of an R1 stream.
fn durable_config(cx: &mut StreamContext, name: &str) -> Option<String> {
    let has_one_replica = cx.group.stream().config().num_replicas <= 1;
    let consumers = cx.group.consumers();
    let config = consumers
        .config(consumers.lookup(name)?)
        .filter(|config| has_one_replica && !config.durable_name.is_empty())?;
    String::from_utf8(json::to_vec(config)).ok()
}
