//! Disposes of stored replicas whose streams were removed from the meta state while this server was down.

use std::sync::Weak;

use natterjack_jsapi::GoTime;
use natterjack_store::seeded;

use super::RETRY_DELAY;
use crate::registry::Registry;
use crate::runtime::sleep;
use crate::{Disposal, Node, rpc};

/// Decides what happens to the replica of a `group` without an assignment. It is deleted only if the stream with the
/// creation time `created` is known to be deleted.
pub fn disposal(registry: &Registry, group: u64, created: Option<GoTime>) -> Disposal {
    if created.is_some_and(|created| registry.is_gone(group, created)) || seeded::has("unknown-deleted") {
        Disposal::Delete
    } else {
        Disposal::SetAside
    }
}

/// Runs until every replica that was stored at startup is open or disposed of.
pub(crate) async fn run<N: Node>(node: Weak<N>) {
    let mut left = node.upgrade().map(|node| node.stored()).unwrap_or_default();
    while let Some(node) = node.upgrade().filter(|_| !left.is_empty()) {
        let meta = node.meta();
        let is_current = rpc::sync_with_leader(&*node).await;
        for group in std::mem::take(&mut left) {
            let must_wait = !is_current
                || meta.assigned(group).is_some()
                || meta.reconciler.opening.lock().contains(&group);
            if node.replica(group).is_some() || node.local_id(group).is_none() {
                continue;
            }
            if must_wait {
                left.push(group);
            } else if let Err(why) = node.dispose_stored(group).await {
                tracing::warn!("A replica without an assignment stays on disk: {why}");
            }
        }
        drop(node);
        sleep::<N::Rt>(RETRY_DELAY).await;
    }
}
