//! The socket under a connection: encryption, compression and WebSocket framing, the outbound queue, and pings.

pub mod buffer_pool;
mod chunks;
pub mod coalesce;
pub mod io;
pub mod keepalive;
mod parts;
pub mod write;
