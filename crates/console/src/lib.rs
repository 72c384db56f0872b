//! The web console: its files, the cluster-wide view that they display, and access to messages with a user's login.
//! The server supplies the sockets, the clock and the cache. The crate is internal to it, and has no stable API.
#![allow(missing_docs, unnameable_types, reason = "internal to the server")]

pub mod api;
pub mod assets;
pub mod exchange;
pub mod recording;
pub mod report;
pub mod session;
pub mod snapshot;
mod table;
pub mod view;

/// A failed request: an HTTP status, and a sentence for the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    pub status: u16,
    pub text: String,
}

impl Failure {
    pub fn new(status: u16, text: impl Into<String>) -> Self {
        Self {
            status,
            text: text.into(),
        }
    }
}
