//! Leader election and leases: when a member campaigns, and when it may vote.

mod contact;
pub(super) mod elections;
pub(super) mod voter;
mod voting;
