//! Commands that work on a store offline: fsck, import and export.

pub(crate) mod fsck;
pub(crate) mod migrate;
