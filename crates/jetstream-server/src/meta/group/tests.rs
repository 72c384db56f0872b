//! Tests of the meta group in an in-process cluster.

use bytes::Bytes;
use natterjack_raft::member::ProposalId;
use natterjack_store::EntryBody;

use super::*;
use crate::reconcile::divergence::tests::start_cluster;
use crate::replicas::tests::wait_until;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_of_a_later_version_stops_the_member() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(folder.path(), 2).await;
    let (node, term) = wait_until("a leader of the cluster", || async {
        servers.iter().find_map(|host| {
            let node = Arc::clone(host.jetstream()?.cluster_node()?);
            let term = node.meta.is_leader().then(|| node.meta.status().term)?;
            Some((node, term))
        })
    })
    .await;
    let unknown_entry = EntryBody::Command(Bytes::from_static(&[0xff, 0xff]));
    node.meta
        .member()
        .propose(term, unknown_entry, ProposalId(u64::MAX));
    let why = wait_until("the member stops", || async { node.meta.status().failure }).await;
    assert!(why.contains("of a later version"), "{why}");
    let unreadable = node.meta.unreadable().unwrap();
    let applied = node.meta.member().applied_state().at.unwrap().index;
    assert!(applied < unreadable, "a later version resumes at that entry");
    assert!(!node.meta.is_current());
}
