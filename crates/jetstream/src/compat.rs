//! The name that `meta::placement` exports.

/// Another name of [`Requirements`](crate::meta::placement::Requirements).
pub type Wanted<'a> = crate::meta::placement::Requirements<'a>;
