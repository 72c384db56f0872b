//! Replicated streams.

mod accounts;
mod bursts;
mod placement;
mod replicas;
mod requests;
