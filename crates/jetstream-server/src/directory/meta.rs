//! The streams of an account in the meta state. Only the meta leader can change them.

use std::sync::Arc;

use natterjack_cluster::assignment::{deletion, moves, placement};
use natterjack_cluster::registry::{Assigned, Entry};
use natterjack_jsapi::stream::StreamConfig;
use natterjack_jsapi::{ApiError, GoTime, errors};
use natterjack_raft::member::ServerId;

use super::Committed;
use crate::account::JsAccount;
use crate::reconcile::node::ClusterNode;

/// Where a requester is, so that its stream is placed close to it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Near<'a> {
    /// Its cluster, if that is not this one.
    pub(crate) cluster: Option<&'a str>,
    pub(crate) server: Option<ServerId>,
}

pub(crate) struct MetaDirectory {
    pub(super) account: Arc<JsAccount>,
    pub(crate) node: Arc<ClusterNode>,
}

impl MetaDirectory {
    pub(crate) fn new(account: &Arc<JsAccount>, node: &Arc<ClusterNode>) -> Self {
        Self {
            account: Arc::clone(account),
            node: Arc::clone(node),
        }
    }

    pub(crate) fn get(&self, name: &str) -> Result<AssignedStream, ApiError> {
        AssignedStream::named(&self.node, &self.account.account.name, name)
    }

    pub(crate) fn group(&self, group: u64) -> Result<AssignedStream, ApiError> {
        let assigned = self.node.meta.read(|registry| registry.group(group).cloned());
        Ok(AssignedStream::new(
            &self.node,
            assigned.ok_or(errors::STREAM_NOT_FOUND)?,
        ))
    }

    /// The streams whose config `is_wanted`, sorted by name.
    pub(crate) fn list(&self, is_wanted: impl Fn(&StreamConfig) -> bool) -> Vec<AssignedStream> {
        let (node, account) = (&self.node, &self.account.account.name);
        // Filter outside the meta state's lock, which all accounts share.
        let all: Vec<_> = node
            .meta
            .read(|registry| registry.of_account(account).cloned().collect());
        let wanted = all.into_iter().filter(|assigned| is_wanted(&assigned.config));
        wanted
            .map(|assigned| AssignedStream::new(node, assigned))
            .collect()
    }

    /// Chooses the servers of a new stream.
    pub(crate) async fn place(
        &self,
        config: &StreamConfig,
        near: Near<'_>,
    ) -> Result<Vec<ServerId>, ApiError> {
        let needs = placement::reserving(&*self.node, &self.account.account.name, config);
        placement::choose_for_creation(&*self.node, near.cluster, near.server, &needs).await
    }

    /// Creates a stream on `members`, or fails with `name_in_use`. Its group is the index of this log entry.
    pub(crate) async fn assign(
        &self,
        config: StreamConfig,
        created: GoTime,
        members: &[ServerId],
        name_in_use: ApiError,
    ) -> Result<AssignedStream, ApiError> {
        let (node, account) = (&self.node, &self.account.account.name);
        let assigned = Assigned::new(account, created, config, members);
        self.group(deletion::create(&**node, assigned, name_in_use).await?)
    }

    /// Begins the deletion of a stream.
    pub(super) async fn delete(&self, name: &str) -> Result<Committed, ApiError> {
        // Clients take "not found" for success, so a repeated request must not get it while the first is unfinished.
        while !deletion::is_name_free(&*self.node, &self.account.account.name, name).await? {
            let Ok(stream) = self.get(name) else { continue };
            match deletion::begin(&*self.node, &stream.assigned).await {
                Ok(index) => return Ok(Committed::Meta { stream, index }),
                // It was purged meanwhile, or recreated under another group.
                Err(error) if error == errors::STREAM_NOT_FOUND => {}
                Err(error) => return Err(error),
            }
        }
        Err(errors::STREAM_NOT_FOUND)
    }
}

/// A stream as the meta state had it at one time.
#[derive(Clone)]
pub(crate) struct AssignedStream {
    pub(crate) node: Arc<ClusterNode>,
    pub(crate) assigned: Arc<Assigned>,
}

impl AssignedStream {
    fn new(node: &Arc<ClusterNode>, assigned: Arc<Assigned>) -> Self {
        Self {
            node: Arc::clone(node),
            assigned,
        }
    }

    fn named(node: &Arc<ClusterNode>, account: &str, name: &str) -> Result<Self, ApiError> {
        let assigned = node.meta.read(|registry| registry.stream(account, name).cloned());
        Ok(Self::new(node, assigned.ok_or(errors::STREAM_NOT_FOUND)?))
    }

    pub(super) async fn update(&self, config: StreamConfig, near: Near<'_>) -> Result<Committed, ApiError> {
        let index = moves::update(&*self.node, &self.assigned, config, near.cluster).await?;
        let stream = Self::named(&self.node, &self.assigned.account, &self.assigned.config.name)?;
        Ok(Committed::Meta { stream, index })
    }

    /// Replaces the config, unless it has changed meanwhile. Returns the index of the log entry.
    pub(crate) async fn configure(&self, config: StreamConfig) -> Result<u64, ApiError> {
        let entry = Entry::Configure {
            group: self.assigned.group,
            seen: self.assigned.version,
            config: Box::new(config),
        };
        self.node.meta.commit(&entry, errors::CLUSTER_NOT_AVAIL).await
    }

    /// Waits until no server can serve the deleted stream, and the reachable ones have freed its storage.
    pub(crate) async fn await_deleted(&self) -> Result<(), ApiError> {
        let (account, name) = (&self.assigned.account, &self.assigned.config.name);
        let result = deletion::await_finished(&*self.node, self.assigned.group).await;
        result.inspect_err(|error| tracing::warn!("Stream '{account} > {name}': {}", error.description))
    }
}
