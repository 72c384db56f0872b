//! The server's typed options, built from the configuration file and the command line.
//!
//! Sans-IO: the caller supplies the text, and a source of includes and environment variables.
//!
//! ```
//! use natterjack_config::{Options, load};
//!
//! let text = "port: 5222\njetstream { store_dir: /data, sync_interval: \"2m\" }";
//! let loaded = load(text, "server.conf", &mut natterjack_conf::NoSource, Options::default()).unwrap();
//! assert_eq!(loaded.options.port, 5222);
//! assert!(loaded.options.jetstream.enabled);
//!
//! let errors = load("prot: 1", "server.conf", &mut natterjack_conf::NoSource, Options::default()).unwrap_err();
//! assert_eq!(errors, ["server.conf:1:0: unknown field \"prot\""]);
//! ```
#![forbid(unsafe_code)]

mod check;
mod explain;
pub mod flags;
mod http_url;
mod loader;
pub mod mqtt;
pub mod options;
pub mod presentation;
mod redact;
mod reload;
mod sections;
mod security;
mod size;
mod table;
mod tier;
mod topology;
pub mod websocket;

pub use check::{StartError, check};
pub use explain::explain;
pub use flags::{Command, Flags, USAGE};
pub use http_url::HttpUrl;
pub use loader::file::{Loaded, load};
pub use options::{Options, Sync};
pub use presentation::Presentation;
pub use redact::redact_url;
pub use reload::{NotReloadable, changes};
pub use security::logins::{self, Logins};
pub use security::ocsp;
pub use security::oidc;
pub use security::operator::{self, OperatorMode};
pub use security::protections::Protections;
pub use security::tls::{self, Encryption, Tls};
pub use size::size;
pub use table::reference;
pub use tier::{TierOptions, TierUrl};
pub use topology::gateways::{self, Gateways};
pub use topology::leafnodes::{self, LeafNodes};
pub use topology::{cluster, link};
pub use websocket::WebSocket;

#[cfg(test)]
mod tests;
