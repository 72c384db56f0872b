//! Configuration of TLS, OCSP, auth callouts, trusted proxies and operator mode.

pub mod logins;
pub mod ocsp;
pub mod oidc;
pub mod operator;
pub(crate) mod protections;
pub mod tls;
