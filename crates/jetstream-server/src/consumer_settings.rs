//! The checks of a consumer's `natterjack.*` settings that need more than its stream: the requester's permissions, the
//! other streams, and the versions of the other servers.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use natterjack_cluster::LEVEL_UNITS;
use natterjack_jetstream::ConsumerView;
use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_jsapi::extensions::metadata::{Asset, Metadata, first_in_newer_notation, is_changed, is_off};
use natterjack_jsapi::extensions::{ConsumerSettings, DEAD_LETTER, POLICY_PREFIX, PREFIX};
use natterjack_jsapi::extensions::{DEAD_LETTER_EXPIRED, ON_DEAD_LETTER, ORDER_BY, OnDeadLetter};
use natterjack_jsapi::stream::StreamConfig;
use natterjack_jsapi::{ApiError, errors};
use natterjack_ordering::loops::{self, Search};
use natterjack_ordering::policy::StreamPolicies;
use natterjack_ordering::target;
use tokio::time::timeout;

use crate::account::JsAccount;
use crate::host::Host;
use crate::rights::Rights;

/// How long the search for a loop waits for the consumers of another stream.
const CONSUMERS_TIMEOUT: Duration = Duration::from_secs(1);

/// Checks that every server of the cluster can parse the settings that a request for a stream or consumer changes.
pub(crate) fn check_notation(host: &Host, stored: Option<&Metadata>, new: &Metadata) -> Result<(), String> {
    let key = first_in_newer_notation(stored, new);
    match key.and_then(|key| Some((key, host.server_before(LEVEL_UNITS)?))) {
        Some((key, server)) => Err(format!(
            "{key}: write a plain number, or a duration such as 36h, until the server {server:?} is upgraded"
        )),
        None => Ok(()),
    }
}

/// Logs that the stream or consumer `asset` keeps the settings `kept` of its `metadata`.
pub(crate) fn log_kept(asset: impl Display, kept: &[&str], metadata: &Metadata) {
    let entries = kept
        .iter()
        .filter_map(|key| Some(format!("{key}={}", metadata.get(*key)?)));
    let entries = entries.collect::<Vec<_>>().join(" ");
    if !entries.is_empty() {
        tracing::info!("{asset} keeps {entries}, which the request omits; \"none\" removes a setting");
    }
}

/// Checks the settings that a client requests. The stream reports those that are invalid in themselves. A dead-letter
/// subject that the consumer has `before` needs no permission.
pub(crate) fn check_requested(
    account: &JsAccount,
    rights: &Rights,
    config: &ConsumerConfig,
    before: Option<&str>,
) -> Result<(), ApiError> {
    match ConsumerSettings::effective(config)
        .dead_letter
        .filter(|subject| before != Some(subject))
    {
        Some(subject) => rights
            .check_dead_letter(account, &subject)
            .map_err(errors::consumer_invalid_policy),
        None => Ok(()),
    }
}

/// Checks that the settings that a request changes have those that they depend on. `config` includes the policies.
pub(crate) fn check_complete(stored: Option<&Metadata>, config: &ConsumerConfig) -> Result<(), ApiError> {
    let mut changed = config.metadata.clone();
    changed.retain(|key, _| is_changed(stored, &config.metadata, key));
    let (own, all) = (
        ConsumerSettings::stored(&changed),
        ConsumerSettings::effective(config),
    );
    // An invalid value would be reported as missing here. The stream refuses it with the right error.
    let is_invalid = Asset::Consumer.check(stored, &config.metadata).is_err();
    let problem = if is_invalid || own.check(config).is_err() {
        return Ok(());
    } else if own.on_dead_letter == Some(OnDeadLetter::Block)
        && (all.order_by.is_none() || all.dead_letter.is_none())
    {
        format!("{ON_DEAD_LETTER}: \"block\" requires {ORDER_BY} and {DEAD_LETTER}")
    } else if own.dead_letter_expired == Some(true) && all.dead_letter.is_none() {
        format!("{DEAD_LETTER_EXPIRED}: requires {DEAD_LETTER}")
    } else {
        return Ok(());
    };
    Err(errors::consumer_invalid_policy(problem))
}

/// The configurations of the consumers of `stream`, if this server has a replica of it that answers.
async fn consumers_of(account: &JsAccount, stream: &str) -> Option<Vec<ConsumerConfig>> {
    let known = timeout(CONSUMERS_TIMEOUT, account.stream(stream)?.known_consumers())
        .await
        .ok()?;
    let config = |view: ConsumerView| ConsumerConfig {
        name: view.info.name,
        ..view.info.config
    };
    Some(known.into_iter().map(config).collect())
}

/// Checks that the target of a consumer of `stream` keeps and confirms dead letters, as far as this server can know.
/// Returns a warning if there is a doubt.
pub(crate) async fn check_target(
    account: &JsAccount,
    stream: &str,
    config: &ConsumerConfig,
) -> Result<Option<String>, ApiError> {
    let Some(subject) = ConsumerSettings::effective(config).dead_letter else {
        return Ok(None);
    };
    let name =
        target::capturing(&account.configs().streams().all(), &subject).map(|found| found.name.clone());
    let readers = match &name {
        Some(name) => consumers_of(account, name).await,
        None => None,
    };
    let is_only_exported = name.is_none() && account.account.is_only_exported(subject.as_bytes());
    let configs = account.configs();
    let checked = if is_only_exported {
        Err(target::ONLY_EXPORTED.to_owned())
    } else {
        target::check(
            &configs.streams().all(),
            stream,
            config,
            &subject,
            readers.as_deref(),
        )
    };
    checked
        .map_err(|problem| errors::consumer_invalid_policy(format!("{DEAD_LETTER}: {subject:?}: {problem}")))
}

/// Checks that the dead letters of the consumer `name` do not come back to it through other streams. Knows only the
/// consumers of streams with a replica on this server; the hop count of a dead letter ends the other loops.
pub(crate) async fn check_loops(
    account: &JsAccount,
    stream: &str,
    name: &str,
    config: &ConsumerConfig,
) -> Result<(), ApiError> {
    let mut consumers = BTreeMap::new();
    loop {
        let found = loops::search(&account.configs().streams().all(), &consumers, stream, config);
        let other = match found {
            Search::NoLoop => return Ok(()),
            Search::NeedsConsumers(other) => other,
            Search::Loop(path) => {
                let path = path.join(" > ");
                let text =
                    format!("{DEAD_LETTER}: forms a loop, since the dead letters return by way of {path}");
                return Err(errors::consumer_invalid_policy(text));
            }
        };
        let mut known = consumers_of(account, &other).await.unwrap_or_default();
        known.retain(|consumer| other != stream || consumer.name != name);
        consumers.insert(other, known);
    }
}

/// Checks the settings of the archived consumer `name` as if the client that restores `stream` had requested them.
pub(crate) fn check_restored(
    account: &JsAccount,
    rights: &Rights,
    stream: &StreamConfig,
    name: &str,
    config: &ConsumerConfig,
) -> Result<(), ApiError> {
    let invalid = |why: String| errors::stream_restore(format_args!("consumer {name:?}: {why}"));
    let host = &account.jetstream.host;
    let active = host.broker.config.load();
    let policies = StreamPolicies {
        policies: &active.consumer_policies,
        account: &account.account.name,
        stream,
    };
    let mut expected = config.clone();
    policies.apply(name, &mut expected);
    // The archive's record of a policy counts only if this server has that policy too.
    let policy_key = DEAD_LETTER.replacen(PREFIX, POLICY_PREFIX, 1);
    let by_policy = config.metadata.get(&policy_key);
    let unconfirmed = by_policy.filter(|_| by_policy != expected.metadata.get(&policy_key));
    let subjects = config.metadata.get(DEAD_LETTER).into_iter().chain(unconfirmed);
    subjects
        .filter(|subject| !is_off(subject))
        .try_for_each(|subject| rights.check_dead_letter(account, subject))
        .map_err(invalid)
}

/// A restore, as the functions that fill its stream take it.
pub(crate) type RestoreCheck = std::sync::Arc<crate::backup::admission::Restore>;
