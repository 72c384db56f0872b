//! Reads typed values from the parsed tree, and collects errors with their positions.

use std::num::IntErrorKind;

use natterjack_conf::{Kind, Value};
use natterjack_jsapi::Nanos;

use crate::options::Unsupported;

/// Errors, warnings and unsupported keys found so far.
#[derive(Debug, Default)]
pub(crate) struct Diagnostics {
    pub(crate) errors: Vec<String>,
    pub(crate) warnings: Vec<String>,
    /// Warnings that nats-server does not have. They are logged, but do not fail `-t`.
    pub(crate) remarks: Vec<String>,
    pub(crate) unsupported: Vec<Unsupported>,
    /// Position to report for values of a wrong type, instead of their own.
    mismatch_position: Option<String>,
    /// The innermost key of a table whose value is being read.
    pub(crate) key: Option<String>,
}

/// `file:line:column` of a value.
pub(crate) fn position(value: &Value) -> String {
    format!("{}:{}:{}", value.at.file, value.at.line, value.at.column)
}

/// What the manual calls a Go type.
fn plain_type(go_type: &str) -> &str {
    match go_type {
        "string" => "a string",
        "int64" => "an integer",
        "float64" => "a decimal number",
        "bool" => "true or false",
        "time.Time" => "a date",
        "[]interface {}" => "a list in [ ]",
        "map[string]interface {}" => "a block in { }",
        other => other,
    }
}

impl Diagnostics {
    pub(crate) fn error(&mut self, value: &Value, text: impl AsRef<str>) {
        self.errors
            .push(format!("{}: {}", position(value), text.as_ref()));
    }

    pub(crate) fn remark(&mut self, value: &Value, text: &str) {
        self.remarks.push(format!("{}: {text}", position(value)));
    }

    pub(crate) fn unknown(&mut self, key: &str, value: &Value) {
        if !value.used.get() {
            self.error(value, format!("unknown field {key:?}"));
        }
    }

    pub(crate) fn add_unsupported(&mut self, key: &str, value: &Value) {
        self.unsupported.push(Unsupported {
            key: key.to_owned(),
            place: position(value),
        });
    }

    /// Runs `read`, reporting all type mismatches at the position of `value`, as nats-server does for some blocks.
    pub(crate) fn with_mismatch_position(&mut self, value: &Value, read: impl FnOnce(&mut Self)) {
        let before = self.mismatch_position.replace(position(value));
        read(self);
        self.mismatch_position = before;
    }

    /// Reports that `value` does not have the Go type `expected`: in nats-server's words, then in plain ones. The value
    /// is not shown, since it may be a password.
    pub(crate) fn mismatch(&mut self, value: &Value, expected: &str) {
        let at = self.mismatch_position.clone().unwrap_or_else(|| position(value));
        let kind = value.go_type();
        let (wanted, found, line) = (plain_type(expected), plain_type(kind), value.at.line);
        let key = self
            .key
            .as_ref()
            .map(|key| format!(" in {key:?}"))
            .unwrap_or_default();
        let advice = match (&value.kind, expected) {
            (Kind::Text(text), "int64") if text.starts_with(|c: char| c.is_ascii_digit()) => {
                ": write numbers and sizes such as 1MB without quotes"
            }
            (Kind::Text(_), "bool") => ": write it without quotes",
            (Kind::Integer(_) | Kind::Float(_) | Kind::Bool(_) | Kind::Time(_), "string") => {
                ": put it in quotes"
            }
            _ => "",
        };
        self.errors.push(format!(
            "{at}: interface conversion: interface {{}} is {kind}, not {expected} \
             (expected {wanted}{key} on line {line}, found {found}{advice})"
        ));
    }

    pub(crate) fn text(&mut self, value: &Value) -> Option<String> {
        if let Kind::Text(text) = &value.kind {
            return Some(text.clone());
        }
        self.mismatch(value, "string");
        None
    }

    /// Reads a name or secret. An empty string counts as unset, since templates write that for missing values.
    pub(crate) fn name(&mut self, value: &Value) -> Option<String> {
        self.text(value).filter(|text| !text.is_empty())
    }

    pub(crate) fn flag(&mut self, value: &Value) -> Option<bool> {
        if let Kind::Bool(flag) = value.kind {
            return Some(flag);
        }
        self.mismatch(value, "bool");
        None
    }

    pub(crate) fn integer(&mut self, value: &Value) -> Option<i64> {
        if let Kind::Integer(n) = value.kind {
            return Some(n);
        }
        self.mismatch(value, "int64");
        None
    }

    /// Reads a port. Only a number that does not fit an `i32` is rejected here; the range is checked when listening.
    pub(crate) fn port(&mut self, value: &Value) -> Option<i32> {
        let n = self.integer(value)?;
        let port = i32::try_from(n).ok();
        if port.is_none() {
            self.error(value, format!("invalid port {n}"));
        }
        port
    }

    /// Reads a count or size. Negative values, which nats-server accepts, are ignored.
    pub(crate) fn count(&mut self, value: &Value) -> Option<u64> {
        u64::try_from(self.integer(value)?).ok()
    }

    pub(crate) fn size(&mut self, value: &Value) -> Option<usize> {
        usize::try_from(self.count(value)?).ok()
    }

    /// A duration: Go notation, or seconds as a number, which is deprecated.
    pub(crate) fn duration(&mut self, field: &str, value: &Value) -> Option<u64> {
        match &value.kind {
            Kind::Text(text) => match Nanos::parse(text) {
                Ok(duration) => Some(duration.as_u64()),
                Err(text) => {
                    self.error(value, format!("error parsing {field}: {text}"));
                    None
                }
            },
            Kind::Integer(seconds) => {
                self.deprecated_duration(field, value);
                u64::try_from(*seconds)
                    .ok()
                    .and_then(|s| s.checked_mul(1_000_000_000))
            }
            _ => {
                self.deprecated_duration(field, value);
                self.mismatch(value, "int64");
                None
            }
        }
    }

    fn deprecated_duration(&mut self, field: &str, value: &Value) {
        let text = format!("invalid use of field {field:?}: {field} should be converted to a duration");
        self.warnings.push(format!("{}: {text}", position(value)));
    }

    /// A duration in Go notation, and nothing else.
    pub(crate) fn go_duration(&mut self, field: &str, value: &Value) -> Option<Nanos> {
        let text = self.text(value)?;
        Nanos::parse(&text)
            .map_err(|text| self.error(value, format!("error parsing {field}: {text}")))
            .ok()
    }

    /// Like `go_duration`, but the error names neither field nor position, as in nats-server.
    pub(crate) fn bare_duration(&mut self, value: &Value) -> Option<u64> {
        let text = self.text(value)?;
        Nanos::parse(&text)
            .map_err(|text| self.errors.push(text))
            .ok()
            .map(Nanos::as_u64)
    }

    /// Seconds as a number with or without fraction, or a duration.
    pub(crate) fn timeout(&mut self, value: &Value) -> Option<u64> {
        match &value.kind {
            Kind::Integer(n) => u64::try_from(*n).ok().and_then(|s| s.checked_mul(1_000_000_000)),
            Kind::Float(n) => Nanos::parse(&format!("{n:.9}s")).ok().map(Nanos::as_u64),
            Kind::Text(text) => match Nanos::parse(text) {
                Ok(duration) => Some(duration.as_u64()),
                Err(text) => {
                    self.error(
                        value,
                        format!("error parsing authorization config, 'timeout' {text}"),
                    );
                    None
                }
            },
            _ => {
                self.error(value, "error parsing authorization config, 'timeout' wrong type");
                None
            }
        }
    }

    /// Reads a string or a list of strings, as the value of `name`.
    pub(crate) fn texts(&mut self, name: &str, value: &Value) -> Vec<String> {
        let items = match &value.kind {
            Kind::Text(text) => return vec![text.clone()],
            Kind::List(items) => items,
            _ => {
                let kind = value.go_type();
                self.error(value, format!("error parsing {name}: unsupported type {kind}"));
                return Vec::new();
            }
        };
        let mut texts = Vec::new();
        for item in items {
            match item.as_text() {
                Some(text) => texts.push(text.to_owned()),
                None => {
                    let kind = item.go_type();
                    self.error(
                        item,
                        format!("error parsing {name}: unsupported type in array {kind}"),
                    );
                }
            }
        }
        texts
    }

    /// Keys and values of the map called `name`.
    pub(crate) fn entries<'a>(
        &mut self,
        name: &str,
        value: &'a Value,
    ) -> impl Iterator<Item = (&'a String, &'a Value)> + use<'a> {
        let map = value.as_map();
        if map.is_none() {
            let kind = value.go_type();
            self.error(value, format!("error parsing {name}: unsupported type {kind}"));
        }
        map.into_iter().flatten()
    }

    /// Reports that `value` is not a `what`, and formats it as nats-server does.
    pub(crate) fn expected(&mut self, value: &Value, what: &str) {
        self.error(value, format!("Expected {what}, got {}", value.go_value()));
    }

    /// Reads the integer value of `field`.
    pub(crate) fn number(&mut self, field: &str, value: &Value) -> Option<i64> {
        if let Kind::Integer(n) = value.kind {
            return Some(n);
        }
        self.expected(value, &format!("a parseable size for {field:?}"));
        None
    }

    /// Storage sizes: integers, or strings that end in K, M, G or T (powers of 1024).
    pub(crate) fn storage(&mut self, field: &str, value: &Value) -> Option<i64> {
        match &value.kind {
            Kind::Integer(n) => Some(*n),
            Kind::Text(text) => storage_size(text)
                .map_err(|text| self.error(value, format!("{field} {text}")))
                .ok(),
            _ => {
                self.error(value, format!("{field} must be int64 or string"));
                None
            }
        }
    }
}

fn storage_size(text: &str) -> Result<i64, String> {
    if text.is_empty() {
        return Ok(0);
    }
    let end = text.char_indices().next_back().map_or(0, |(at, _)| at);
    let (digits, suffix) = text.split_at(end);
    let failed = |reason: &str| format!("strconv.ParseInt: parsing {digits:?}: {reason}");
    let size = digits.parse::<i64>().map_err(|error| match error.kind() {
        IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => failed("value out of range"),
        _ => failed("invalid syntax"),
    })?;
    let shift = match suffix {
        "K" => 10,
        "M" => 20,
        "G" => 30,
        "T" => 40,
        _ => return Err("sizes defined as strings must end in K, M, G, T".into()),
    };
    size.checked_mul(1 << shift)
        .ok_or_else(|| failed("value out of range"))
}

impl Diagnostics {
    /// Reads a listen address. A bare port leaves `host` unchanged.
    pub(crate) fn address(&mut self, value: &Value, host: &mut String, port: &mut i32) {
        match listen(value) {
            Ok((named, number)) => {
                if !named.is_empty() {
                    *host = named;
                }
                *port = number;
            }
            Err(text) => self.error(value, text),
        }
    }
}

/// Parses `host:port` or a bare port. An IPv6 host must be in brackets.
pub(crate) fn listen(value: &Value) -> Result<(String, i32), String> {
    let bad = |text: &str| format!("could not parse address string {text:?}");
    match &value.kind {
        // A port above 65535 is rejected when listening.
        Kind::Integer(port) => match i32::try_from(*port) {
            Ok(port) => Ok((String::new(), port)),
            Err(_) => Err(format!("invalid port {port}")),
        },
        Kind::Text(text) => {
            let (host, port) = text.rsplit_once(':').ok_or_else(|| bad(text))?;
            if host.contains(':') && !(host.starts_with('[') && host.ends_with(']')) {
                return Err(bad(text));
            }
            let port = port
                .parse()
                .map_err(|_| format!("could not parse port {port:?}"))?;
            Ok((host.trim_matches(['[', ']']).to_owned(), port))
        }
        _ => Err(format!("expected port or host:port, got {}", value.go_type())),
    }
}
