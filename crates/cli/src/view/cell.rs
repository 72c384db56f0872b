//! A value in a table or sheet, with both its display text and its JSON value.

use natterjack_jsapi::{GoTime, Nanos};
use natterjack_text::printable;
use serde_json::Value;

use super::human;

#[derive(Debug, Clone, Default)]
pub(crate) struct Cell {
    /// Escaped, so that it has one line and a known width.
    pub(super) text: String,
    pub(crate) value: Value,
}

impl Cell {
    /// Creates a cell that displays as `text` and serializes as `value`.
    pub(crate) fn new(text: impl Into<String>, value: impl Into<Value>) -> Self {
        Self {
            text: printable(&text.into()).into_owned(),
            value: value.into(),
        }
    }

    /// Appends `mark` to the displayed text.
    pub(crate) fn marked(self, mark: &str) -> Self {
        Self::new(self.text + mark, self.value)
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.text.is_empty()
    }

    /// A size in bytes.
    pub(crate) fn bytes(bytes: u64) -> Self {
        Self::new(human::bytes(bytes), bytes)
    }

    /// A time or duration of something that has not happened; null in JSON.
    pub(crate) fn never() -> Self {
        Self::new("never", Value::Null)
    }

    /// A timestamp.
    pub(crate) fn time(time: GoTime) -> Self {
        let value = if time.is_zero() || time.0 == 0 {
            Value::Null
        } else {
            time.to_string().into()
        };
        Self::new(human::time(time), value)
    }

    /// The time elapsed between `time` and `now`.
    pub(crate) fn since(time: GoTime, now: GoTime) -> Self {
        human::since(time, now).into()
    }

    /// A count limit; unlimited if not positive.
    pub(crate) fn limit(limit: i64) -> Self {
        if limit > 0 {
            limit.into()
        } else {
            Self::new("unlimited", limit)
        }
    }

    /// A size limit in bytes; unlimited if not positive.
    pub(crate) fn size_limit(limit: i64) -> Self {
        match u64::try_from(limit) {
            Ok(bytes) if bytes > 0 => Self::bytes(bytes),
            _ => Self::new("unlimited", limit),
        }
    }

    /// A duration limit; unlimited if not positive.
    pub(crate) fn duration_limit(limit: Nanos) -> Self {
        if limit.0 > 0 {
            limit.into()
        } else {
            Self::new("unlimited", limit.0)
        }
    }
}

impl From<&str> for Cell {
    fn from(text: &str) -> Self {
        Self::new(text, text)
    }
}

impl From<String> for Cell {
    fn from(text: String) -> Self {
        Self::new(text.clone(), text)
    }
}

impl From<&String> for Cell {
    fn from(text: &String) -> Self {
        text.as_str().into()
    }
}

impl From<&[String]> for Cell {
    fn from(texts: &[String]) -> Self {
        Self::new(texts.join(", "), texts.to_vec())
    }
}

impl From<bool> for Cell {
    fn from(yes: bool) -> Self {
        Self::new(yes.to_string(), yes)
    }
}

impl From<i64> for Cell {
    fn from(number: i64) -> Self {
        Self::new(human::count(number.into()), number)
    }
}

impl From<u64> for Cell {
    fn from(number: u64) -> Self {
        Self::new(human::count(number.into()), number)
    }
}

impl From<usize> for Cell {
    fn from(number: usize) -> Self {
        (number as u64).into()
    }
}

impl From<Nanos> for Cell {
    fn from(duration: Nanos) -> Self {
        if duration.0 == i64::MAX {
            return Self::never();
        }
        Self::new(human::duration(duration), duration.0)
    }
}
