//! The error object of an API response. Codes and texts come from the generated table only.

use std::borrow::Cow;
use std::fmt;

use crate::json::write::ObjectWriter;

/// A JetStream API error: an HTTP-like status, a specific error code, and a description.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiError {
    /// HTTP-like status.
    pub code: u16,
    /// The JetStream error code.
    pub err_code: u16,
    /// nats-server's text.
    pub description: Cow<'static, str>,
}

impl ApiError {
    pub(crate) const fn fixed(code: u16, err_code: u16, description: &'static str) -> Self {
        Self {
            code,
            err_code,
            description: Cow::Borrowed(description),
        }
    }

    pub(crate) const fn made(code: u16, err_code: u16, description: String) -> Self {
        Self {
            code,
            err_code,
            description: Cow::Owned(description),
        }
    }

    /// Appends `{"code":…,"err_code":…,"description":…}`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let mut object = ObjectWriter::new(out);
        object.field("code", &i64::from(self.code));
        object.field("err_code", &i64::from(self.err_code));
        object.text("description", &self.description);
        object.end();
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.description, self.err_code)
    }
}

impl std::error::Error for ApiError {}
