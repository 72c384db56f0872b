//! Loads the configuration file: reads typed values from the parsed tree and collects diagnostics.

pub(crate) mod file;
pub(crate) mod known;
pub(crate) mod walk;
