//! Identifies the streams found on disk: label files, and stray streams that the owner does not know.

pub(crate) mod label;
pub(crate) mod strays;
