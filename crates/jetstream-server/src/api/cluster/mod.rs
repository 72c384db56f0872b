//! The parts of the JetStream API that only a cluster has.

mod cluster_role;
pub(crate) mod clustered;
pub(super) mod election;
pub(super) mod forwarding;
mod membership;
pub(super) mod moves;
pub(crate) mod system;
