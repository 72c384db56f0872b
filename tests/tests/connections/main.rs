//! Clients of core NATS: limits on connections and input, and the handling of slow or broken clients.

mod access;
mod core;
mod imports;
mod latency;
mod limits;
mod login;
mod malformed;
mod mappings;
mod message_tracing;
mod mqtt;
mod noise;
mod operator;
mod route_permissions;
mod slow;
mod soak;
mod tls;
mod websocket;
