//! Loads the configuration file: reads typed values from the parsed tree and collects diagnostics.

pub(crate) mod file;
mod hollow;
pub(crate) mod known;
mod units;
pub(crate) mod walk;
