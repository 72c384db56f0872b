//! Finds the streams of a redrive, checks that it is safe, and describes its side effects.

use anyhow::{Context as _, bail};
use natterjack_client::JetStream;
use natterjack_jsapi::consumer::ConsumerInfo;
use natterjack_jsapi::extensions::ConsumerSettings;
use natterjack_jsapi::stream::{Discard, StreamInfo};
use natterjack_subject::is_valid_literal;

use crate::jetstream::listing::{self, Listing};
use crate::session::Session;
use crate::view::human::first_few;

/// The consumer and the streams, as they were when the run began.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) js: JetStream,
    pub(super) consumer: ConsumerInfo,
    /// The consumer's stream.
    pub(super) source: StreamInfo,
    /// The stream that holds the dead letters, and the subjects that they may have there.
    pub(super) dead: StreamInfo,
    pub(super) filter: String,
    /// The other consumers of `source`, and the names of those whose filters are unknown.
    pub(super) others: Vec<ConsumerInfo>,
    unavailable: Vec<String>,
}

impl Plan {
    pub(super) async fn new(session: &Session, stream: &str, name: &str) -> anyhow::Result<Self> {
        let js =
            JetStream::new(session.client().await?.clone()).with_api_prefix(&session.context.api_prefix());
        let consumer = js.consumer_info(stream, name).await?;
        let given = session.args.non_empty("dead-letter").map(str::to_owned);
        let Some(subject) = given.or_else(|| ConsumerSettings::effective(&consumer.config).dead_letter)
        else {
            bail!(
                "consumer {stream} > {name} has no dead-letter subject; name an earlier one with --dead-letter"
            );
        };
        if !is_valid_literal(subject.as_bytes()) {
            bail!("--dead-letter {subject:?} is not a subject without wildcards");
        }
        let dead = js.stream_by_subject(&subject).await?;
        let dead = dead.with_context(|| format!("no stream captures the dead-letter subject {subject:?}"))?;
        let (source, dead) = (js.stream_info(stream).await?, js.stream_info(&dead).await?);
        if dead.config.deny_delete || dead.config.sealed {
            let dead = &dead.config.name;
            bail!(
                "stream {dead} does not allow deletes, so every run would return the same dead letters again"
            );
        }
        let obstacles = [
            (source.config.mirror.is_some(), "is a mirror"),
            (source.config.sealed, "is sealed"),
            (source.config.no_ack, "does not acknowledge messages"),
            (source.config.allow_msg_counter, "holds counters"),
        ];
        if let Some((_, obstacle)) = obstacles.iter().find(|(applies, _)| *applies) {
            bail!("dead letters cannot return to stream {stream}, which {obstacle}");
        }
        let Listing {
            found: mut others,
            unavailable,
        } = listing::consumers(session, stream).await?;
        others.retain(|other| other.name != name);
        let is_transformed = dead.config.subject_transform.is_some();
        Ok(Self {
            filter: if is_transformed { ">".to_owned() } else { subject },
            unavailable: unavailable.into_iter().map(|other| other.name).collect(),
            js,
            consumer,
            source,
            dead,
            others,
        })
    }

    /// Fails if the stream's limits would evict messages that the consumer has yet to process, such as the first copies.
    pub(super) fn check_room(&self, count: u64, bytes: u64) -> anyhow::Result<()> {
        let (config, state) = (&self.source.config, &self.source.state);
        let backlog = self.consumer.num_pending + self.consumer.num_ack_pending.unsigned_abs();
        let backlog_bytes = backlog.saturating_mul(state.bytes / state.messages.max(1));
        let exceeds = |needed: u64, limit: i64| limit > 0 && needed > limit.unsigned_abs();
        let overflows = exceeds(backlog + count, config.max_msgs)
            || exceeds(backlog_bytes.saturating_add(bytes), config.max_bytes);
        if overflows && config.discard == Discard::Old {
            bail!(
                "the limits of stream {} would discard unprocessed messages; return fewer with --limit, or raise them",
                config.name
            );
        }
        Ok(())
    }

    /// Says who else gets the copies. `readers` are the other consumers whose filters match.
    pub(super) async fn effects(&self, session: &Session, readers: &[String]) -> Vec<String> {
        let config = &self.source.config;
        let list = |names: &[String]| first_few(names.iter().map(String::as_str));
        let mut effects = Vec::new();
        if !readers.is_empty() {
            effects.push(format!(
                "Other consumers will see the messages again: {}",
                list(readers)
            ));
        } else if self.unavailable.is_empty() {
            effects.push("No other consumer will see the messages again".to_owned());
        }
        if !self.unavailable.is_empty() {
            effects.push(format!(
                "Unavailable consumers may see them again: {}",
                list(&self.unavailable)
            ));
        }
        if let Some(republish) = &config.republish {
            effects.push(format!(
                "The stream republishes matching messages again, to {:?}",
                republish.dest
            ));
        }
        match listing::streams(session, None).await {
            Ok(streams) => {
                let copies = streams
                    .found
                    .into_iter()
                    .map(|stream| stream.config)
                    .filter(|other| {
                        let mut origins = other.mirror.iter().chain(&other.sources);
                        origins.any(|origin| origin.name == config.name)
                    });
                let names: Vec<String> = copies.map(|other| other.name).collect();
                if !names.is_empty() {
                    effects.push(format!(
                        "Mirrors and sources copy matching messages again: {}",
                        list(&names)
                    ));
                }
            }
            Err(error) => effects.push(format!("Mirrors and sources are unknown: {error:#}")),
        }
        if config.max_msgs_per_subject > 0 && !config.discard_new_per_subject {
            let max = config.max_msgs_per_subject;
            effects.push(format!(
                "The stream keeps {max} per subject, so the copies may replace other messages"
            ));
        }
        if (config.max_msgs > 0 || config.max_bytes > 0) && config.discard == Discard::Old {
            effects.push("If the stream is full, it discards its oldest messages".to_owned());
        }
        effects
    }
}
