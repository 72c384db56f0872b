//! Checks of streams.

use natterjack_jsapi::Nanos;
use natterjack_jsapi::stream::{Discard, Retention, StreamInfo};

use super::command::suggest;
use super::{Check, Facts, Finding, finding};
use crate::server::report::percent;
use crate::view::human;

const DAY: i64 = 86_400_000_000_000;

/// Returns a finding for each stream for which `cause` returns a text. `{}` in `fix` stands for the stream name.
fn each(facts: &Facts, mend: &str, cause: impl Fn(&StreamInfo) -> Option<String>) -> Vec<Finding> {
    let found = |stream: &StreamInfo| {
        let name = &stream.config.name;
        cause(stream).map(|cause| finding(format!("stream {name}"), cause, suggest(mend, &[name])))
    };
    facts.streams.iter().filter_map(found).collect()
}

/// Returns `text` if `condition` holds.
fn so(condition: bool, words: &str) -> Option<String> {
    condition.then(|| words.to_owned())
}

fn since(facts: &Facts, stream: &StreamInfo) -> Nanos {
    human::since(stream.state.first_ts, facts.now)
}

pub(super) const CHECKS: &[Check] = &[
    ("streams without limits", |f| {
        each(f, "natterjack stream edit {} --max-age 30d", |s| {
            let c = &s.config;
            let is_open =
                c.max_msgs <= 0 && c.max_bytes <= 0 && c.max_age.0 <= 0 && c.retention == Retention::Limits;
            let keeps_one = c.max_msgs_per_subject > 0;
            so(
                is_open && !keeps_one && !c.sealed && c.mirror.is_none(),
                "nothing is ever removed; it grows until the disk is full",
            )
        })
    }),
    ("streams about to refuse messages", |f| {
        each(f, "natterjack stream edit {} --max-bytes 10GB", |s| {
            let c = &s.config;
            let bytes = percent(s.state.bytes, u64::try_from(c.max_bytes).unwrap_or(0));
            let messages = percent(s.state.messages, u64::try_from(c.max_msgs).unwrap_or(0));
            so(
                c.discard == Discard::New && bytes.max(messages) >= 90,
                "it is nearly full and will then reject new messages",
            )
        })
    }),
    ("damaged messages", |f| {
        each(f, "natterjack stream restore BACKUP   # of {}", |s| {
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
        each(f, "natterjack stream info {}", |s| {
            let behind = s
                .mirror
                .iter()
                .chain(&s.sources)
                .find(|source| source.lag > 10_000)?;
            Some(format!("it is {} messages behind {}", behind.lag, behind.name))
        })
    }),
    ("mirrors and sources cut off", |f| {
        each(f, "natterjack stream info {}", |s| {
            let is_silent = |active: Nanos| active.0 < 0 || active.0 > 60_000_000_000;
            let silent = s
                .mirror
                .iter()
                .chain(&s.sources)
                .find(|source| is_silent(source.active))?;
            let error = silent
                .error
                .as_ref()
                .map_or_else(String::new, |error| format!(": {}", error.description));
            Some(format!(
                "{} has not been seen for a minute{error}",
                silent.name
            ))
        })
    }),
    ("replicas away", |f| {
        each(f, "natterjack server list", |s| {
            let group = s.cluster.as_ref()?;
            let away = group.replicas.iter().find(|peer| peer.offline || !peer.current)?;
            Some(format!(
                "replica {} is offline or lagging; another failure may stop the stream",
                away.name
            ))
        })
    }),
    ("streams without leader", |f| {
        each(f, "natterjack stream cluster step-down {}", |s| {
            let group = s.cluster.as_ref().filter(|_| s.config.num_replicas > 1)?;
            so(
                group.leader.is_empty(),
                "it has no leader, so it neither stores nor delivers messages",
            )
        })
    }),
    ("single copies in a cluster", |f| {
        each(f, "natterjack stream edit {} --replicas 3", |s| {
            let is_clustered = s.cluster.as_ref().is_some_and(|group| !group.name.is_empty());
            so(
                is_clustered && s.config.num_replicas == 1,
                "it has one replica, so it is unavailable when that server is down",
            )
        })
    }),
    ("holes in streams", |f| {
        each(f, "natterjack stream gaps {}", |s| {
            let (deleted, kept) = (s.state.num_deleted, s.state.messages);
            (deleted > 1_000_000 && deleted > kept * 10).then(|| {
                format!("{deleted} interior deletes are tracked, which costs memory")
            })
        })
    }),
    ("streams nobody is interested in", |f| {
        each(f, "natterjack consumer add {} NAME --pull", |s| {
            let is_unused = s.config.retention == Retention::Interest && s.state.consumer_count == 0;
            so(
                is_unused,
                "it has interest retention and no consumers, so messages are dropped",
            )
        })
    }),
    ("work nobody takes", |f| {
        each(f, "natterjack consumer report {}", |s| {
            let is_old = s.state.messages > 0 && since(f, s).0 > DAY;
            so(
                s.config.retention == Retention::WorkQueue && is_old,
                "its oldest message has been waiting for more than a day",
            )
        })
    }),
    ("long memories for duplicates", |f| {
        each(f, "natterjack stream edit {} --dupe-window 2m", |s| {
            so(
                s.config.duplicate_window.0 > DAY,
                "its duplicate window is longer than a day, which costs memory",
            )
        })
    }),
    ("very many subjects", |f| {
        each(f, "natterjack stream subjects {} --names", |s| {
            (s.state.num_subjects > 5_000_000)
                .then(|| format!("it has {} subjects, all held in memory", s.state.num_subjects))
        })
    }),
    ("publishes without acknowledgement", |f| {
        each(f, "natterjack stream edit {} --ack", |s| {
            so(
                s.config.no_ack,
                "publishers do not learn whether their messages were stored",
            )
        })
    }),
];
