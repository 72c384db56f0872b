//! Checks of streams, consumers, KV buckets and `JetStream` account usage.

use natterjack_client::jetstream::kv::Operation;
use natterjack_jsapi::GoTime;
use natterjack_jsapi::account::AccountInfo;
use natterjack_jsapi::consumer::{ConsumerInfo, PriorityPolicy};
use natterjack_jsapi::stream::StreamInfo;
use serde_json::Value;

use super::outcome::{Metric, Outcome};
use super::thresholds::Thresholds;
use super::{seconds, threshold};
use crate::input::values::{now, to_f64};
use crate::jetstream::listing::{self, Listing, Unavailable};
use crate::jetstream::stored;
use crate::kv::bucket::{self, Kind};
use crate::server::report::percent;
use crate::session::Session;
use crate::typed::from_value;
use crate::view::human::{self, plural};

pub(super) async fn run(session: &Session, outcome: &mut Outcome) -> anyhow::Result<()> {
    let args = &session.args;
    match outcome.suite {
        "stream" => {
            let info = crate::stream::info(session, args.require("stream")?).await?;
            let info: StreamInfo = from_value(&info)?;
            let limits = Thresholds::new(Some(args), &info.config.metadata);
            stream(&limits, outcome, &info)
        }
        "consumer" => {
            let call = format!(
                "CONSUMER.INFO.{}.{}",
                args.require("stream")?,
                args.require("consumer")?
            );
            let info = session.api(&call, &Value::Null).await?;
            let info: ConsumerInfo = from_value(&info)?;
            let limits = Thresholds::new(Some(args), &info.config.metadata);
            consumer(&limits, outcome, &info)
        }
        "kv" => kv(session, outcome).await,
        _ => account(session, outcome).await,
    }
}

pub(crate) fn stream(
    limits: &Thresholds<'_>,
    outcome: &mut Outcome,
    info: &StreamInfo,
) -> anyhow::Result<()> {
    replicas(limits, outcome, info)?;
    let messages = to_f64(info.state.messages);
    let (warning, critical) = (limits.count("msgs-warn")?, limits.count("msgs-critical")?);
    if warning > 0.0 || critical > 0.0 {
        let help = "Messages stored in the stream";
        outcome.metrics.push(Metric {
            name: "messages",
            value: messages,
            warning,
            critical,
            help,
            ..Metric::default()
        });
        let text = plural(info.state.messages, "message");
        match messages {
            count_value if critical > 0.0 && count_value <= critical => outcome.critical(text),
            count_value if warning > 0.0 && count_value <= warning => outcome.warn(text),
            _ => outcome.ok(text),
        }
    }
    let (warning, critical) = (limits.count("subjects-warn")?, limits.count("subjects-critical")?);
    if warning > 0.0 || critical > 0.0 {
        let (value, help) = (
            to_f64(info.state.num_subjects),
            "Number of subjects stored in the stream",
        );
        outcome.metrics.push(Metric {
            name: "subjects",
            value,
            warning,
            critical,
            help,
            ..Metric::default()
        });
        let text = plural(info.state.num_subjects, "subject");
        // If warning < critical, the thresholds are upper bounds; otherwise they are lower bounds.
        let is_exceeded = |limit: f64| {
            if warning < critical {
                value >= limit
            } else {
                value <= limit
            }
        };
        match () {
            () if is_exceeded(critical) => outcome.critical(text),
            () if is_exceeded(warning) => outcome.warn(text),
            () => outcome.ok(text),
        }
    }
    sources(limits, outcome, info)
}

fn replicas(limits: &Thresholds<'_>, outcome: &mut Outcome, info: &StreamInfo) -> anyhow::Result<()> {
    let expected = limits.count("peer-expect")?;
    let group = info.cluster.as_ref().filter(|_| info.config.num_replicas > 1);
    let Some(group) = group else {
        if expected > 0.0 {
            outcome.critical("Stream is not clustered");
        }
        return Ok(());
    };
    if group.leader.is_empty() {
        outcome.critical("No leader");
        return Ok(());
    }
    let peers = group.replicas.len() as u64 + 1;
    // A stream that is being moved has more replicas than configured.
    let configured = to_f64(info.config.num_replicas.unsigned_abs());
    let expected = if expected > 0.0 {
        expected
    } else {
        configured.max(to_f64(peers))
    };
    if to_f64(peers) != expected {
        outcome.critical(format!("Expected {} got {peers}", plural(expected, "replica")));
    } else {
        outcome.ok(plural(peers, "peer"));
    }
    let (lag, seen) = (
        limits.count("peer-lag-critical")?,
        limits.seconds("peer-seen-critical")?,
    );
    let offline = group.replicas.iter().filter(|peer| peer.offline).count();
    let lagged = group
        .replicas
        .iter()
        .filter(|peer| lag > 0.0 && to_f64(peer.lag) > lag)
        .count();
    let inactive = group
        .replicas
        .iter()
        .filter(|peer| seen > 0.0 && to_f64(peer.active.as_u64()) / 1e9 > seen)
        .count();
    for (count, what) in [(offline, "offline"), (lagged, "lagged"), (inactive, "inactive")] {
        if count > 0 {
            outcome.critical(format!("{} {what}", plural(count, "replica")));
        }
    }
    Ok(())
}

fn sources(limits: &Thresholds<'_>, outcome: &mut Outcome, info: &StreamInfo) -> anyhow::Result<()> {
    let (min, max) = (limits.count("min-sources")?, limits.count("max-sources")?);
    let (lag, seen) = (limits.count("lag-critical")?, limits.seconds("seen-critical")?);
    let count = to_f64(info.sources.len() as u64);
    let help = "Number of sources being consumed by this stream";
    outcome.metrics.push(Metric {
        name: "sources",
        value: count,
        warning: min,
        critical: max,
        help,
        ..Metric::default()
    });
    let text = plural(count, "source");
    if count < min || (max > 0.0 && count > max) {
        outcome.critical(text);
    } else {
        outcome.ok(text);
    }
    if lag == 0.0 && seen == 0.0 {
        return Ok(());
    }
    if info.sources.is_empty() && info.mirror.is_none() {
        outcome.critical("not mirrored");
    }
    for source in info.sources.iter().chain(&info.mirror) {
        let active = to_f64(source.active.as_u64()) / 1e9;
        if lag > 0.0 && to_f64(source.lag) >= lag {
            outcome.critical(format!("{} Lag {}", source.name, source.lag));
        } else if seen > 0.0 && (active >= seen || source.active.0 < 0) {
            outcome.critical(format!("{} Seen {}", source.name, source.active));
        } else {
            outcome.ok(format!("{} is current", source.name));
        }
    }
    Ok(())
}

pub(crate) fn consumer(
    limits: &Thresholds<'_>,
    outcome: &mut Outcome,
    info: &ConsumerInfo,
) -> anyhow::Result<()> {
    if let Some(consumer) = Unavailable::if_leaderless(&info.name, info.cluster.as_ref()) {
        outcome.critical(consumer.reason);
    }
    let count = |count: i64| to_f64(count.unsigned_abs());
    let (acks, pulls, redelivered) = (
        count(info.num_ack_pending),
        count(info.num_waiting),
        count(info.num_redelivered),
    );
    for (name, value, flag, what) in [
        ("ack_pending", acks, "outstanding-ack-critical", "Ack Pending"),
        ("pull_waiting", pulls, "waiting-critical", "Waiting Pulls"),
        (
            "pending",
            to_f64(info.num_pending),
            "unprocessed-critical",
            "Unprocessed Messages",
        ),
        ("redelivered", redelivered, "redelivery-critical", "Redelivered"),
    ] {
        let critical = limits.count(flag)?;
        outcome.add_metric(
            name,
            value,
            0.0,
            critical,
            "",
            "Messages or pulls of the consumer",
        );
        if critical > 0.0 {
            outcome.check_thresholds(value, 0.0, critical, format!("{what}: {value}"));
        }
    }
    let (delivered, acked) = (info.delivered.last_active, info.ack_floor.last_active);
    activity(
        limits,
        outcome,
        "last_delivery",
        delivered,
        ["No deliveries", "Last delivery"],
    )?;
    activity(limits, outcome, "last_ack", acked, ["No acks", "Last ack"])?;
    if limits.is_on("pinned") {
        let pinned = info
            .priority_groups
            .iter()
            .filter(|group| !group.pinned_client_id.is_empty())
            .count();
        let groups = info.config.priority_groups.len();
        if info.config.priority_policy != PriorityPolicy::PinnedClient || groups == 0 {
            outcome.critical("Not pinned client priority mode");
        } else if pinned < groups {
            outcome.critical(format!("{pinned} / {groups} pinned clients"));
        } else {
            outcome.ok(plural(pinned, "pinned client"));
        }
    }
    Ok(())
}

/// Checks the time since the last delivery or ack.
fn activity(
    limits: &Thresholds<'_>,
    outcome: &mut Outcome,
    name: &'static str,
    at: Option<GoTime>,
    [none, what]: [&str; 2],
) -> anyhow::Result<()> {
    let critical = limits.seconds(&format!("{}-critical", name.replace('_', "-")))?;
    let Some(at) = at else {
        if critical > 0.0 {
            outcome.critical(none);
        }
        return Ok(());
    };
    let ago = human::since(at, now());
    let value = to_f64(ago.as_u64()) / 1e9;
    outcome.add_metric(name, value, 0.0, critical, "s", "Seconds since then");
    if critical > 0.0 {
        outcome.check_thresholds(
            value,
            0.0,
            critical,
            format!("{what} {} ago", human::duration(ago)),
        );
    }
    Ok(())
}

async fn kv(session: &Session, outcome: &mut Outcome) -> anyhow::Result<()> {
    let args = &session.args;
    let name = args.require("bucket")?;
    let info: StreamInfo = from_value(&bucket::info(session, Kind::KeyValue, name).await?)?;
    outcome.ok(format!("bucket {name}"));
    let value = to_f64(info.state.messages);
    let limit = |flag: &str| -> anyhow::Result<f64> {
        Ok(args.number(flag)?.map_or(-1.0, |n| to_f64(n.unsigned_abs())))
    };
    let (warning, critical) = (limit("values-warn")?, limit("values-critical")?);
    let help = "How many values are stored in the bucket";
    let (shown_warning, shown_critical) = (warning.max(0.0), critical.max(0.0));
    outcome.metrics.push(Metric {
        name: "values",
        value,
        warning: shown_warning,
        critical: shown_critical,
        help,
        ..Metric::default()
    });
    if warning >= 0.0 || critical >= 0.0 {
        let is_exceeded = |limit: f64| {
            limit >= 0.0
                && if critical < warning {
                    value <= limit
                } else {
                    value >= limit
                }
        };
        let text = plural(value, "value");
        match () {
            () if is_exceeded(critical) => outcome.critical(text),
            () if is_exceeded(warning) => outcome.warn(text),
            () => outcome.ok(text),
        }
    }
    if let Some(key) = args.non_empty("key") {
        check_key(session, name, key, outcome).await;
    }
    let bytes = to_f64(info.state.bytes);
    outcome.metrics.push(Metric {
        name: "bytes",
        value: bytes,
        unit: "B",
        help: "Bytes stored in the bucket",
        ..Metric::default()
    });
    let replicas = to_f64(info.config.num_replicas.unsigned_abs());
    outcome.add_metric(
        "replicas",
        replicas,
        0.0,
        0.0,
        "",
        "Configured replicas of the bucket",
    );
    if let Some(stream) = Unavailable::if_leaderless(name, info.cluster.as_ref()) {
        outcome.critical(stream.reason);
    }
    Ok(())
}

async fn check_key(session: &Session, bucket: &str, key: &str, outcome: &mut Outcome) {
    let request = stored::last_on(&format!("$KV.{bucket}.{key}"));
    match stored::find(session, &format!("KV_{bucket}"), &request).await {
        Ok(Some(found)) if Operation::of(found.headers()) != Operation::Put => {
            outcome.critical(format!("key {key} is deleted"))
        }
        Ok(Some(_)) => outcome.ok(format!("key {key} found")),
        Ok(None) => outcome.critical(format!("key {key} not found")),
        Err(error) => outcome.critical(format!("key {key} cannot be read: {error:#}")),
    }
}

async fn account(session: &Session, outcome: &mut Outcome) -> anyhow::Result<()> {
    let info: AccountInfo = from_value(&session.api("INFO", &Value::Null).await?)?;
    let limits = &info.limits;
    for (names, unit, flag, used, limit) in [
        (
            ["memory", "memory_pct"],
            "B",
            "mem",
            info.memory,
            limits.max_memory,
        ),
        (
            ["storage", "storage_pct"],
            "B",
            "store",
            info.storage,
            limits.max_storage,
        ),
        (
            ["streams", "streams_pct"],
            "",
            "streams",
            info.streams,
            limits.max_streams,
        ),
        (
            ["consumers", "consumers_pct"],
            "",
            "consumers",
            info.consumers,
            limits.max_consumers,
        ),
    ] {
        let warning = threshold(session, &format!("{flag}-warn"))?;
        let critical = threshold(session, &format!("{flag}-critical"))?;
        let share = percent(used, u64::try_from(limit).unwrap_or(0));
        let value = to_f64(share.unsigned_abs());
        outcome.add_metric(names[0], to_f64(used), 0.0, 0.0, unit, "JetStream resource usage");
        outcome.add_metric(
            names[1],
            value,
            warning,
            critical,
            "%",
            "JetStream resource usage in percent",
        );
        if warning > 0.0 && critical > 0.0 && warning >= critical {
            outcome.critical(format!("{}: invalid thresholds", names[0]));
        } else if critical > 0.0 && value > critical {
            outcome.critical(format!("{share}% {}", names[0]));
        } else if warning > 0.0 && value > warning {
            outcome.warn(format!("{share}% {}", names[0]));
        }
    }
    if session.args.switch("replicas") == Some(false) {
        return Ok(());
    }
    health(session, outcome, &listing::streams(session, None).await?)
}

/// Replica health states of a stream, as metric name and help text.
const STATES: [(&str, &str); 6] = [
    ("replicas_ok", "Streams with healthy cluster state"),
    ("replicas_no_leader", "Streams with no leader elected"),
    (
        "replicas_missing_replicas",
        "Streams with fewer replicas than configured",
    ),
    ("replicas_lagged", "Streams with lagged replicas"),
    ("replicas_not_seen", "Streams with replicas not seen recently"),
    ("replicas_fail", "Streams with unhealthy cluster state"),
];

/// Returns the stream's index into `STATES`.
fn state(stream: &StreamInfo, lag: f64, seen: f64) -> usize {
    let Some(group) = stream.cluster.as_ref().filter(|_| stream.config.num_replicas > 1) else {
        return 0;
    };
    let replicas = &group.replicas;
    match () {
        () if group.leader.is_empty() => 1,
        () if replicas.len() as u64 + 1 != stream.config.num_replicas.unsigned_abs() => 2,
        () if replicas.iter().any(|peer| peer.offline) => 5,
        () if seen > 0.0
            && replicas
                .iter()
                .any(|peer| to_f64(peer.active.as_u64()) / 1e9 > seen) =>
        {
            4
        }
        () if lag > 0.0 && replicas.iter().any(|peer| to_f64(peer.lag) > lag) => 3,
        () => 0,
    }
}

/// Checks that the replicas of all streams are online and current.
fn health(session: &Session, outcome: &mut Outcome, streams: &Listing<StreamInfo>) -> anyhow::Result<()> {
    let lag = threshold(session, "replica-lag-critical")?;
    let seen = seconds(session, "replica-seen-critical")?;
    let mut counts = [0u64; 6];
    let has_leader = |stream: &&StreamInfo| Unavailable::if_leaderless("", stream.cluster.as_ref()).is_none();
    for stream in streams.found.iter().filter(has_leader) {
        counts[state(stream, lag, seen)] += 1;
    }
    counts[1] += streams.unavailable.len() as u64;
    for ((name, help), count) in STATES.iter().zip(counts) {
        let (critical, unit) = match *name {
            "replicas_lagged" => (lag, ""),
            "replicas_not_seen" => (seen, "s"),
            _ => (0.0, ""),
        };
        outcome.add_metric(name, to_f64(count), 0.0, critical, unit, help);
    }
    let unhealthy: u64 = counts[1..].iter().sum();
    if unhealthy > 0 {
        outcome.critical(plural(unhealthy, "unhealthy stream"));
    }
    Ok(())
}
