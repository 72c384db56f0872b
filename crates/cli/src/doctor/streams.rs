//! Checks of streams.

use natterjack_jsapi::Nanos;
use natterjack_jsapi::stream::{Discard, Retention, StreamInfo};

use super::command::suggest;
use super::{Check, Finding, Snapshot, finding};
use crate::server::report::percent;
use crate::view::human;

const DAY: i64 = 86_400_000_000_000;

/// Returns a finding for each stream for which `cause` returns a text. `{}` in `fix` stands for the stream name.
fn for_each_stream(
    snapshot: &Snapshot,
    fix: &str,
    cause: impl Fn(&StreamInfo) -> Option<String>,
) -> Vec<Finding> {
    let found = |stream: &StreamInfo| {
        let name = &stream.config.name;
        cause(stream).map(|cause| finding(format!("stream {name}"), cause, suggest(fix, &[name])))
    };
    snapshot.streams.iter().filter_map(found).collect()
}

/// Returns `text` if `condition` holds.
fn cause_if(condition: bool, text: &str) -> Option<String> {
    condition.then(|| text.to_owned())
}

fn oldest_message_age(snapshot: &Snapshot, stream: &StreamInfo) -> Nanos {
    human::since(stream.state.first_ts, snapshot.now)
}

pub(super) const CHECKS: &[Check] = &[
    ("streams without limits", |f| {
        for_each_stream(f, "natterjack stream edit {} --max-age 30d", |s| {
            let c = &s.config;
            let is_unlimited =
                c.max_msgs <= 0 && c.max_bytes <= 0 && c.max_age.0 <= 0 && c.retention == Retention::Limits;
            let has_subject_limit = c.max_msgs_per_subject > 0;
            cause_if(
                is_unlimited && !has_subject_limit && !c.sealed && c.mirror.is_none(),
                "nothing is ever removed; it grows until the disk is full",
            )
        })
    }),
    ("streams about to refuse messages", |f| {
        for_each_stream(f, "natterjack stream edit {} --max-bytes 10GB", |s| {
            let c = &s.config;
            let bytes = percent(s.state.bytes, u64::try_from(c.max_bytes).unwrap_or(0));
            let messages = percent(s.state.messages, u64::try_from(c.max_msgs).unwrap_or(0));
            cause_if(
                c.discard == Discard::New && bytes.max(messages) >= 90,
                "it is nearly full and will then reject new messages",
            )
        })
    }),
    ("damaged messages", |f| {
        for_each_stream(f, "natterjack stream restore BACKUP   # of {}", |s| {
            let lost = s
                .state
                .lost
                .as_ref()
                .and_then(|lost| lost.msgs.as_ref())
                .map_or(0, Vec::len);
            (lost > 0).then(|| format!("{lost} messages cannot be read"))
        })
    }),
    ("mirrors and sources behind", |f| {
        for_each_stream(f, "natterjack stream info {}", |s| {
            let lagging = s
                .mirror
                .iter()
                .chain(&s.sources)
                .find(|source| source.lag > 10_000)?;
            Some(format!("it is {} messages behind {}", lagging.lag, lagging.name))
        })
    }),
    ("mirrors and sources cut off", |f| {
        for_each_stream(f, "natterjack stream info {}", |s| {
            let is_inactive = |active: Nanos| active.0 < 0 || active.0 > 60_000_000_000;
            let inactive = s
                .mirror
                .iter()
                .chain(&s.sources)
                .find(|source| is_inactive(source.active))?;
            let error = inactive
                .error
                .as_ref()
                .map_or_else(String::new, |error| format!(": {}", error.description));
            Some(format!("{} has not been seen for a minute{error}", inactive.name))
        })
    }),
    ("replicas away", |f| {
        for_each_stream(f, "natterjack server list", |s| {
            let group = s.cluster.as_ref()?;
            let unhealthy = group.replicas.iter().find(|peer| peer.offline || !peer.current)?;
            Some(format!(
                "replica {} is offline or lagging; another failure may stop the stream",
                unhealthy.name
            ))
        })
    }),
    ("streams without leader", |f| {
        for_each_stream(f, "natterjack stream cluster step-down {}", |s| {
            let group = s.cluster.as_ref().filter(|_| s.config.num_replicas > 1)?;
            cause_if(
                group.leader.is_empty(),
                "it has no leader, so it neither stores nor delivers messages",
            )
        })
    }),
    ("single copies in a cluster", |f| {
        for_each_stream(f, "natterjack stream edit {} --replicas 3", |s| {
            let is_clustered = s.cluster.as_ref().is_some_and(|group| !group.name.is_empty());
            cause_if(
                is_clustered && s.config.num_replicas == 1,
                "it has one replica, so it is unavailable when that server is down",
            )
        })
    }),
    ("holes in streams", |f| {
        for_each_stream(f, "natterjack stream gaps {}", |s| {
            let (deleted, kept) = (s.state.num_deleted, s.state.messages);
            (deleted > 1_000_000 && deleted > kept * 10)
                .then(|| format!("{deleted} interior deletes are tracked, which costs memory"))
        })
    }),
    ("streams nobody is interested in", |f| {
        for_each_stream(f, "natterjack consumer add {} NAME --pull", |s| {
            let is_unused = s.config.retention == Retention::Interest && s.state.consumer_count == 0;
            cause_if(
                is_unused,
                "it has interest retention and no consumers, so messages are dropped",
            )
        })
    }),
    ("work nobody takes", |f| {
        for_each_stream(f, "natterjack consumer report {}", |s| {
            let is_old = s.state.messages > 0 && oldest_message_age(f, s).0 > DAY;
            cause_if(
                s.config.retention == Retention::WorkQueue && is_old,
                "its oldest message has been waiting for more than a day",
            )
        })
    }),
    ("long memories for duplicates", |f| {
        for_each_stream(f, "natterjack stream edit {} --dupe-window 2m", |s| {
            cause_if(
                s.config.duplicate_window.0 > DAY,
                "its duplicate window is longer than a day, which costs memory",
            )
        })
    }),
    ("very many subjects", |f| {
        for_each_stream(f, "natterjack stream subjects {} --names", |s| {
            (s.state.num_subjects > 5_000_000)
                .then(|| format!("it has {} subjects, all held in memory", s.state.num_subjects))
        })
    }),
    ("publishes without acknowledgement", |f| {
        for_each_stream(f, "natterjack stream edit {} --ack", |s| {
            cause_if(
                s.config.no_ack,
                "publishers do not learn whether their messages were stored",
            )
        })
    }),
];
