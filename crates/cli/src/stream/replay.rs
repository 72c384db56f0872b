//! `stream replay`: republishes stored messages, at their original pace or scaled by `--speed`. `--to` is required, so
//! that messages are not published back into the stream by accident.

use std::time::Duration;

use anyhow::bail;
use natterjack_client::HeaderBlock;
use natterjack_jsapi::consumer::ConsumerInfo;
use serde_json::{Value, json};

use super::{select_stream, state};
use crate::input::values::{to_f64, truncate};
use crate::jetstream::pull::{self, Pull, parse_metadata};
use crate::messaging::template::{self, Values};
use crate::session::{Session, sleep, take_server_error};
use crate::typed::lenient;
use crate::view::human::plural;
use crate::view::outln;

const BATCH: u64 = 500;

pub(super) async fn run(session: &Session) -> anyhow::Result<()> {
    let args = &session.args;
    let stream = select_stream(session).await?;
    let Some(target) = args.non_empty("to") else {
        bail!("--to is missing: the subject to publish on, such as replay.{{{{Subject}}}}");
    };
    let speed = args.float("speed")?.unwrap_or(1.0);
    if speed < 0.0 {
        bail!("--speed cannot be negative");
    }
    let until = args.time("until")?.map_or(i64::MAX, |time| time.0);
    let mut config = json!({"deliver_policy": "all"});
    if let Some(from) = args.time("from")? {
        config = json!({"deliver_policy": "by_start_time", "opt_start_time": from.to_string()});
    }
    pull::set_filters(&mut config, args.all("subject"));
    // Later messages are left out: they may be the replay's own, or arrive faster than it goes.
    let last_seq = state(session, &stream).await?.last_seq;
    let (consumer, mut pending) = pull::create_ephemeral(session, &stream, config).await?;
    let mut pull = Pull::new(session, &stream, &consumer).await?;
    let client = session.client().await?;
    let mut events = client.events();
    let mut count = 0u64;
    let mut origin: Option<(i64, tokio::time::Instant)> = None;
    'all: while pending > 0 {
        pull.request(BATCH, None).await?;
        let before = count;
        while let Some(message) = pull.next().await? {
            let metadata = parse_metadata(&message).unwrap_or_default();
            pending = metadata.pending;
            if metadata.time.0 > until || metadata.stream_seq > last_seq {
                pending = 0;
                break 'all;
            }
            let (first, start) =
                *origin.get_or_insert_with(|| (metadata.time.0, tokio::time::Instant::now()));
            if speed > 0.0 {
                let due = start + replay_delay(metadata.time.0 - first, speed);
                sleep(due.saturating_duration_since(tokio::time::Instant::now())).await;
            }
            let subject = message.subject();
            count += 1;
            let values = Values {
                count,
                subject: &subject,
                stream: &stream,
                ..Values::default()
            };
            let headers = user_headers(&message)?;
            client
                .publish_with_headers(&template::expand(target, &values), &headers, message.payload())
                .await?;
        }
        if count == before {
            // The rest may have been deleted or have expired meanwhile.
            pending = pending_now(session, &stream, &consumer).await?;
            break;
        }
    }
    pull::delete_ephemeral(session, &stream, &consumer).await;
    client.flush().await?;
    if let Some(error) = take_server_error(&mut events) {
        bail!("the server rejected messages: {error}");
    }
    let count = plural(count, "message");
    if pending > 0 {
        bail!("the replay stopped after {count}: the server does not deliver the other {pending}");
    }
    Ok(outln!(session, "Published {count} from {stream}")?)
}

/// Number of messages that `consumer` has yet to deliver.
async fn pending_now(session: &Session, stream: &str, consumer: &str) -> anyhow::Result<u64> {
    let endpoint = format!("CONSUMER.INFO.{stream}.{consumer}");
    let info = session.api(&endpoint, &Value::Null).await?;
    Ok(lenient::<ConsumerInfo>(&info).num_pending)
}

/// Delay from the start of the replay for a message stored `nanos` after the first one.
fn replay_delay(nanos: i64, speed: f64) -> Duration {
    let nanos = to_f64(u64::try_from(nanos).unwrap_or(0)) / speed;
    Duration::from_nanos(truncate(nanos.min(9e18)).unsigned_abs())
}

/// The message's headers, without the `Nats-` control headers.
fn user_headers(message: &natterjack_client::Message) -> anyhow::Result<HeaderBlock> {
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
        assert_eq!(replay_delay(2_000_000_000, 2.0), Duration::from_secs(1));
        assert_eq!(replay_delay(-5, 1.0), Duration::ZERO);
    }
}
