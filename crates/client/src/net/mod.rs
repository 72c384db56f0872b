//! Server addresses and transports: TCP, TLS, WebSocket and SOCKS5.

pub(crate) mod address;
pub(crate) mod socks;
pub(crate) mod tls;
pub(crate) mod transport;
