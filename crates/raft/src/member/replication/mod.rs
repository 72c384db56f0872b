//! Log replication: the transport, the wire format and the append pipeline.

mod appends;
pub(super) mod catch_up;
pub(super) mod lazy_replication;
pub(super) mod network;
pub(super) mod wire;
