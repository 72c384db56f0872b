//! Parse errors, with nats-server's texts.

/// A parse error. It displays as nats-server prints it after the program name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A syntax error.
    #[error("Parse error on line {line}: '{text}'")]
    Syntax {
        /// Line, from 1.
        line: usize,
        /// The error.
        text: String,
    },
    /// A well-formed number or date that is out of range. nats-server reports no line for these.
    #[error("{0}")]
    Value(String),
    /// The input ends after a key.
    #[error("config is invalid ({file}:{line}:{column})")]
    Incomplete {
        /// The file.
        file: String,
        /// Line, from 1.
        line: usize,
        /// Column, counted as in [`crate::Position`].
        column: usize,
    },
    /// A variable that neither the file nor the environment defines.
    #[error("variable reference for '{name}' on line {line} can not be found")]
    Variable {
        /// Its name.
        name: String,
        /// Line, from 1.
        line: usize,
    },
    /// An environment variable that cannot be parsed as a value.
    #[error("variable reference for '{name}' on line {line} could not be parsed: {reason}")]
    Environment {
        /// Its name.
        name: String,
        /// Line, from 1.
        line: usize,
        /// The error in the text.
        reason: Box<Self>,
    },
    /// An environment variable that refers to itself.
    #[error("variable reference cycle for '{name}'")]
    Cycle {
        /// Its name.
        name: String,
    },
    /// An included file that cannot be read or parsed.
    #[error("error parsing include file '{path}', {reason}")]
    Include {
        /// The path as written.
        path: String,
        /// The error.
        reason: String,
    },
    /// A file without any value.
    #[error("{file}: config has no values or is empty")]
    Empty {
        /// The file.
        file: String,
    },
}
