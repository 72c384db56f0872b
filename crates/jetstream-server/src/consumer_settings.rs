//! The checks of a consumer's `natterjack.*` settings that need more than its stream: the requester's permissions, the
//! other streams, and the versions of the other servers.

use std::collections::BTreeMap;
use std::time::Duration;

use natterjack_broker::router::message::Routed;
use natterjack_jsapi::consumer::ConsumerConfig;
use natterjack_jsapi::extensions::{ConsumerSettings, DEAD_LETTER, POLICY_PREFIX, PREFIX, publish_limits};
use natterjack_jsapi::stream::StreamConfig;
use natterjack_jsapi::{ApiError, errors};
use natterjack_ordering::loops::{self, Search};
use natterjack_ordering::policy::StreamPolicies;
use natterjack_proto::Headers;
use tokio::time::timeout;

use crate::account::JsAccount;
use crate::host::Host;

/// How long the search for a loop waits for the consumers of another stream.
const CONSUMERS_TIMEOUT: Duration = Duration::from_secs(1);

/// Where the sender of a request may publish in this account.
#[derive(Debug, Clone, Default)]
pub(crate) struct PublishRights {
    /// Whether the request came through an import, or from a server that does not pass on permissions.
    is_foreign: bool,
    /// The permissions of the restricted connections that it came through.
    limits: Vec<Vec<u8>>,
}

impl PublishRights {
    pub(crate) fn of(request: &Routed<'_>) -> Self {
        let limits = Headers::new(request.headers()).get_all(publish_limits::HEADER);
        Self {
            is_foreign: request.import_path.is_some() || request.has_request_info,
            limits: limits.map(<[u8]>::to_vec).collect(),
        }
    }

    /// Memory use, bytes.
    pub(crate) fn size(&self) -> usize {
        self.limits
            .iter()
            .map(|limit| limit.len() + size_of_val(limit))
            .sum()
    }

    /// Checks that the sender could publish to the dead-letter `subject` itself.
    pub(crate) fn check(&self, account: &JsAccount, subject: &str) -> Result<(), String> {
        let mappings = account.account.mappings().unwrap_or_default();
        let problem = if self.is_foreign {
            "cannot be set from another account or through nats-server; use a consumer policy"
        } else if !self
            .limits
            .iter()
            .all(|limit| publish_limits::allows(limit, subject.as_bytes()))
        {
            "is not among the subjects that the requester has permission to publish to"
        } else if mappings.iter().any(|mapping| mapping.matches(subject.as_bytes())) {
            "has a subject mapping, which dead letters do not follow; name its destination"
        } else {
            return Ok(());
        };
        Err(format!("{DEAD_LETTER}: {subject:?} {problem}"))
    }
}

/// Checks that every server of the cluster can follow the log of a consumer with `config`.
fn check_versions(host: &Host, config: &ConsumerConfig) -> Result<(), String> {
    let Some((key, _)) = ConsumerSettings::effective(config).entries().next() else {
        return Ok(());
    };
    match host.server_without_settings() {
        Some(server) => Err(format!(
            "{key}: not available until the server {server:?} is upgraded"
        )),
        None => Ok(()),
    }
}

/// Checks the settings that a client requests. The stream reports those that are invalid in themselves.
pub(crate) fn check_requested(
    account: &JsAccount,
    rights: &PublishRights,
    config: &ConsumerConfig,
) -> Result<(), ApiError> {
    check_versions(&account.jetstream.host, config).map_err(errors::consumer_invalid_policy)?;
    match ConsumerSettings::effective(config).dead_letter {
        Some(subject) => rights
            .check(account, &subject)
            .map_err(errors::consumer_invalid_policy),
        None => Ok(()),
    }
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
        let mut known = Vec::new();
        if let Some(local) = account.stream(&other) {
            known = timeout(CONSUMERS_TIMEOUT, local.known_consumers())
                .await
                .unwrap_or_default();
        }
        known.retain(|view| other != stream || view.info.name != name);
        consumers.insert(other, known.into_iter().map(|view| view.info.config).collect());
    }
}

/// Checks the settings of the archived consumer `name` as if the client that restores `stream` had requested them.
pub(crate) fn check_restored(
    account: &JsAccount,
    rights: &PublishRights,
    stream: &StreamConfig,
    name: &str,
    config: &ConsumerConfig,
) -> Result<(), ApiError> {
    let invalid = |why: String| errors::stream_restore(format_args!("consumer {name:?}: {why}"));
    let host = &account.jetstream.host;
    check_versions(host, config).map_err(invalid)?;
    let active = host.broker.config.load();
    let policies = StreamPolicies {
        policies: active.consumer_policies.as_deref().unwrap_or_default(),
        account: &account.account.name,
        stream,
    };
    let mut expected = config.clone();
    policies.apply(name, &mut expected);
    // The archive's record of a policy counts only if this server has that policy too.
    let policy_key = DEAD_LETTER.replacen(PREFIX, POLICY_PREFIX, 1);
    let by_policy = config.metadata.get(&policy_key);
    let unconfirmed = by_policy.filter(|_| by_policy != expected.metadata.get(&policy_key));
    let mut subjects = config.metadata.get(DEAD_LETTER).into_iter().chain(unconfirmed);
    subjects
        .try_for_each(|subject| rights.check(account, subject))
        .map_err(invalid)
}

/// A restore, as the functions that fill its stream take it.
pub(crate) type RestoreCheck = std::sync::Arc<crate::backup::admission::Restore>;
