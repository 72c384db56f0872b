//! Forwards requests about a consumer from the stream's leader to the server that serves the consumer, since only that
//! server knows its waiting pulls. If there is no reply, the stream's leader responds from its own state and reports no
//! consumer leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use natterjack_jsapi::response::{self, Page};
use natterjack_jsapi::{ApiCall, json, versioning};
use natterjack_raft::member::ServerId;
use tokio::time::timeout;

use super::{Asked, Request, audit};
use crate::clock;
use crate::jetstream::account::JsAccount;
use crate::jetstream::meta::{ConsumerRequest, MetaGroup, requests};
use crate::jetstream::stream_task::{ServedBy, StreamTask};

const PATIENCE: Duration = Duration::from_secs(2);

/// Handles a request that the stream's leader forwarded. Runs on the server that serves `consumer`.
pub(in crate::jetstream) fn answer(
    task: &mut StreamTask,
    account: &Arc<JsAccount>,
    consumer: &str,
    rest: String,
    body: Vec<u8>,
) -> Option<String> {
    task.group.consumers().lookup(consumer)?;
    let call = ApiCall::parse(&rest)?;
    let (kind, is_unpin) = (call.response(), matches!(call, ApiCall::ConsumerUnpin { .. }));
    let asked = Asked {
        account: Arc::clone(account),
        request: Request::passed_on(rest, body),
        kind,
    };
    let done = if is_unpin {
        asked.consumer_unpin(task, consumer)
    } else {
        asked.consumer_info(task, consumer)
    };
    let out = done.unwrap_or_else(|error| {
        audit::refused(account);
        asked.refusal(&error)
    });
    String::from_utf8(out).ok()
}

/// Returns the name and list entry of each of `names` that exists on this replica.
pub(in crate::jetstream) fn infos(
    task: &mut StreamTask,
    group: &MetaGroup,
    names: &[String],
) -> Vec<(String, String)> {
    let info = |name: &String| {
        let id = task.group.consumers().lookup(name)?;
        let info = list_info(task, group, id)?;
        Some((name.clone(), String::from_utf8(info).ok()?))
    };
    names.iter().filter_map(info).collect()
}

/// Encodes a consumer's info for a list, which shows the stored configuration.
fn list_info(task: &mut StreamTask, group: &MetaGroup, id: u32) -> Option<Vec<u8>> {
    let mut info = task.group.consumer_info(id, clock::now())?;
    versioning::clear_shown(&mut info.config.metadata);
    let served_by = task.served_by(id);
    Some(json::to_vec(&group.consumer(&task.stream, info, served_by)))
}

impl Asked {
    /// Forwards the request to the server that serves consumer `id`, and runs `fallback` if that server does not reply.
    /// Returns the request instead if there is no other server to forward it to.
    pub(super) fn pass_on(
        self,
        task: &mut StreamTask,
        id: u32,
        alone: impl FnOnce(Self, &mut StreamTask) + Send + 'static,
    ) -> Option<Self> {
        let ServedBy::Server(server) = task.served_by(id) else {
            return Some(self);
        };
        let group = self.account.jetstream.group().cloned();
        let (Some(group), Some(number)) = (group, task.group_number()) else {
            return Some(self);
        };
        let applied = task.group.applied().0;
        let consumers = task.group.consumers();
        let question = ConsumerRequest {
            group: number,
            applied,
            consumer: consumers.get(id).map(|c| c.name().to_owned()).unwrap_or_default(),
            request: (
                self.request.rest.clone(),
                String::from_utf8_lossy(&self.request.body).into_owned(),
            ),
        };
        let stream = Arc::clone(&task.stream);
        tokio::spawn(async move {
            let answer = timeout(PATIENCE, group.ask(server, &question)).await;
            stream.call(move |task| match answer.ok().flatten().flatten() {
                Some(text) => self.tell(task, &[], text.as_bytes()),
                None => alone(self, task),
            });
        });
        None
    }

    fn listed(&self, at: &Page, found: &BTreeMap<String, String>) -> Vec<u8> {
        let infos: Vec<&[u8]> = found.values().map(String::as_bytes).collect();
        let mut out = Vec::new();
        response::gathered(&mut out, self.kind, at, "consumers", &infos, &[]);
        out
    }

    /// Handles CONSUMER.INFO, locally or by forwarding it.
    pub(super) fn info_of_consumer(self, task: &mut StreamTask, name: String) {
        let wanted = name.clone();
        let alone = move |asked: Self, task: &mut StreamTask| {
            let done = asked.consumer_info(task, &wanted);
            asked.finish(task, done);
        };
        let id = task.group.consumers().lookup(&name);
        if let Some(error) = id.and_then(|id| task.refusal_of_group(id)) {
            return self.finish(task, Err(error));
        }
        let passed = match id {
            Some(id) => self.pass_on(task, id, alone),
            None => Some(self),
        };
        if let Some(asked) = passed {
            let done = asked.consumer_info(task, &name);
            asked.finish(task, done);
        }
    }

    /// Handles CONSUMER.UNPIN. As in nats-server, there is no response if the consumer's server is offline.
    pub(super) fn unpin_consumer(self, task: &mut StreamTask, name: &str) {
        let passed = match task.group.consumers().lookup(name) {
            Some(id) => self.pass_on(task, id, |_, _| {}),
            None => Some(self),
        };
        if let Some(asked) = passed {
            let done = asked.consumer_unpin(task, name);
            asked.finish(task, done);
        }
    }

    /// Responds with a page of consumers, and fetches the infos of those that other servers serve.
    pub(super) fn list_with_others(
        self,
        task: &mut StreamTask,
        group: &Arc<MetaGroup>,
        at: Page,
        ids: &[u32],
    ) {
        let mut found: BTreeMap<String, String> = BTreeMap::new();
        let mut elsewhere: BTreeMap<ServerId, Vec<String>> = BTreeMap::new();
        for id in ids {
            let Some(name) = task.group.consumers().get(*id).map(|c| c.name().to_owned()) else {
                continue;
            };
            if let ServedBy::Server(server) = task.served_by(*id) {
                elsewhere.entry(server).or_default().push(name.clone());
            }
            let info = list_info(task, group, *id).and_then(|info| String::from_utf8(info).ok());
            found.extend(info.map(|info| (name, info)));
        }
        if elsewhere.is_empty() {
            return self.finish(task, Ok(self.listed(&at, &found)));
        }
        let (group, stream) = (Arc::clone(group), Arc::clone(&task.stream));
        let Some(number) = task.group_number() else {
            return;
        };
        let applied = task.group.applied().0;
        tokio::spawn(async move {
            let asked = elsewhere.into_iter().map(|(server, names)| {
                let (group, question) = (
                    &group,
                    requests::ConsumerInfos {
                        group: number,
                        names,
                        applied,
                    },
                );
                async move {
                    let infos = group.ask(server, &question);
                    timeout(PATIENCE, infos).await.ok().flatten().unwrap_or_default()
                }
            });
            found.extend(join_all(asked).await.into_iter().flatten());
            let out = self.listed(&at, &found);
            stream.call(move |task| self.tell(task, &[], &out));
        });
    }
}
