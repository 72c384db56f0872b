//! Sorted lists of subjects: sorting them, and skip scans with wildcard filters.

pub(crate) mod order;
pub(crate) mod skip_scan;
