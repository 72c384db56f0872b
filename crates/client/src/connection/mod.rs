//! The connection: its handshake, its task, its writer, and the state shared with client handles.

pub(crate) mod conn;
pub(crate) mod connect;
pub(crate) mod shared;
mod writer;
