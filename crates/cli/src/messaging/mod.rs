//! Commands that publish, send requests, call services and trace messages, and their payload handling.

pub(crate) mod payload;
pub(crate) mod publish;
pub(crate) mod received;
pub(crate) mod request;
pub(crate) mod service;
pub(crate) mod template;
pub(crate) mod trace;
