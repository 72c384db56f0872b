//! Runs one copy task for each origin of a mirror or source. The task reads pages directly from a local origin with
//! limits retention, and uses a [`SourceTask`] for any other origin. The stream's state machine decides what to
//! request.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use natterjack_jetstream::source::{Ask, Next, is_own_api, removal};
use natterjack_jsapi::stream::{Retention, StreamConfig, StreamSource};
use tokio::time::timeout;

use super::account::JsAccount;
use super::source_task::{ApiCall, SourceTask};
use super::stream::Stream;
use super::stream_task::StreamTask;
use crate::clock;
use crate::spawn::aside;

/// Number of filters from which reading a page may take milliseconds.
const LONG_FILTERS_MIN: usize = 100;
/// Interval at which an idle origin is read again, to notice its deletion.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Whether an origin is a stream of this account: it has no external API prefix, or that of the server's own domain.
pub(super) fn is_local(source: &StreamSource, account: &JsAccount) -> bool {
    let domain = &account.jetstream.host.options().jetstream.domain;
    let external = source.external.as_ref();
    external.is_none_or(|external| is_own_api(&external.api, domain))
}

/// Whether `source` can be read without a consumer. The origin must retain messages regardless of consumers.
fn is_read(source: &StreamSource, origin: &Stream) -> bool {
    source.consumer.is_none() && origin.config().retention == Retention::Limits
}

/// Whether the stream `name` exists in this cluster but has no local replica, so that it is copied through a consumer.
fn is_elsewhere(name: &str, account: &JsAccount) -> bool {
    let group = account.jetstream.group();
    let of = &account.account.name;
    account.stream(name).is_none()
        && group.is_some_and(|group| group.read(|registry| registry.stream(of, name).is_some()))
}

/// Whether the stream `name` can only be in a foreign cluster, whose API is reached through the system account.
fn is_abroad(name: &str, account: &JsAccount) -> bool {
    account.stream(name).is_none() && !is_elsewhere(name, account) && account.jetstream.host.has_other_lists()
}

/// The request that deletes the durable consumer of `source`, if it has one.
fn made_for(
    source: &StreamSource,
    is_mirror: bool,
    account: &JsAccount,
    config: &StreamConfig,
) -> Option<ApiCall> {
    let reads = || {
        account
            .stream(&source.name)
            .is_none_or(|origin| is_read(source, &origin))
            && !is_elsewhere(&source.name, account)
    };
    let is_local = is_local(source, account);
    let is_abroad = is_local && is_abroad(&source.name, account);
    if is_local && !is_abroad && reads() {
        return None;
    }
    let request = removal(source, is_mirror, account.copier(config))?;
    Some(ApiCall { request, is_abroad })
}

/// The origins of `config`, each with whether it is mirrored.
fn origins(config: &StreamConfig) -> impl Iterator<Item = (&StreamSource, bool)> {
    let mirror = config.mirror.iter().map(|origin| (origin, true));
    mirror.chain(config.sources.iter().map(|origin| (origin, false)))
}

/// Deletes an origin's consumer that the stream has stopped using, unless another of its sources uses it.
fn stopped(stream: &Stream, account: &JsAccount, call: &ApiCall) {
    let config = stream.config();
    let mut used =
        origins(&config).filter_map(|(source, is_mirror)| made_for(source, is_mirror, account, &config));
    if !used.any(|other| other == *call) {
        call.tell(account);
    }
}

/// Deletes the consumers that a deleted stream had on its origins.
pub(super) fn forget(stream: &Stream, account: &JsAccount) {
    let config = stream.config();
    for (source, is_mirror) in origins(&config) {
        if let Some(call) = made_for(source, is_mirror, account, &config) {
            call.tell(account);
        }
    }
}

/// Starts a copy task for each origin of `stream` that has none, if this server leads the stream.
pub(super) fn follow(stream: &Arc<Stream>, account: &JsAccount) {
    if !stream.serves() {
        return;
    }
    let config = stream.config();
    let wanted = config.mirror.iter().chain(&config.sources);
    for key in wanted.map(natterjack_jetstream::source::index_name) {
        let Some(account) = account.jetstream.account(&account.account.name) else {
            return;
        };
        if stream.following.lock().insert(key.clone()) {
            tokio::spawn(run(Arc::clone(stream), account, key));
        }
    }
}

async fn run(stream: Arc<Stream>, account: Arc<JsAccount>, key: String) {
    let mut last: Option<ApiCall> = None;
    loop {
        stream.backlog.wait().await;
        let wanted = key.clone();
        let next = stream.ask(move |task| task.ask_upstream(&wanted)).await;
        match next {
            Some(Next::Read(ask)) => {
                let made = made_for(&ask.source, ask.is_mirror, &account, &stream.config());
                // An update of other sources may have renamed the consumer.
                if let Some(before) = last.take_if(|before| made.as_ref() != Some(before)) {
                    stopped(&stream, &account, &before);
                }
                last = made;
                if read(&stream, &account, &key, *ask).await.is_none() {
                    break;
                }
            }
            Some(Next::Wait(ns)) => {
                clock::pause(Duration::from_nanos(ns)).await;
            }
            Some(Next::Gone) => {
                if let Some(before) = &last {
                    stopped(&stream, &account, before);
                }
                stream.following.lock().remove(&key);
                // The origin may have been added to the config again meanwhile.
                follow(&stream, &account);
                break;
            }
            None => break,
        }
    }
}

/// Copies one page from a local origin, or runs a consumer until it stops. Returns `None` if the local stream has
/// ended.
async fn read(stream: &Stream, account: &JsAccount, key: &str, ask: Ask) -> Option<()> {
    let is_local = is_local(&ask.source, account);
    let is_abroad = is_local && is_abroad(&ask.source.name, account);
    let copying = SourceTask {
        stream,
        account,
        key,
        is_abroad,
    };
    if !is_local || is_abroad || is_elsewhere(&ask.source.name, account) {
        return copying.run(&ask).await;
    }
    let Some(origin) = account.stream(&ask.source.name) else {
        let key = key.to_owned();
        return stream
            .ask(move |task| task.group.upstream_missing(&key, clock::now()))
            .await;
    };
    if !is_read(&ask.source, &origin) {
        return copying.run(&ask).await;
    }
    let key = key.to_owned();
    let mut woken = pin!(origin.waiting_mirrors.notified());
    woken.as_mut().enable();
    // Many filters or transforms make a page slow to read and to store.
    let is_long = ask.filters.filters().len() >= LONG_FILTERS_MIN;
    let read = move |task: &mut StreamTask| aside(is_long, || task.group.read_page(&ask));
    let Some(page) = origin.ask(read).await else {
        return stream
            .ask(move |task| task.group.upstream_missing(&key, clock::now()))
            .await;
    };
    let idle = page.messages.is_empty();
    let take = move |task: &mut StreamTask| aside(is_long, || task.take_page(&key, &page));
    stream.ask(take).await?;
    if idle {
        let _either = timeout(LOOK_EVERY, woken).await;
    }
    Some(())
}
