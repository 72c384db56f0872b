//! nats-server's file formats: stream backups, and the files of its store. Does no I/O.
#![forbid(unsafe_code)]

#[cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]
pub mod archive;
pub mod filestore;
