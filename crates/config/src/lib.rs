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
pub mod cluster;
mod compat;
mod explain;
mod file;
pub mod flags;
pub mod gateways;
mod http_url;
mod known;
pub mod leafnodes;
pub mod link;
pub mod logins;
pub mod mqtt;
pub mod ocsp;
pub mod operator;
pub mod options;
pub mod presentation;
mod reload;
mod sections;
mod settings;
mod size;
mod table;
pub mod tls;
mod walk;
pub mod websocket;

pub use check::{StartError, check};
pub use explain::explain;
pub use file::{Loaded, load};
pub use flags::{Command, Flags, USAGE};
pub use gateways::Gateways;
pub use http_url::HttpUrl;
pub use leafnodes::LeafNodes;
pub use logins::Logins;
pub use operator::OperatorMode;
pub use options::{Options, Sync};
pub use presentation::Presentation;
pub use reload::{NotReloadable, changes};
pub use settings::Settings;
pub use size::size;
pub use table::reference;
pub use tls::{Encryption, Tls};
pub use websocket::WebSocket;

#[cfg(test)]
mod tests;
