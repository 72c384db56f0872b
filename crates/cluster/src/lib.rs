//! The control plane of a JetStream cluster. Internal to the server.
//!
//! Nothing here reads a clock or a socket. Time and randomness come from a runtime, and everything else from a [`Node`], so the
//! server and the simulation run the same code.
#![allow(missing_docs, reason = "internal: a comment that repeats a name is left out")]

pub mod api;
pub mod assignment;
pub mod driver;
pub mod leadership;
pub mod membership;
pub mod meta;
mod node;
mod peer;
pub mod reconcile;
pub mod registry;
pub mod rpc;
pub mod runtime;

use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
pub use node::{Disposal, LocalReplica, Node, Notice, Service, Settings, Task};
pub use peer::{LEVEL_MIN, LEVEL_READS, LEVEL_RESTORES, LEVEL_UNITS, Peer};

/// The background tasks of a server, with names for the log. They end when `node` is dropped.
pub fn tasks<N: Node>(node: &Arc<N>, events: meta::Events) -> [(&'static str, BoxFuture<'static, ()>); 7] {
    let weak = || -> Weak<N> { Arc::downgrade(node) };
    [
        ("The meta group", Box::pin(meta::run(weak(), events))),
        ("The reconciliation of replicas", Box::pin(reconcile::run(weak()))),
        ("The cluster's membership", Box::pin(membership::run(weak()))),
        (
            "The repair of assignments",
            Box::pin(assignment::repair::run(weak())),
        ),
        (
            "The deletion of streams",
            Box::pin(assignment::deletion::run(weak())),
        ),
        (
            "The removal of old replicas",
            Box::pin(reconcile::cleanup::run(weak())),
        ),
        (
            "The import of this server's streams",
            Box::pin(assignment::import::run(weak())),
        ),
    ]
}
