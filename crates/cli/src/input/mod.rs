//! User input: arguments, value parsers, filter expressions, prompts and the external editor.

pub(crate) mod args;
pub(crate) mod edit;
pub(crate) mod expression;
pub(crate) mod fields;
pub(crate) mod keyboard;
mod picker;
pub(crate) mod prompt;
pub(crate) mod values;
