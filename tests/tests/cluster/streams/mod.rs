//! Replicated streams.

mod accounts;
mod bursts;
mod hostile;
mod placement;
mod replicas;
mod requests;
