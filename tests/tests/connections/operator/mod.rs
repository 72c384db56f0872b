//! Operator mode: accounts and users defined by JWTs.

mod accounts;
mod nsc_files;
mod resolvers;
mod setup;
pub(crate) mod tokens;
