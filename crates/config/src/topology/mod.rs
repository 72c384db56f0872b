//! Configuration of the links between servers: routes, gateways and leaf nodes.

pub mod cluster;
pub mod gateways;
pub mod leafnodes;
pub mod link;
