//! Authentication and authorization of NATS clients. Sans-IO: no sockets, files or clock, and the caller supplies the
//! entropy.
//!
//! ```
//! use natterjack_auth::{Credentials, Directory, Permissions, Rule, SubjectRules};
//!
//! let directory = Directory { token: Some("s3cret".into()), ..Directory::default() };
//! let credentials = Credentials { token: Some("s3cret"), ..Credentials::default() };
//! assert!(directory.authenticate(&credentials, "STANDARD").is_some());
//!
//! let publish = SubjectRules { allow: Some(vec![Rule::parse("orders.>").unwrap()]), deny: vec![] };
//! let permissions = Permissions { publish, ..Permissions::default() };
//! assert!(permissions.can_publish(b"orders.eu") && !permissions.can_publish(b"other"));
//! ```
#![forbid(unsafe_code)]

pub mod access;
pub mod account;
pub mod authenticate;
pub mod authorize;
pub mod certificate;
pub mod creds;
pub mod fuzz;
pub mod jwt;
pub mod limits;
pub mod listener;
pub mod nkey;
pub mod oidc;
pub mod password;
pub mod permissions;
pub mod proxy;
pub mod users;

pub use authenticate::{
    Credentials, Directory, GLOBAL_ACCOUNT, Identity, Login, PasswordCheck, SYSTEM_ACCOUNT, User,
};
pub use authorize::{Operation, Verdict, authorize};
pub use certificate::{Attribute, CertificateNames};
pub use permissions::{Permissions, ResponseRules, Rule, SubjectRules};
