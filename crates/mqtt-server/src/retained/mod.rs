//! Background work on the retained messages of an account.

pub(crate) mod markers;
pub(crate) mod review;
