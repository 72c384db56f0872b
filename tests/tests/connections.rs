//! Clients of core NATS: limits on connections and input, and the handling of slow or broken clients.

mod access;
mod advisories_access;
mod auth;
mod before_login;
mod callout;
mod core;
mod imports;
mod latency;
mod leafnodes_logins;
mod limits;
mod logins;
mod malformed;
mod message_tracing;
mod mqtt;
mod mqtt_cluster;
mod noise;
mod nsc_files;
mod ocsp;
mod operators;
mod proxies;
mod resolvers;
mod slow;
mod soak;
mod tls;
mod tokens;
mod websocket;
