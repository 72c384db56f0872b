//! Calls of the JetStream API: their subjects, requests, responses and levels. The crate root exports these modules.

pub mod paging;
pub mod request;
pub mod response;
pub mod subjects;
pub mod versioning;
