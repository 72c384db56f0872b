//! `stream replay`: republishes stored messages, at their original pace or scaled by `--speed`. `--to` is required, so
//! that messages are not published back into the stream by accident.

use std::time::Duration;

use anyhow::bail;
use natterjack_client::HeaderBlock;
use serde_json::json;

use super::chosen;
use crate::pull::{self, Pull, delivery};
use crate::session::{Session, pause, refusal};
use crate::template::{self, Values};
use crate::values::{ratio, whole};
use crate::view::say;

const BATCH: u64 = 500;

pub(super) async fn run(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let stream = chosen(session).await?;
    let Some(target) = args.filled("to") else {
        bail!("--to is missing: the subject to publish on, such as replay.{{{{Subject}}}}");
    };
    let speed = args.float("speed")?.unwrap_or(1.0);
    if speed < 0.0 {
        bail!("--speed cannot be negative");
    }
    let until = args.when("until")?.map_or(i64::MAX, |time| time.0);
    let mut config = json!({"deliver_policy": "all"});
    if let Some(from) = args.when("from")? {
        config = json!({"deliver_policy": "by_start_time", "opt_start_time": from.to_string()});
    }
    pull::filters(&mut config, args.all("subject"));
    let (consumer, mut pending) = pull::reader(session, &stream, config).await?;
    let mut pull = Pull::new(session, &stream, &consumer).await?;
    let client = session.client().await?;
    let mut events = client.events();
    let mut count = 0u64;
    let mut begun: Option<(i64, tokio::time::Instant)> = None;
    'all: while pending > 0 {
        pull.ask(BATCH, None).await?;
        while let Some(message) = pull.next().await? {
            let at = delivery(&message).unwrap_or_default();
            pending = at.pending;
            if at.time.0 > until {
                break 'all;
            }
            let (first, start) = *begun.get_or_insert_with(|| (at.time.0, tokio::time::Instant::now()));
            if speed > 0.0 {
                let due = start + after(at.time.0 - first, speed);
                pause(due.saturating_duration_since(tokio::time::Instant::now())).await;
            }
            let subject = message.subject();
            count += 1;
            let values = Values {
                count,
                subject: &subject,
                stream: &stream,
                ..Values::default()
            };
            let headers = kept(&message)?;
            client
                .publish_with_headers(&template::fill(target, &values), &headers, message.payload())
                .await?;
        }
    }
    pull::done(session, &stream, &consumer).await;
    client.flush().await?;
    if let Some(error) = refusal(&mut events) {
        bail!("the server rejected messages: {error}");
    }
    Ok(say!(session, "Published {count} messages from {stream}")?)
}

/// Delay from the start of the replay for a message stored `nanos` after the first one.
fn after(nanos: i64, speed: f64) -> Duration {
    let nanos = ratio(u64::try_from(nanos).unwrap_or(0)) / speed;
    Duration::from_nanos(whole(nanos.min(9e18)).unsigned_abs())
}

/// The message's headers, without the `Nats-` control headers.
fn kept(message: &natterjack_client::Message) -> anyhow::Result<HeaderBlock> {
    let mut headers = HeaderBlock::new();
    for (name, value) in message.headers().iter() {
        let name = String::from_utf8_lossy(name);
        if !name.starts_with("Nats-") {
            headers.push(&name, &String::from_utf8_lossy(value))?;
        }
    }
    Ok(headers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn twice_as_fast_takes_half_the_time() {
        assert_eq!(after(2_000_000_000, 2.0), Duration::from_secs(1));
        assert_eq!(after(-5, 1.0), Duration::ZERO);
    }
}
