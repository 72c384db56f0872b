//! Object store and counter commands, and helpers shared by the JetStream commands: listing, publishing, reading and moving leaders.

pub(crate) mod balance;
pub(crate) mod counter;
pub(crate) mod errors;
pub(crate) mod listing;
pub(crate) mod object;
pub(crate) mod publish;
pub(crate) mod pull;
pub(crate) mod step_down;
pub(crate) mod stored;
