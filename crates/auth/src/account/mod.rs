//! Imports and exports between accounts. Validates them with nats-server's rules and error texts, and translates
//! subjects from one account to another.
//!
//! ```
//! use natterjack_auth::account::{Draft, Export, Import, Links};
//!
//! let mut shop = Draft::new("SHOP");
//! shop.exports.push(Export::service("orders.*"));
//! let mut web = Draft::new("WEB");
//! web.imports.push(Import::service("SHOP", "orders.*", "shop.$1"));
//!
//! let links = Links::check(&[shop, web]).unwrap();
//! let import = &links.of("WEB").unwrap().services[0];
//! assert_eq!(&*import.target(b"shop.eu"), b"orders.eu");
//! ```

mod check;
mod export;
mod import;
mod senders;
mod transform;

use std::collections::BTreeMap;

pub use export::{Export, Latency, Responses};
pub use import::{Import, ServiceImport, StreamImport};
pub use senders::{SenderSubjects, has_no_sender};

/// Whether an export or import is a stream or a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Kind {
    /// Messages for all subscribers.
    #[default]
    Stream,
    /// Requests, whose responses are routed back to the requester.
    Service,
}

impl Kind {
    /// The name used in error messages.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Stream => "stream",
            Self::Service => "service",
        }
    }
}

/// The exports and imports of one account as configured, before validation.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct Draft {
    /// Name of the account.
    pub account: String,
    /// Its exports.
    pub exports: Vec<Export>,
    /// Its imports.
    pub imports: Vec<Import>,
}

impl Draft {
    /// An account without exports or imports.
    #[must_use]
    pub fn new(account: &str) -> Self {
        Self {
            account: account.to_owned(),
            ..Self::default()
        }
    }
}

/// The validated exports and imports of one account.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct Linked {
    /// Its exports.
    pub exports: Vec<Export>,
    /// Its stream imports.
    pub streams: Vec<StreamImport>,
    /// Its service imports.
    pub services: Vec<ServiceImport>,
}

/// The validated exports and imports of all accounts of a server. Every import in it is allowed by an export.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Links {
    accounts: BTreeMap<String, Linked>,
}

impl Links {
    /// Exports and imports of `account`, if it has any.
    #[must_use]
    pub fn of(&self, account: &str) -> Option<&Linked> {
        self.accounts.get(account)
    }

    /// Whether no account imports or exports anything.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.accounts.is_empty()
    }
}

#[cfg(test)]
mod tests;
