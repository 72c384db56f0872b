//! Answers requests about consumers that another server serves, since only that one knows their waiting clients. If it
//! does not answer, the stream's leader answers with its own state and names no leader.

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

/// Longest wait for another server's answer.
const PATIENCE: Duration = Duration::from_secs(2);

/// Answers a request that the stream's leader forwarded. Called at the server that serves `consumer`.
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

/// Names and infos of consumers served here, for lists.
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

/// Info on a consumer for lists, with the stored configuration.
fn list_info(task: &mut StreamTask, group: &MetaGroup, id: u32) -> Option<Vec<u8>> {
    let mut info = task.group.consumer_info(id, clock::now())?;
    versioning::clear_shown(&mut info.config.metadata);
    let served_by = task.served_by(id);
    Some(json::to_vec(&group.consumer(&task.stream, info, served_by)))
}

impl Asked {
    /// Forwards the request to the server that serves consumer `id`; `alone` answers if that server does not. Returns
    /// the request if this server serves the consumer.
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

    /// Answers CONSUMER.INFO.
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

    /// Removes a consumer's pin. As on nats-server, nobody answers if the serving server is away.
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

    /// Answers with a page of consumers, including those served elsewhere.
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
