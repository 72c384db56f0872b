//! Parses URL query parameters, with nats-server's error texts for invalid values.

use std::num::{IntErrorKind, ParseIntError};
use std::str::FromStr;

use super::{HttpError, bad_request};

/// Query parameters. The first occurrence of a name wins.
#[derive(Debug, Default)]
pub(crate) struct Query(Vec<(String, String)>);

fn hex(byte: u8) -> Option<u8> {
    char::from(byte).to_digit(16).and_then(|d| u8::try_from(d).ok())
}

fn decode(text: &str) -> String {
    let bytes = text.as_bytes();
    let (mut out, mut at) = (Vec::new(), 0);
    while at < bytes.len() {
        let pair = (bytes.get(at + 1), bytes.get(at + 2));
        match (bytes[at], pair) {
            (b'+', _) => out.push(b' '),
            (b'%', (Some(a), Some(b))) if hex(*a).is_some() && hex(*b).is_some() => {
                out.push(hex(*a).unwrap_or(0) << 4 | hex(*b).unwrap_or(0));
                at += 2;
            }
            (byte, _) => out.push(byte),
        }
        at += 1;
    }
    String::from_utf8_lossy(&out).into_owned()
}

impl Query {
    pub(crate) fn parse(text: &str) -> Self {
        let pairs = text.split('&').filter(|p| !p.is_empty());
        Self(
            pairs
                .map(|p| p.split_once('=').unwrap_or((p, "")))
                .map(|(k, v)| (decode(k), decode(v)))
                .collect(),
        )
    }

    /// Builds a query from names and values.
    pub(crate) const fn from_pairs(options: Vec<(String, String)>) -> Self {
        Self(options)
    }

    /// Appends a parameter.
    pub(crate) fn add(&mut self, name: &str, value: &str) {
        self.0.push((name.to_owned(), value.to_owned()));
    }

    /// The value of `name`, unless it is missing or empty.
    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        let (_, value) = self.0.iter().find(|(k, _)| k == name)?;
        Some(value.as_str()).filter(|v| !v.is_empty())
    }

    /// The integer parameter `name`, or `default`.
    ///
    /// # Errors
    /// The value is not an integer.
    pub(crate) fn number(&self, name: &str, default: i64) -> Result<i64, HttpError> {
        self.integer(name, default, "int", "Atoi")
    }

    /// The unsigned integer parameter `name`, or 0.
    pub(crate) fn unsigned(&self, name: &str) -> Result<u64, HttpError> {
        self.integer(name, 0, "uint64", "ParseUint")
    }

    /// Parses an integer; errors name Go's type and function.
    fn integer<T: FromStr<Err = ParseIntError>>(
        &self,
        name: &str,
        default: T,
        kind: &str,
        function: &str,
    ) -> Result<T, HttpError> {
        let Some(text) = self.text(name) else {
            return Ok(default);
        };
        text.parse().map_err(|error: ParseIntError| {
            let reason = match error.kind() {
                IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => "value out of range",
                _ => "invalid syntax",
            };
            bad_request(format!(
                "Error decoding {kind} for '{name}': strconv.{function}: parsing {text:?}: {reason}"
            ))
        })
    }

    /// The boolean parameter `name`, `false` if absent.
    ///
    /// # Errors
    /// The value is not a boolean.
    pub(crate) fn flag(&self, name: &str) -> Result<bool, HttpError> {
        match self.text(name) {
            None => Ok(false),
            Some("1" | "t" | "T" | "true" | "TRUE" | "True") => Ok(true),
            Some("0" | "f" | "F" | "false" | "FALSE" | "False") => Ok(false),
            Some(text) => Err(bad_request(format!(
                "Error decoding boolean for '{name}': strconv.ParseBool: parsing {text:?}: invalid syntax"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_parsed_and_validated() {
        let query = Query::parse("limit=5&subs=1&acc=%24G&x=y");
        assert_eq!(query.number("limit", 1).unwrap(), 5);
        assert!(query.flag("subs").unwrap());
        assert_eq!(query.text("acc"), Some("$G"));
        let (_, text) = query.number("x", 0).unwrap_err();
        assert_eq!(
            text,
            "Error decoding int for 'x': strconv.Atoi: parsing \"y\": invalid syntax"
        );
    }
}
