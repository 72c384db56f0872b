//! The parts of the JetStream API that only a cluster has.

mod cluster_role;
pub(crate) mod clustered;
pub(super) mod election;
pub(crate) mod forwarding;
mod membership;
pub(super) mod moves;
pub(crate) mod system;
