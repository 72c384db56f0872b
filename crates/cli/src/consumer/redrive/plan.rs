//! Finds the consumer of a redrive, and the stream of its dead letters.

use anyhow::{Context as _, bail};
use natterjack_changes::redrive;
use natterjack_client::JetStream;
use natterjack_jsapi::consumer::ConsumerInfo;
use natterjack_jsapi::extensions::redrive::Location;
use natterjack_jsapi::extensions::{ConsumerSettings, ConsumerStatus};
use natterjack_jsapi::stream::StreamInfo;
use natterjack_subject::is_valid_literal;
use serde_json::json;

use crate::consumer::settings::request_explanation;
use crate::session::{Session, validate_name};
use crate::typed::from_value;

/// The consumer and the dead-letter stream, as they were when the run began.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) consumer: ConsumerInfo,
    /// The names of the stream's other consumers. The dead letters of one that is gone go to this one.
    pub(super) others: Vec<String>,
    /// The API of the dead-letter stream.
    pub(super) js: JetStream,
    /// That stream, and the subjects that the dead letters may have there.
    pub(super) dead: StreamInfo,
    pub(super) filter: String,
    /// Where the consumer's server finds that stream; without a stream's name if it cannot.
    pub(super) location: Location,
}

impl Plan {
    pub(super) async fn new(session: &Session, stream: &str, name: &str) -> anyhow::Result<Self> {
        let explanation = request_explanation(session, stream, name).await?;
        let (consumer, status): (ConsumerInfo, ConsumerStatus) =
            (from_value(&explanation)?, from_value(&explanation)?);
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
        let context = session.args.non_empty("dead-letter-context");
        let mut js = match context {
            Some(context) => session.jetstream_of(context).await?,
            None => session.jetstream().await?,
        };
        let mut location = Location::default();
        let domain = session.args.non_empty("dead-letter-domain");
        let mut dead = if domain.is_some() {
            None
        } else {
            js.stream_by_subject(&subject).await?
        };
        let recorded = status
            .dead_letters
            .map(|letters| letters.domain)
            .filter(|domain| !domain.is_empty());
        if let (None, Some(domain)) = (&dead, domain.or(recorded.as_deref())) {
            js = js.with_api_prefix(&format!("$JS.{}.API.", validate_name(domain)?));
            dead = js.stream_by_subject(&subject).await?;
            domain.clone_into(&mut location.domain);
        }
        let dead = dead.with_context(|| {
            format!(
                "no stream captures the dead-letter subject {subject:?}; for one in another domain or account, use \
                 --dead-letter-domain or --dead-letter-context"
            )
        })?;
        let dead = js.stream_info(&dead).await?;
        if !redrive::allows_deletes(&dead.config) {
            let dead = &dead.config.name;
            bail!(
                "stream {dead} does not allow deletes, so every run would return the same dead letters again"
            );
        }
        if context.is_none() {
            location.stream.clone_from(&dead.config.name);
        }

        Ok(Self {
            filter: redrive::filter(&dead.config, &subject),
            others: other_consumers(session, stream, name).await?,
            consumer,
            js,
            dead,
            location,
        })
    }
}

async fn other_consumers(session: &Session, stream: &str, name: &str) -> anyhow::Result<Vec<String>> {
    let mut names = session
        .names(&format!("CONSUMER.NAMES.{stream}"), json!({}), "consumers")
        .await?;
    names.retain(|other| other != name);
    Ok(names)
}
