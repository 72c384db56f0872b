//! A fault that the search has found.

use std::io;

use crate::step::abridge;

pub(crate) type Checked<T = ()> = Result<T, Finding>;

#[derive(Debug, Clone)]
pub(crate) struct Finding {
    /// The same for each occurrence of one fault.
    pub(crate) title: String,
    pub(crate) detail: String,
}

impl Finding {
    pub(crate) fn new(title: impl Into<String>, detail: impl ToString) -> Self {
        Self {
            title: title.into(),
            detail: detail.to_string(),
        }
    }

    /// A finding that the server's `text` tells from others, apart from its numbers and quoted names.
    pub(crate) fn about(title: &str, text: &str) -> Self {
        let unquoted: String = text.trim_matches('"').split(['"', '\'']).step_by(2).collect();
        let words: String = unquoted
            .chars()
            .filter(|c| !c.is_ascii_digit())
            .take(70)
            .collect();
        Self::new(format!("{title}: {}", abridge(&words)), abridge(text))
    }
}

impl From<io::Error> for Finding {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::InvalidData {
            return Self::new(
                "a server sends a client a malformed line",
                abridge(&error.to_string()),
            );
        }
        Self::new(format!("input or output fails: {}", error.kind()), error)
    }
}
