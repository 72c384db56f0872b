//! How a stream's leader is doing with its tier, and what a restore or a save asks of it.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use natterjack_cluster::assignment::servers_of;
use natterjack_tier::{Change, Entry};
use serde::{Deserialize, Serialize};

use super::listing::Saved;
use super::peers::ask_each;
use crate::JetStream;
use crate::directory::{AssignedStream, ListedStream};
use crate::meta::requests::{TierAct, TierProgress};
use crate::reconcile::local_replicas::OpenReplica;
use crate::reconcile::node::ClusterNode;
use crate::stream::Stream;
use crate::stream::tiering::TierRequest;

/// How long an unused stream refuses messages while it waits for its deletion.
const CLOSED_FOR: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum TierAction {
    /// See [`natterjack_tier::Shared::save`]. It is repeated until it is done.
    Save { token: u64, is_forced: bool },
    /// Refuse messages for a while, if the stream has never had one.
    CloseIfUnused,
    /// Stop keeping the objects that the stream was restored from.
    TakeOver,
    /// Check the offloaded messages of a restored stream. The caller polls with this action until `is_done`.
    Verify,
}

/// The fields of a leader's `TierStatus` that a restore or a save follows.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub(super) state: String,
    pub(super) activity: String,
    pub(super) error: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) folder: Option<Folder>,
    /// Whether the sender fills in `folder`. A server of an earlier version does not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) tells_folder: bool,
    /// The tier that the stream has, or is about to get.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) tier: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_inherited: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) missing: Option<NonZeroU64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) lost: Option<NonZeroU64>,
    /// Bytes in the bucket, if the stream was restored and has a local limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) offloaded_bytes: Option<NonZeroU64>,
    /// Whether the requested action has succeeded.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_done: bool,
}

/// A stream's folder in its tier.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Folder {
    tier: String,
    pub(super) id: String,
    /// The tokens of the stream's writers.
    pub(super) writers: Vec<u64>,
    pub(super) is_restored: bool,
    pub(super) is_read_only: bool,
    pub(super) saved_seq: u64,
    pub(super) saved_ns: i64,
}

impl Folder {
    pub(super) fn is(&self, tier: &str, saved: &Saved) -> bool {
        self.tier == tier && self.id == saved.listed.id
    }
}

async fn act(stream: &Arc<Stream>, action: TierAction) -> bool {
    match action {
        TierAction::Save { token, is_forced } => stream.tier.get().is_some_and(|link| {
            let is_done = link.shared.save(token, is_forced);
            link.changes.send_replace(());
            is_done
        }),
        TierAction::Verify => stream.tier.get().is_some_and(|link| {
            let is_done = link.shared.verify();
            link.changes.send_replace(());
            is_done
        }),
        TierAction::CloseIfUnused => {
            let closed = stream.ask(|reply| TierRequest::Close {
                if_unused: true,
                reply,
            });
            let is_closed = closed.await == Some(true);
            if is_closed {
                let stream = Arc::downgrade(stream);
                tokio::spawn(async move {
                    tokio::time::sleep(CLOSED_FOR).await;
                    stream
                        .upgrade()
                        .inspect(|stream| stream.send(TierRequest::Reopen));
                });
            }
            is_closed
        }
        TierAction::TakeOver => {
            let change = Some(Change::TakeOver(true));
            let entry = Box::new(Entry { token: 0, change });
            stream.ask(|reply| TierRequest::Commit(entry, reply)).await == Some(true)
        }
    }
}

async fn of(jetstream: &JetStream, stream: &Arc<Stream>, action: Option<TierAction>) -> Option<Progress> {
    let is_done = match action {
        Some(action) => act(stream, action).await,
        None => false,
    };
    let status = stream.tier_status(false).await?;
    let tier = jetstream.tiers.get(&status.tier);
    let is_read_only = tier.is_some_and(|tier| tier.options().read_only);
    let offloads =
        (stream.manifest()).is_some_and(|manifest| manifest.restored_seq.is_some() && manifest.offloads());
    let folder = stream.manifest().map(|manifest| Folder {
        tier: manifest.tier.clone(),
        id: manifest.id().to_owned(),
        writers: manifest.writers.iter().map(|writer| writer.token).collect(),
        is_restored: manifest.restored_seq.is_some(),
        is_read_only,
        saved_seq: status.saved_seq,
        saved_ns: if status.saved_time.is_zero() {
            0
        } else {
            status.saved_time.0
        },
    });
    Some(Progress {
        folder,
        tells_folder: true,
        state: status.state,
        activity: status.activity,
        error: status.error,
        tier: status.tier,
        is_inherited: status.inherited,
        missing: NonZeroU64::new(status.missing),
        lost: NonZeroU64::new(status.lost),
        offloaded_bytes: NonZeroU64::new(status.remote_bytes).filter(|_| offloads),
        is_done,
    })
}

/// Handles [`TierProgress`] and [`TierAct`].
pub(crate) async fn of_led(
    jetstream: &JetStream,
    node: &ClusterNode,
    group: u64,
    action: Option<TierAction>,
) -> Option<Progress> {
    let replica = node.local_replicas.get(group).filter(OpenReplica::leads)?;
    of(jetstream, &replica.stream, action).await
}

impl ListedStream {
    async fn ask_leader(&self, action: Option<TierAction>) -> Option<Progress> {
        let (node, assigned) = match self {
            Self::Local { account, stream, .. } => return of(&account.jetstream, stream, action).await,
            Self::Assigned(AssignedStream { node, assigned }) => (&**node, assigned),
        };
        let (servers, group) = (servers_of(node, assigned), assigned.group);
        if let Some(jetstream) = node.host.jetstream()
            && let Some(progress) = of_led(&jetstream, node, group, action).await
        {
            return Some(progress);
        }
        let replies = match action {
            Some(action) => ask_each(node, &servers, &TierAct { group, action }).await,
            None => ask_each(node, &servers, &TierProgress { group }).await,
        };
        replies.into_iter().flatten().next()
    }

    /// Returns `None` if the stream has no leader.
    pub(super) async fn progress(&self) -> Option<Progress> {
        self.ask_leader(None).await
    }

    /// Like [`Self::progress`], after `action`.
    pub(super) async fn act(&self, action: TierAction) -> Option<Progress> {
        self.ask_leader(Some(action)).await
    }
}
