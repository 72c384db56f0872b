//! OCSP requests and responses, and the cache of responses. Stapling and the checks of other certificates are in
//! `natterjack-broker`.

pub mod cache;
pub mod certificate;
pub mod message;
