//! OCSP requests and responses, and the cache of responses.

pub mod cache;
pub mod certificate;
pub mod message;
