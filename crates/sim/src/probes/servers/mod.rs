//! Probes in which a server returns with another disk, joins or is removed.

pub(super) mod late_replica;
pub(super) mod missed_promotion;
pub(super) mod newcomer;
pub(super) mod removal;
pub(super) mod rollback;
