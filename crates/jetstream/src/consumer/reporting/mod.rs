//! Consumer output for operators: info, advisories and explanations.

mod advisories;
pub(super) mod explain;
mod info;
