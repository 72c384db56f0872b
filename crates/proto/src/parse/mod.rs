//! Parsers for the client protocol. They borrow from the input and allocate only for errors.
//!
//! A parser buffers nothing: the caller keeps the unconsumed bytes in one contiguous slice and calls again when more
//! have arrived. The same bytes give the same operations and errors, however they are split into chunks.

mod args;
mod client;
mod server;

pub(crate) use args::size;
pub use client::{ClientOp, ClientParser, Publish};
pub use server::{Delivered, ServerOp, ServerParser};

use crate::errors::ServerError;

/// Result of parsing the start of the input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step<Op> {
    /// A complete operation in the first `len` bytes of the input.
    Op {
        /// The operation.
        op: Op,
        /// Bytes consumed.
        len: usize,
    },
    /// The input is a valid but incomplete operation.
    Incomplete {
        /// The total length of the operation from the start of the input, once the control line has revealed it.
        needed: Option<usize>,
    },
    /// The connection has to be closed.
    Fail(ParseError),
}

/// A protocol violation. Each one closes the connection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// An invalid byte in a verb, or a payload not followed by CR LF.
    #[error("parser ERROR, i={at}: proto='{proto}...'")]
    UnknownOperation {
        /// Offset of the offending byte from the start of the operation.
        at: usize,
        /// A quoted excerpt from that offset, for the log.
        proto: String,
    },
    /// The arguments are longer than `max_control_line`.
    #[error("maximum control line exceeded")]
    ControlLine,
    /// The declared size is above `max_payload`.
    #[error("maximum payload exceeded: {size} vs {limit}")]
    Payload {
        /// Declared size, bytes.
        size: usize,
        /// The limit, bytes.
        limit: usize,
    },
    /// `HPUB` on a connection that did not negotiate headers.
    #[error("message headers not supported")]
    HeadersUnsupported,
    /// Wrong number or form of arguments; the text is nats-server's log line.
    #[error("{0}")]
    Arguments(String),
}

impl ParseError {
    /// The `-ERR` to send before closing, if nats-server sends one.
    #[must_use]
    pub const fn reply(&self) -> Option<ServerError> {
        match self {
            Self::UnknownOperation { .. } => Some(ServerError::UnknownProtocolOperation),
            Self::ControlLine => Some(ServerError::MaximumControlLine),
            Self::Payload { .. } => Some(ServerError::MaximumPayload),
            Self::HeadersUnsupported | Self::Arguments(_) => None,
        }
    }
}

/// Maximum length of the input excerpt in an `UnknownOperation` error.
const EXCERPT_BYTES_MAX: usize = 32;

pub(crate) fn unknown<Op>(input: &[u8], at: usize) -> Step<Op> {
    // nats-server omits the last byte if the remaining input is shorter than the excerpt limit.
    let end = if at + EXCERPT_BYTES_MAX > input.len() {
        input.len().saturating_sub(1)
    } else {
        at + EXCERPT_BYTES_MAX
    };
    let excerpt = input.get(at..end).unwrap_or_default();
    Step::Fail(ParseError::UnknownOperation {
        at,
        proto: natterjack_text::go::quote(excerpt),
    })
}
