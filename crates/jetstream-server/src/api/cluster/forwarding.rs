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

use crate::account::JsAccount;
use crate::api::{Request, StreamApiRequest, audit};
use crate::meta::{ConsumerRequest, requests};
use crate::reconcile::node::ClusterNode;
use crate::stream::task::{ServedBy, StreamTask};
use crate::time;

const FORWARD_TIMEOUT: Duration = Duration::from_secs(2);

/// Handles a request that the stream's leader forwarded. Runs on the server that serves `consumer`.
pub(crate) fn handle_forwarded(
    task: &mut StreamTask,
    account: &Arc<JsAccount>,
    consumer: &str,
    suffix: String,
    body: Vec<u8>,
) -> Option<String> {
    task.group.consumers().lookup(consumer)?;
    let call = ApiCall::parse(&suffix)?;
    let (kind, is_unpin) = (call.response(), matches!(call, ApiCall::ConsumerUnpin { .. }));
    let request = StreamApiRequest {
        account: Arc::clone(account),
        request: Request::forwarded(suffix, body),
        kind,
    };
    let result = if is_unpin {
        request.consumer_unpin(task, consumer)
    } else {
        request.consumer_info(task, consumer)
    };
    let out = result.unwrap_or_else(|error| {
        audit::count_error(account);
        request.error_response(&error)
    });
    String::from_utf8(out).ok()
}

/// Returns the name and list entry of each of `names` that exists on this replica.
pub(crate) fn local_infos(
    task: &mut StreamTask,
    node: &ClusterNode,
    names: &[String],
) -> Vec<(String, String)> {
    let info = |name: &String| {
        let id = task.group.consumers().lookup(name)?;
        let info = list_info(task, node, id)?;
        Some((name.clone(), String::from_utf8(info).ok()?))
    };
    names.iter().filter_map(info).collect()
}

/// Encodes a consumer's info for a list, which shows the stored configuration.
fn list_info(task: &mut StreamTask, node: &ClusterNode, id: u32) -> Option<Vec<u8>> {
    let mut info = task.group.consumer_info(id, time::now())?;
    versioning::remove_server_keys(&mut info.config.metadata);
    let served_by = task.served_by(id);
    Some(json::to_vec(&node.view().consumer_info(
        &task.stream,
        info,
        served_by,
    )))
}

impl StreamApiRequest {
    /// Forwards the request to the server that serves consumer `id`, and runs `fallback` if that server does not reply.
    /// Returns the request instead if there is no other server to forward it to.
    pub(crate) fn forward(
        self,
        task: &mut StreamTask,
        id: u32,
        fallback: impl FnOnce(Self, &mut StreamTask) + Send + 'static,
    ) -> Option<Self> {
        let ServedBy::Remote(server) = task.served_by(id) else {
            return Some(self);
        };
        let node = self.account.jetstream.cluster_node().cloned();
        let (Some(node), Some(group_id)) = (node, task.group_id()) else {
            return Some(self);
        };
        let applied = task.group.applied().0;
        let consumers = task.group.consumers();
        let request = ConsumerRequest {
            group: group_id,
            applied,
            consumer: consumers.get(id).map(|c| c.name().to_owned()).unwrap_or_default(),
            request: (
                self.request.suffix.clone(),
                String::from_utf8_lossy(&self.request.body).into_owned(),
            ),
        };
        let stream = Arc::clone(&task.stream);
        tokio::spawn(async move {
            let reply = timeout(FORWARD_TIMEOUT, node.send_request(server, &request)).await;
            stream.submit(move |task| match reply.ok().flatten().flatten() {
                Some(text) => self.respond(task, &[], text.as_bytes()),
                None => fallback(self, task),
            });
        });
        None
    }

    fn list_response(&self, paging: &Page, found: &BTreeMap<String, String>) -> Vec<u8> {
        let infos: Vec<&[u8]> = found.values().map(String::as_bytes).collect();
        let mut out = Vec::new();
        response::gathered(&mut out, self.kind, paging, "consumers", &infos, &[]);
        out
    }

    /// Handles CONSUMER.INFO, locally or by forwarding it.
    pub(crate) fn route_consumer_info(self, task: &mut StreamTask, name: String) {
        let consumer = name.clone();
        let fallback = move |request: Self, task: &mut StreamTask| {
            let result = request.consumer_info(task, &consumer);
            request.finish(task, result);
        };
        let id = task.group.consumers().lookup(&name);
        if let Some(error) = id.and_then(|id| task.consumer_quorum_error(id)) {
            return self.finish(task, Err(error));
        }
        let local = match id {
            Some(id) => self.forward(task, id, fallback),
            None => Some(self),
        };
        if let Some(request) = local {
            let result = request.consumer_info(task, &name);
            request.finish(task, result);
        }
    }

    /// Handles CONSUMER.UNPIN. As in nats-server, there is no response if the consumer's server is offline.
    pub(crate) fn route_consumer_unpin(self, task: &mut StreamTask, name: &str) {
        let local = match task.group.consumers().lookup(name) {
            Some(id) => self.forward(task, id, |_, _| {}),
            None => Some(self),
        };
        if let Some(request) = local {
            let result = request.consumer_unpin(task, name);
            request.finish(task, result);
        }
    }

    /// Responds with a page of consumers, and fetches the infos of those that other servers serve.
    pub(crate) fn gather_consumer_list(
        self,
        task: &mut StreamTask,
        node: &Arc<ClusterNode>,
        paging: Page,
        ids: &[u32],
    ) {
        let mut found: BTreeMap<String, String> = BTreeMap::new();
        let mut remote: BTreeMap<ServerId, Vec<String>> = BTreeMap::new();
        for id in ids {
            let Some(name) = task.group.consumers().get(*id).map(|c| c.name().to_owned()) else {
                continue;
            };
            if let ServedBy::Remote(server) = task.served_by(*id) {
                remote.entry(server).or_default().push(name.clone());
            }
            let info = list_info(task, node, *id).and_then(|info| String::from_utf8(info).ok());
            found.extend(info.map(|info| (name, info)));
        }
        if remote.is_empty() {
            return self.finish(task, Ok(self.list_response(&paging, &found)));
        }
        let (node, stream) = (Arc::clone(node), Arc::clone(&task.stream));
        let Some(group_id) = task.group_id() else {
            return;
        };
        let applied = task.group.applied().0;
        tokio::spawn(async move {
            let calls = remote.into_iter().map(|(server, names)| {
                let (node, request) = (
                    &node,
                    requests::ConsumerInfos {
                        group: group_id,
                        names,
                        applied,
                    },
                );
                async move {
                    let infos = node.send_request(server, &request);
                    timeout(FORWARD_TIMEOUT, infos)
                        .await
                        .ok()
                        .flatten()
                        .unwrap_or_default()
                }
            });
            found.extend(join_all(calls).await.into_iter().flatten());
            let out = self.list_response(&paging, &found);
            stream.submit(move |task| self.respond(task, &[], &out));
        });
    }
}
