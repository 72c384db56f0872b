//! Commands that need no running server: a development server, store migration, completions, JWTs and error codes.

pub(crate) mod convert;
pub(crate) mod dev;
pub(crate) mod error_codes;
pub(crate) mod jwt;
pub(crate) mod manual;
