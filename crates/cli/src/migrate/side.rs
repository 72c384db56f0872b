//! The JetStream API of one account on one side, and which of its errors are worth another attempt.

use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use natterjack_client::{Client, RequestError};
use natterjack_jsapi::account::AccountInfo;
use natterjack_jsapi::json::{self, GoFields};
use natterjack_jsapi::paging::UnsteadyList;
use natterjack_jsapi::{ApiError, errors};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::connect::without_password;
use crate::consumer::settings::is_nats_server;
use crate::context::Context;
use crate::jetstream::listing;
use crate::session::{NoJetStream, Session, is_api_error, parse_response, sleep};
use crate::stream::backup::version;
use crate::view::human::first_few;
use crate::view::output::log;

/// How long a step is repeated. It covers elections and the restart of a server.
const PATIENCE: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Time for a subscription or a response to reach the other servers of a cluster.
const PROPAGATION_TIME: Duration = Duration::from_millis(250);
/// Number of streams whose small requests are in flight at a time.
pub(super) const REQUESTS_MAX: usize = 32;

/// A condition that usually ends by itself, such as a missing leader.
#[derive(Debug)]
pub(super) struct Temporary(pub(super) String);

impl std::fmt::Display for Temporary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Temporary {}

#[derive(Debug)]
pub(super) struct Side {
    /// Names it in messages, e.g. `the old side (nats://host)`.
    pub(super) label: String,
    pub(super) client: Client,
    /// Has the same connection, for what other commands do too.
    pub(super) session: Session,
    pub(super) is_nats_server: bool,
    api_prefix: String,
}

impl Side {
    /// Connects to `address`: a saved context, or else URLs, to which the connection flags apply.
    pub(super) async fn open(session: &Session, role: &str, address: &str) -> anyhow::Result<Self> {
        let context = Context::of_side(&session.args, address).with_context(|| format!("the {role} side"))?;
        let session = session.with_context(context);
        let client = session
            .client()
            .await
            .with_context(|| format!("the {role} side"))?
            .clone();
        Ok(Self {
            label: format!("the {role} side ({})", without_password(address)),
            client,
            api_prefix: session.context.api_prefix(),
            is_nats_server: is_nats_server(&session).await?,
            session,
        })
    }

    /// The major and minor version of the server that it is connected to.
    pub(super) fn version(&self) -> (u32, u32) {
        version(&self.client)
    }

    /// The usage and limits of the account; `None` if it has no JetStream.
    pub(super) async fn account_info(&self) -> anyhow::Result<Option<AccountInfo>> {
        retry(async || match self.call("INFO", &[]).await {
            Err(error) if matches!(error.downcast_ref(), Some(RequestError::NoResponders)) => Ok(None),
            result => found(result, &errors::NOT_ENABLED_FOR_ACCOUNT),
        })
        .await
    }

    /// Calls the API, and returns the body of a successful response.
    pub(super) async fn request(
        &self,
        call: &str,
        body: &[u8],
    ) -> anyhow::Result<natterjack_client::Message> {
        #[derive(Deserialize)]
        struct Response {
            error: Option<IgnoredAny>,
        }
        let reply = async {
            let subject = format!("{}{call}", self.api_prefix);
            let reply =
                crate::permissions::publishing(&subject, self.client.request(&subject, body)).await??;
            if serde_json::from_slice::<Response>(reply.payload())?
                .error
                .is_some()
            {
                parse_response(reply.payload())?;
            }
            anyhow::Ok(reply)
        };
        reply.await.with_context(|| format!("{call} on {}", self.label))
    }

    pub(super) async fn call<T: GoFields + Default>(&self, call: &str, body: &[u8]) -> anyhow::Result<T> {
        decode(self.request(call, body).await?.payload())
    }

    /// Calls a paged API, and returns the entries of `field` from all pages.
    pub(super) async fn list(&self, call: &str, field: &str) -> anyhow::Result<Vec<Value>> {
        listing::entries(field, async |offset| {
            let body = json!({ "offset": offset }).to_string();
            let page: Value = serde_json::from_slice(self.request(call, body.as_bytes()).await?.payload())?;
            let unanswered = listing::unanswered(&page);
            if !unanswered.is_empty() {
                let names = first_few(unanswered.into_iter());
                return Err(Temporary(format!("{call} on {} lacks {names}", self.label)).into());
            }
            Ok(page)
        })
        .await
    }

    pub(super) async fn stream_names(&self) -> anyhow::Result<Vec<String>> {
        let names = retry(async || self.list("STREAM.NAMES", "streams").await).await?;
        Ok(names
            .iter()
            .filter_map(Value::as_str)
            .map(str::to_owned)
            .collect())
    }
}

/// Fails if two of `sides` reach the same JetStream account. Each has a response sent to a subject on which all listen,
/// which needs no permission beyond the API.
pub(super) async fn ensure_distinct(sides: &[&Side]) -> anyhow::Result<()> {
    let Some(inbox) = sides.first().map(|side| side.client.new_inbox()) else {
        return Ok(());
    };
    let mut subscriptions = Vec::new();
    for side in sides {
        subscriptions.push(side.client.subscribe(format!("{inbox}.*")).await?);
        side.client.flush().await?;
    }
    sleep(PROPAGATION_TIME).await;
    for (number, side) in sides.iter().enumerate() {
        let call = format!("{}INFO", side.api_prefix);
        side.client
            .publish_with_reply(call, format!("{inbox}.{number}"), &[])
            .await?;
    }
    let checks = subscriptions
        .iter_mut()
        .enumerate()
        .map(async |(number, responses)| {
            while let Ok(Some(response)) = timeout(PROPAGATION_TIME, responses.next()).await {
                let asker = response
                    .subject()
                    .rsplit('.')
                    .next()
                    .and_then(|number| number.parse().ok());
                let other = asker
                    .filter(|asker: &usize| *asker != number)
                    .and_then(|asker| sides.get(asker));
                if let Some(other) = other.filter(|other| other.api_prefix == sides[number].api_prefix) {
                    bail!(
                        "{} and {} are the same account, or are connected",
                        sides[number].label,
                        other.label
                    );
                }
            }
            Ok(())
        });
    try_join_all(checks).await.map(drop)
}

pub(super) fn decode<T: GoFields + Default>(body: &[u8]) -> anyhow::Result<T> {
    json::from_slice(body).map_err(|error| anyhow!("invalid response: {error}"))
}

/// Turns the API error `missing` into `None`.
pub(super) fn found<T>(result: anyhow::Result<T>, missing: &ApiError) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if is_api_error(&error, missing.err_code) => Ok(None),
        result => result.map(Some),
    }
}

pub(super) fn is_temporary(error: &anyhow::Error) -> bool {
    let codes = [
        errors::CLUSTER_NOT_AVAIL,
        errors::STREAM_OFFLINE,
        errors::CONSUMER_OFFLINE,
        // The stream was deleted, or has given its subjects to another. The next attempt starts from its present state.
        errors::STREAM_NOT_FOUND,
        errors::STREAM_SUBJECT_OVERLAP,
        // The response to an earlier fill was lost.
        errors::stream_wrong_last_sequence(0),
        errors::stream_store_failed(""),
    ];
    error.is::<Temporary>()
        || error.is::<UnsteadyList>()
        || error.is::<NoJetStream>()
        || error
            .downcast_ref()
            .is_some_and(|error| !matches!(error, RequestError::Publish(_)))
        || codes.iter().any(|code| is_api_error(error, code.err_code))
}

/// Repeats `step` while it fails for a temporary reason, for up to [`PATIENCE`].
pub(super) async fn retry<T>(mut step: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let mut failing_since = None;
    loop {
        let started = Instant::now();
        let error = match step().await {
            Err(error) if is_temporary(&error) => error,
            result => return result,
        };
        // A step that ran this long has made progress.
        if failing_since.is_none() || started.elapsed() > PATIENCE / 2 {
            failing_since = Some(Instant::now());
            log(format_args!("Trying again: {error:#}"));
        }
        if failing_since.is_some_and(|since| since.elapsed() > PATIENCE) {
            return Err(error);
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Runs up to `limit` of `steps` at a time, until one fails. The results are in no particular order.
pub(super) async fn concurrently<T>(
    limit: usize,
    steps: impl IntoIterator<Item = impl Future<Output = anyhow::Result<T>>>,
) -> anyhow::Result<Vec<T>> {
    stream::iter(steps).buffer_unordered(limit).try_collect().await
}
