//! The `$SYS` requests and statistics that report on the whole server.

mod fields;
mod options;
pub(crate) mod requests;
pub(crate) mod stats;
