//! Checks of streams.

use natterjack_jsapi::Nanos;
use natterjack_jsapi::stream::{Discard, Retention, StreamInfo};

use super::cluster::offline_replicas;
use super::remedy::{Change, Inspect, Remedy};
use super::snapshot::{Snapshot, Source};
use super::{Check, Finding, Level, cause_if};
use crate::jetstream::listing::is_down;
use crate::server::report::percent;
use crate::view::human::{self, plural};

const DAY: Nanos = Nanos::from_secs(86_400);
/// Size from which a stream without limits is a problem.
const LARGE_BYTES: u64 = 10 << 30;
/// A replica is briefly behind after every write, so only a lag of this many log entries is reported.
const REPLICA_LAG_MIN: u64 = 1000;
const SET_LIMITS: &str =
    "Decide how much to keep. A limit such as --max-age or --max-bytes deletes the messages beyond it.";

/// Returns a finding for each stream for which `cause` returns a text.
fn for_each_stream(snapshot: &Snapshot, cause: impl Fn(&StreamInfo) -> Option<String>) -> Vec<Finding> {
    let streams = snapshot.streams.iter();
    streams
        .filter_map(|(account, stream)| {
            Some(Finding::of_asset(account, &[&stream.config.name], cause(stream)?))
        })
        .collect()
}

fn is_unlimited(stream: &StreamInfo) -> bool {
    let config = &stream.config;
    let limits = [
        config.max_msgs,
        config.max_bytes,
        config.max_age.0,
        config.max_msgs_per_subject,
    ];
    limits.iter().all(|limit| *limit <= 0)
        && config.retention == Retention::Limits
        && !config.sealed
        && config.mirror.is_none()
}

pub(super) const CHECKS: &[Check] = &[
    Check {
        name: "unavailable streams",
        level: Level::Problem,
        source: Source::Streams,
        remedy: Remedy::inspect(
            "These streams neither store nor deliver messages until a majority of their replicas is online.",
            Inspect::Streams,
        ),
        find: |s| {
            let streams = s.unavailable_streams.iter();
            streams
                .map(|(account, stream)| Finding::of_asset(account, &[&stream.name], stream.reason.clone()))
                .collect()
        },
    },
    Check {
        name: "offline replicas",
        level: Level::Problem,
        source: Source::Streams,
        remedy: Remedy::inspect("Bring the servers back online.", Inspect::Stream),
        find: |s| for_each_stream(s, |stream| offline_replicas(stream.cluster.as_ref()?)),
    },
    Check {
        name: "missing replicas",
        level: Level::Problem,
        source: Source::Streams,
        remedy: Remedy::inspect(
            "Add a server that matches the stream's placement.",
            Inspect::Stream,
        ),
        find: |s| {
            for_each_stream(s, |stream| {
                let members = stream.cluster.as_ref()?.replicas.len() as u64 + 1;
                let wanted = u64::try_from(stream.config.num_replicas).ok()?;
                (members < wanted).then(|| format!("it has {members} of {wanted} replicas"))
            })
        },
    },
    Check {
        name: "lagging replicas",
        level: Level::Problem,
        source: Source::Streams,
        remedy: Remedy::inspect(
            "If the lag does not shrink, check that server's disk and network.",
            Inspect::Stream,
        ),
        find: |s| {
            for_each_stream(s, |stream| {
                let group = stream.cluster.as_ref()?;
                let mut online = group.replicas.iter().filter(|peer| !is_down(group, peer));
                let peer = online.find(|peer| !peer.current && peer.lag >= REPLICA_LAG_MIN)?;
                Some(format!(
                    "the replica on {} is {} behind",
                    peer.name,
                    plural(peer.lag, "operation")
                ))
            })
        },
    },
    Check {
        name: "damaged messages",
        level: Level::Problem,
        source: Source::Streams,
        remedy: Remedy::inspect(
            "Check the server's disk and log. Only a backup still has these messages.",
            Inspect::Stream,
        ),
        find: |s| {
            for_each_stream(s, |stream| {
                let lost = stream.state.lost.as_ref()?.msgs.as_ref()?.len();
                (lost > 0).then(|| format!("{} cannot be read", plural(lost, "message")))
            })
        },
    },
    Check {
        name: "nearly full streams",
        level: Level::Problem,
        source: Source::Streams,
        remedy: Remedy::inspect("Raise the limit that it is about to reach.", Inspect::Stream),
        find: |s| {
            for_each_stream(s, |StreamInfo { config, state, .. }| {
                let bytes = percent(state.bytes, u64::try_from(config.max_bytes).unwrap_or(0));
                let messages = percent(state.messages, u64::try_from(config.max_msgs).unwrap_or(0));
                cause_if(
                    config.discard == Discard::New && !config.sealed && bytes.max(messages) >= 90,
                    "it is at least 90% full, and rejects new messages when it is full",
                )
            })
        },
    },
    Check {
        name: "large streams without limits",
        level: Level::Problem,
        source: Source::Streams,
        remedy: Remedy::inspect(SET_LIMITS, Inspect::Stream),
        find: |s| {
            for_each_stream(s, |stream| {
                let bytes = stream.state.bytes;
                (is_unlimited(stream) && bytes >= LARGE_BYTES).then(|| {
                    format!(
                        "it holds {} and grows until the storage is full",
                        human::bytes(bytes)
                    )
                })
            })
        },
    },
    Check {
        name: "streams without limits",
        level: Level::Hint,
        source: Source::Streams,
        remedy: Remedy::inspect(SET_LIMITS, Inspect::Stream),
        find: |s| {
            for_each_stream(s, |stream| {
                cause_if(
                    is_unlimited(stream) && stream.state.bytes < LARGE_BYTES,
                    "it keeps all messages forever",
                )
            })
        },
    },
    Check {
        name: "lagging mirrors and sources",
        level: Level::Problem,
        source: Source::Streams,
        remedy: Remedy::inspect(
            "If the lag does not shrink, check the network to the origin.",
            Inspect::Stream,
        ),
        find: |s| {
            for_each_stream(s, |stream| {
                let origin = stream
                    .mirror
                    .iter()
                    .chain(&stream.sources)
                    .find(|origin| origin.lag > 10_000)?;
                Some(format!("it is {} messages behind {}", origin.lag, origin.name))
            })
        },
    },
    Check {
        name: "disconnected mirrors and sources",
        level: Level::Problem,
        source: Source::Streams,
        remedy: Remedy::inspect(
            "Check that the origin stream exists and can be reached.",
            Inspect::Stream,
        ),
        find: |s| {
            for_each_stream(s, |stream| {
                let minute = Nanos::from_secs(60);
                let mut origins = stream.mirror.iter().chain(&stream.sources);
                // A negative time means never, which is normal for a new stream unless there is an error.
                let is_new = human::since(stream.created, s.now) < minute;
                let origin = origins
                    .find(|o| o.active > minute || (o.active.0 < 0 && (!is_new || o.error.is_some())))?;
                Some(match &origin.error {
                    Some(error) => format!("it cannot read from {}: {}", origin.name, error.description),
                    None => format!("it has not heard from {} for over a minute", origin.name),
                })
            })
        },
    },
    Check {
        name: "single replicas in a cluster",
        level: Level::Hint,
        source: Source::Streams,
        remedy: Remedy::change(
            "Three replicas survive the loss of one server.",
            Change::AddReplicas,
        ),
        find: |s| {
            for_each_stream(s, |stream| {
                let is_clustered = stream
                    .cluster
                    .as_ref()
                    .is_some_and(|group| !group.name.is_empty());
                cause_if(
                    is_clustered && stream.config.num_replicas == 1,
                    "it is unavailable while its server is down",
                )
            })
        },
    },
    Check {
        name: "interior deletes",
        level: Level::Problem,
        source: Source::Streams,
        remedy: Remedy::inspect(
            "A few old messages keep the deleted range open.",
            Inspect::StreamGaps,
        ),
        find: |s| {
            for_each_stream(s, |StreamInfo { state, .. }| {
                (state.num_deleted > 1_000_000 && state.num_deleted / 10 > state.messages).then(|| {
                    format!(
                        "{} deleted messages are tracked, which costs memory",
                        state.num_deleted
                    )
                })
            })
        },
    },
    Check {
        name: "interest streams without consumers",
        level: Level::Problem,
        source: Source::Streams,
        remedy: Remedy::inspect("Create the consumers before publishing.", Inspect::Stream),
        find: |s| {
            for_each_stream(s, |StreamInfo { config, state, .. }| {
                cause_if(
                    config.retention == Retention::Interest
                        && state.consumer_count == 0
                        && state.last_seq > 0,
                    "it has interest retention and no consumers, so published messages are dropped",
                )
            })
        },
    },
    Check {
        name: "old messages in work queues",
        level: Level::Problem,
        source: Source::Streams,
        remedy: Remedy::inspect(
            "Check that a consumer covers every subject and that its workers run.",
            Inspect::Consumers,
        ),
        find: |s| {
            for_each_stream(s, |StreamInfo { config, state, .. }| {
                let is_old = state.messages > 0 && human::since(state.first_ts, s.now) > DAY;
                cause_if(
                    config.retention == Retention::WorkQueue && is_old,
                    "its oldest message has been waiting for more than a day",
                )
            })
        },
    },
    Check {
        name: "long duplicate windows",
        level: Level::Hint,
        source: Source::Streams,
        remedy: Remedy::inspect(
            "The window only needs to cover publishers' retries.",
            Inspect::Stream,
        ),
        find: |s| {
            let cause = "its duplicate window is longer than a day, which costs memory";
            for_each_stream(s, |stream| cause_if(stream.config.duplicate_window > DAY, cause))
        },
    },
    Check {
        name: "number of subjects",
        level: Level::Problem,
        source: Source::Streams,
        remedy: Remedy::inspect("Put unique IDs in headers instead of subjects.", Inspect::Stream),
        find: |s| {
            for_each_stream(s, |StreamInfo { state, .. }| {
                (state.num_subjects > 5_000_000)
                    .then(|| format!("it has {} subjects, which costs memory", state.num_subjects))
            })
        },
    },
    Check {
        name: "streams without acknowledgements",
        level: Level::Hint,
        source: Source::Streams,
        remedy: Remedy::change(
            "Turn them on, unless the stream records requests that a service answers.",
            Change::EnableAcks,
        ),
        find: |s| {
            let cause = "publishers do not learn whether their messages were stored";
            for_each_stream(s, |stream| cause_if(stream.config.no_ack, cause))
        },
    },
];
