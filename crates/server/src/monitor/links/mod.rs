//! The monitoring pages of routes, gateways and leaf nodes.

pub(super) mod gatewayz;
pub(super) mod leafz;
pub(super) mod routez;
