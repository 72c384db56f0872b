//! The requests of the control plane, and their handlers.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use natterjack_raft::member::{Members, ServerId};

use super::{ENTRY_TIMEOUT, Envelope};
use crate::assignment::{import, repair};
use crate::reconcile::recovery::{self, LocalCopy};
use crate::reconcile::{cleanup, snapshot_source};
use crate::registry::Entry;
use crate::runtime::timeout;
use crate::{LocalReplica as _, Node, Notice, dispatch, membership, requests};

/// How long a handler waits for a request to take effect. The requester times out a little later.
pub const EFFECT_TIMEOUT: Duration = Duration::from_secs(4);

requests! {
    /// First phase of a bootstrap. Returns whether the server agrees to a meta group of these servers.
    pub PrepareBootstrap = "Found" { servers: BTreeSet<ServerId> } -> bool;
    /// Second phase, once all have agreed. A server that agrees again treats its empty store as new.
    pub CommitBootstrap = "Begin" { servers: BTreeSet<ServerId> } -> bool;
    /// Returns the members of the server's meta group, which is empty before the bootstrap. A removed server fails it.
    pub MetaMembers = "Members" -> BTreeSet<ServerId>;
    /// Returns the term and index of the server's last meta entry, if it can be elected meta leader.
    pub MetaLogEnd = "MetaLogEnd" -> Option<(u64, u64)>;
    /// Returns the last index that the meta leader has applied.
    pub MetaIndex = "Current" -> Option<u64>;
    /// Waits until the server has applied this entry of the meta log.
    pub AwaitApplied = "Applied" { index: u64 } -> bool;
    /// Returns whether the stream's configuration and assignment on the meta leader are from these meta entries.
    pub IsAssigned = "Listed" { group: u64, version: u64, placed: u64 } -> Option<bool>;
    /// Notifies the server that it was removed from the cluster.
    pub Removed = "Removed" -> ();
    /// Notifies the server that it is being evacuated. Returns whether it already knew.
    pub Evacuated = "Evacuated" -> bool;
    /// Returns whether the server accepts replicas of under-replicated streams.
    pub TakesReplicas = "TakesReplicas" -> bool;
    /// Returns the server's storage limits on disk and in memory, in bytes.
    pub Capacity = "Room" -> (u64, u64);
    /// Returns whether the server stores a replica of the stream.
    pub Stores = "Stores" { group: u64 } -> bool;
    /// Waits until the server has closed its replica of the stream that meta entry `index` deleted, and will not open it
    /// again. Returns whether it has.
    pub AwaitDeleted = "Gone" { group: u64, index: u64 } -> bool;
    /// Returns whether the server leads the stream, and the requester is no longer a member.
    pub LeadsWithout = "Left" { group: u64 } -> bool;
    /// Returns the voters of a stream, if the server is its leader.
    pub Voters = "Voters" { group: u64 } -> Option<BTreeSet<ServerId>>;
    /// Describes the server's replica of a stream, once it has applied meta entry `placed`. Returns `None` while the
    /// replica is in transition.
    pub Inspect = "Inspect" { group: u64, placed: u64 } -> Option<LocalCopy>;
    /// Returns whether the server may have an undamaged replica of the stream. One that needs a snapshot counts only if
    /// it has messages after sequence `have`.
    pub MayBeIntact = "MayBeIntact" { group: u64, have: u64 } -> bool;
    /// Notifies the server that a stream continues in `epoch`, from a log that ends at this term and index.
    pub AcceptEpoch = "AcceptEpoch" { group: u64, epoch: u64, last: (u64, u64) } -> ();
    /// Notifies the server that an operator has removed these offline servers from a stream.
    pub Abandon = "Abandon" { group: u64, servers: BTreeSet<ServerId> } -> ();
    /// Asks the meta leader to recreate a stream of which no server has a replica.
    pub Recreate = "Recreate" { group: u64, placed: u64 } -> Option<bool>;
    /// Asks the meta leader to record durable consumers. The reply is the entry's index.
    pub RecordDurables = "Durables" { group: u64, changes: Vec<(String, Option<String>)> } -> Option<u64>;
    /// Asks the meta leader to register a standalone stream of the requester, with its configuration as JSON. Returns
    /// the reason for a rejection.
    pub Import = "Bring" { account: String, created: i64, config: String } -> Option<String>;
    /// Returns the last sequence of a stream that the server has not imported yet.
    pub ImportLastSeq = "OwnLastSeq" { account: String, name: String } -> Option<u64>;
}

/// Answers a request of server `from`.
///
/// # Errors
/// When the request is unknown or malformed.
pub async fn answer<N: Node>(node: &N, from: ServerId, request: Envelope) -> io::Result<Bytes> {
    let meta = node.meta();
    if request.is::<MetaMembers>() && membership::refuses_to_join(node) {
        return Err(io::Error::other("this server was removed from the cluster"));
    }
    let is_evacuated = &meta.reconciler.is_evacuated;
    dispatch!(request {
        PrepareBootstrap(r) => membership::prepare_bootstrap(node, from, &r.servers),
        CommitBootstrap(r) => membership::commit_bootstrap(node, from, &r.servers),
        MetaMembers(_) => meta.status().members.all(),
        MetaLogEnd(_) => membership::electable_log_end(node),
        MetaIndex(_) => meta.is_leader().then(|| meta.applied()),
        AwaitApplied(r) => timeout::<N::Rt, _>(EFFECT_TIMEOUT, meta.wait_applied(r.index)).await.is_some(),
        IsAssigned(r) => is_assigned(node, r).await,
        Removed(_) => node.notify(Notice::Removed),
        Evacuated(_) => is_evacuated.swap(true, Ordering::Relaxed),
        TakesReplicas(_) => !is_evacuated.load(Ordering::Relaxed) && node.can_write(),
        Capacity(_) => node.settings().capacity,
        Stores(r) => node.local_id(r.group).is_some(),
        AwaitDeleted(r) => timeout::<N::Rt, _>(EFFECT_TIMEOUT, cleanup::await_closed(node, r.group, r.index)).await.is_some(),
        LeadsWithout(r) => members_if_leader(node, r.group).is_some_and(|members| !members.all().contains(&from)),
        Voters(r) => members_if_leader(node, r.group).map(|members| members.voters.into_iter().flatten().collect()),
        Inspect(r) => recovery::inspect(node, r).await,
        MayBeIntact(r) => snapshot_source::may_be_intact(node, r).await,
        AcceptEpoch(r) => recovery::accept_epoch(node, &r),
        Abandon(r) => recovery::abandon(node, r),
        Recreate(r) => repair::recreate(node, r).await,
        RecordDurables(r) => meta.propose(&Entry::Durables { group: r.group, changes: r.changes }).await.map(|(index, _)| index),
        Import(r) => import::register(node, from, r).await,
        ImportLastSeq(r) => node.import_last_seq(&r.account, &r.name),
    });
    Err(io::Error::other("unknown request"))
}

/// The members of a stream that this server leads.
fn members_if_leader(node: &impl Node, group: u64) -> Option<Members> {
    let replica = node.replica(group).filter(|replica| replica.is_leader())?;
    Some(replica.member()?.status().members)
}

async fn is_assigned<N: Node>(node: &N, request: IsAssigned) -> Option<bool> {
    let meta = Some(node.meta()).filter(|meta| meta.is_leader())?;
    // A follower may apply an entry before its leader does.
    timeout::<N::Rt, _>(
        ENTRY_TIMEOUT,
        meta.wait_applied(request.version.max(request.placed)),
    )
    .await?;
    Some(
        meta.assigned(request.group)
            .is_some_and(|now| (now.version, now.placed) == (request.version, request.placed)),
    )
}

#[cfg(test)]
mod tests {
    use super::super::{Rpc, encode};
    use super::*;

    fn round_trip<R: Rpc>(json: &str) {
        let envelope = Envelope::decode(json.as_bytes()).unwrap();
        assert!(envelope.is::<R>(), "{json}");
        assert_eq!(encode(&envelope.open::<R>().unwrap()).unwrap(), json);
    }

    #[test]
    fn requests_keep_their_wire_format() {
        round_trip::<PrepareBootstrap>(r#"{"Found":{"servers":[1,18446744073709551615]}}"#);
        round_trip::<CommitBootstrap>(r#"{"Begin":{"servers":[1]}}"#);
        round_trip::<MetaMembers>(r#""Members""#);
        round_trip::<MetaIndex>(r#""Current""#);
        round_trip::<AwaitApplied>(r#"{"Applied":{"index":3}}"#);
        round_trip::<IsAssigned>(r#"{"Listed":{"group":1,"version":2,"placed":3}}"#);
        round_trip::<Removed>(r#""Removed""#);
        round_trip::<Capacity>(r#""Room""#);
        round_trip::<Stores>(r#"{"Stores":{"group":1}}"#);
        round_trip::<AwaitDeleted>(r#"{"Gone":{"group":1,"index":2}}"#);
        round_trip::<LeadsWithout>(r#"{"Left":{"group":1}}"#);
        round_trip::<Voters>(r#"{"Voters":{"group":1}}"#);
        round_trip::<Import>(r#"{"Bring":{"account":"A","created":-1,"config":"{}"}}"#);
    }

    #[test]
    fn later_requests_keep_their_wire_format() {
        round_trip::<Evacuated>(r#""Evacuated""#);
        round_trip::<MayBeIntact>(r#"{"MayBeIntact":{"group":1,"have":2}}"#);
        round_trip::<TakesReplicas>(r#""TakesReplicas""#);
        round_trip::<Inspect>(r#"{"Inspect":{"group":1,"placed":2}}"#);
        round_trip::<AcceptEpoch>(r#"{"AcceptEpoch":{"group":1,"epoch":2,"last":[3,4]}}"#);
        round_trip::<Abandon>(r#"{"Abandon":{"group":1,"servers":[2,3]}}"#);
        round_trip::<Recreate>(r#"{"Recreate":{"group":1,"placed":2}}"#);
        round_trip::<RecordDurables>(r#"{"Durables":{"group":1,"changes":[["c","{}"],["d",null]]}}"#);
        round_trip::<MetaLogEnd>(r#""MetaLogEnd""#);
        round_trip::<ImportLastSeq>(r#"{"OwnLastSeq":{"account":"A","name":"S"}}"#);
    }

    #[test]
    fn the_reply_to_inspect_keeps_its_wire_format() {
        let report =
            r#"{"Replica":{"last":[1,2],"epoch":3,"leads":true,"is_recovering":false,"voters":[[4,5]]}}"#;
        for json in [r#""Nothing""#, r#""Incomplete""#, report] {
            let copy: LocalCopy = serde_json::from_str(json).unwrap();
            assert_eq!(serde_json::to_string(&copy).unwrap(), json);
        }
    }
}
