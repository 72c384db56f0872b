//! Replicated streams.

mod accounts;
mod bursts;
mod hostile;
mod placement;
mod reads;
mod replicas;
mod requests;
mod restores;
