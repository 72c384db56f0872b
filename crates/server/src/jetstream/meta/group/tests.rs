//! Tests of the meta group in an in-process cluster.

use bytes::Bytes;
use natterjack_raft::member::Flight;
use natterjack_store::EntryBody;

use super::*;
use crate::jetstream::meta::comparing::tests::cluster;
use crate::jetstream::replicas::tests::until;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_of_a_later_version_stops_the_member() {
    let folder = tempfile::tempdir().unwrap();
    let servers = cluster(folder.path(), 2).await;
    let (group, term) = until("a leader of the cluster", || async {
        servers.iter().find_map(|server| {
            let group = Arc::clone(server.jetstream()?.group()?);
            let term = group.leads().then(|| group.status().term)?;
            Some((group, term))
        })
    })
    .await;
    let later = EntryBody::Command(Bytes::from_static(&[0xff, 0xff]));
    group.member().propose(term, later, Flight(u64::MAX));
    let why = until("the member stops", || async { group.status().failure }).await;
    assert!(why.contains("of a later version"), "{why}");
    let unreadable = group.unreadable().unwrap();
    let applied = group.member().mark().at.unwrap().index;
    assert!(applied < unreadable, "a later version resumes at that entry");
    assert!(!group.is_current());
}
