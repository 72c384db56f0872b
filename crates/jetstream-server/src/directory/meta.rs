//! The streams of an account in the meta state. Only the meta leader can change them.

use std::sync::Arc;

use futures_util::future::join_all;
use natterjack_cluster::assignment::{moves, placement};
use natterjack_cluster::registry::{Assigned, Entry};
use natterjack_jsapi::stream::StreamConfig;
use natterjack_jsapi::{ApiError, GoTime, errors};
use natterjack_raft::member::ServerId;

use super::Committed;
use crate::account::JsAccount;
use crate::meta::requests;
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
        placement::choose_near(&*self.node, near.cluster, near.server, &needs).await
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
        let entry = Entry::Create(Box::new(Assigned::new(account, created, config, members)));
        self.group(node.meta.commit(&entry, name_in_use).await?)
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

    /// Returns the index of the log entry.
    pub(crate) async fn delete(&self) -> Result<u64, ApiError> {
        let group = self.assigned.group;
        self.node
            .meta
            .commit(&Entry::Delete { group }, errors::STREAM_NOT_FOUND)
            .await
    }

    /// Waits until the reachable servers have applied the deletion at `index`, and so have freed the stream's storage.
    pub(crate) async fn await_deleted(&self, index: u64) {
        let group = self.assigned.group;
        let request = requests::AwaitDeleted { group, index };
        let members = self.assigned.members.iter();
        let _replies = join_all(members.map(|server| self.node.send_request(*server, &request))).await;
    }
}
