//! `stream graph`, `consumer graph` and `server graph`: plots metrics over time, refreshing every second until
//! interrupted.

use std::time::Duration;

use anyhow::bail;
use natterjack_jsapi::account::AccountInfo;
use natterjack_jsapi::consumer::ConsumerInfo;
use natterjack_jsapi::stream::StreamState;
use serde_json::Value;

use crate::server::system::{empty_body, request_one};
use crate::session::{Session, sleep};
use crate::typed::lenient;
use crate::view::output::{clear, terminal_size};
use crate::view::{outln, plot};

/// Number of samples kept per plot, one per second.
const HISTORY: usize = 500;

/// A metric: title, value, and whether to plot its rate instead of its value.
pub(crate) type Sample = (&'static str, u64, bool);

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

/// Metrics that `stream graph` plots.
pub(crate) fn stream_samples(state: &StreamState) -> Vec<Sample> {
    let (stored, last) = (state.messages, state.last_seq);
    let removed = last.saturating_sub(stored);
    vec![
        ("Messages Stored", stored, false),
        ("Messages Removed / second", removed, true),
        ("Messages Stored / second", last, true),
    ]
}

/// Metrics that `consumer graph` plots.
pub(crate) fn consumer_samples(info: &ConsumerInfo) -> Vec<Sample> {
    vec![
        ("Unprocessed Messages", info.num_pending, false),
        (
            "Outstanding Acks",
            u64::try_from(info.num_ack_pending).unwrap_or(0),
            false,
        ),
        ("Acks / second", info.ack_floor.consumer_seq, true),
        ("Deliveries / second", info.delivered.consumer_seq, true),
    ]
}

fn server_samples(varz: &Value, jetstream: bool) -> Vec<Sample> {
    if jetstream {
        // A server reports its usage in the same fields as an account.
        let stats: AccountInfo = lenient(&varz["jetstream"]["stats"]);
        return vec![
            ("Memory Used", stats.memory, false),
            ("File Used", stats.storage, false),
            ("API Requests / second", stats.api.total, true),
            ("API Errors / second", stats.api.errors, true),
        ];
    }
    vec![
        ("Connections", number(&varz["connections"]), false),
        ("Subscriptions", number(&varz["subscriptions"]), false),
        ("Memory", number(&varz["mem"]), false),
        ("Messages In / second", number(&varz["in_msgs"]), true),
        ("Messages Out / second", number(&varz["out_msgs"]), true),
        ("Bytes In / second", number(&varz["in_bytes"]), true),
        ("Bytes Out / second", number(&varz["out_bytes"]), true),
    ]
}

/// Calls `poll` every second and plots the samples.
pub(crate) async fn run(
    session: &Session,
    title: &str,
    poll: impl AsyncFn() -> anyhow::Result<Vec<Sample>>,
) -> anyhow::Result<()> {
    let mut before: Vec<Sample> = Vec::new();
    let mut lines: Vec<Vec<f64>> = Vec::new();
    loop {
        let samples = poll().await?;
        if samples.is_empty() {
            bail!("there is nothing to plot");
        }
        lines.resize(samples.len(), Vec::new());
        for (index, (_, value, is_rate)) in samples.iter().enumerate() {
            let last = before.get(index).map_or(*value, |(_, last, _)| *last);
            let shown = if *is_rate {
                value.saturating_sub(last)
            } else {
                *value
            };
            lines[index].push(crate::input::values::to_f64(shown));
            let old = lines[index].len().saturating_sub(HISTORY);
            lines[index].drain(..old);
        }
        clear(&session.out)?;
        outln!(session, "{title}\n")?;
        let (width, height) = terminal_size();
        let height = (height / samples.len()).saturating_sub(4).max(2);
        for ((name, _, _), line) in samples.iter().zip(&lines) {
            let text = plot::line(name, line, width.saturating_sub(14), height);
            session.out.line(format_args!("{text}"))?;
        }
        session.out.flush()?;
        before = samples;
        sleep(Duration::from_secs(1)).await;
    }
}

/// Runs `server graph`.
pub(crate) async fn server(session: &Session) -> anyhow::Result<()> {
    let name = session.args.require("name")?;
    let jetstream = session.args.is_on("jetstream");
    run(session, &format!("Statistics of server {name}"), async || {
        let response = request_one(session, name, "VARZ", empty_body()).await?;
        Ok(server_samples(&response["data"], jetstream))
    })
    .await
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn removed_messages_are_counted() {
        let info = lenient(&json!({"messages": 3, "first_seq": 5, "last_seq": 10}));
        assert_eq!(stream_samples(&info)[1], ("Messages Removed / second", 7, true));
        let empty = lenient(&json!({"messages": 0, "first_seq": 0, "last_seq": 0}));
        assert_eq!(stream_samples(&empty)[1].1, 0);
    }
}
