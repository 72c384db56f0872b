//! The parsed tree: values with their source positions. Keys are not interpreted here.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The source position of a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Position {
    /// File as named when it was opened; empty for text without a file.
    pub file: Rc<str>,
    /// Line, from 1.
    pub line: usize,
    /// Column in bytes, counted as in nats-server: from 0 on the first line and from 1 on the others. A key's value has
    /// the position of the key; a map or list inside a list has the position of its end.
    pub column: usize,
}

/// Kind and content of a value.
#[derive(Debug, Clone, PartialEq)]
pub enum Kind {
    /// A string, quoted or bare.
    Text(String),
    /// An integer, suffix applied.
    Integer(i64),
    /// A number with a fraction.
    Float(f64),
    /// A boolean.
    Bool(bool),
    /// A Zulu date and time, as written.
    Time(String),
    /// A list.
    List(Vec<Value>),
    /// Keys and values. If a key is repeated, the last value wins.
    Map(BTreeMap<String, Value>),
}

/// A value and its source position.
#[derive(Debug, Clone, PartialEq)]
pub struct Value {
    /// Kind and content.
    pub kind: Kind,
    /// The source position.
    pub at: Position,
    /// Whether a `$NAME` refers to this value, in which case an unknown key is not an error.
    pub used: Cell<bool>,
}

impl Value {
    /// A value at a position.
    #[must_use]
    pub const fn new(kind: Kind, at: Position) -> Self {
        Self {
            kind,
            at,
            used: Cell::new(false),
        }
    }

    /// The string, if it is one.
    #[must_use]
    pub const fn as_text(&self) -> Option<&str> {
        match &self.kind {
            Kind::Text(text) => Some(text.as_str()),
            _ => None,
        }
    }

    /// The map, if it is one.
    #[must_use]
    pub const fn as_map(&self) -> Option<&BTreeMap<String, Self>> {
        match &self.kind {
            Kind::Map(map) => Some(map),
            _ => None,
        }
    }

    /// The list, if it is one.
    #[must_use]
    pub fn as_list(&self) -> Option<&[Self]> {
        match &self.kind {
            Kind::List(list) => Some(list),
            _ => None,
        }
    }

    /// The name of the value's Go type in nats-server, for error messages.
    #[must_use]
    pub const fn go_type(&self) -> &'static str {
        match self.kind {
            Kind::Text(_) => "string",
            Kind::Integer(_) => "int64",
            Kind::Float(_) => "float64",
            Kind::Bool(_) => "bool",
            Kind::Time(_) => "time.Time",
            Kind::List(_) => "[]interface {}",
            Kind::Map(_) => "map[string]interface {}",
        }
    }

    /// Formats the value like Go's `%v`, for error messages. The contents of lists and maps, which nats-server prints
    /// as addresses, are omitted because they may include passwords.
    #[must_use]
    pub fn go_value(&self) -> String {
        match &self.kind {
            Kind::Text(text) => text.clone(),
            Kind::Integer(n) => n.to_string(),
            Kind::Float(n) => go_float(*n),
            Kind::Bool(on) => on.to_string(),
            Kind::Time(text) => format!("{} +0000 UTC", text.trim_end_matches('Z').replace('T', " ")),
            Kind::List(list) => {
                format!("[{}]", vec!["…"; list.len()].join(" "))
            }
            Kind::Map(map) => {
                let items: Vec<String> = map.keys().map(|key| format!("{key}:…")).collect();
                format!("map[{}]", items.join(" "))
            }
        }
    }
}

/// Formats a float like Go's `%v`: with a two-digit exponent from 1e6 up and below 1e-4.
fn go_float(n: f64) -> String {
    let formatted = format!("{n:e}");
    let Some((digits, exponent)) = formatted.split_once('e') else {
        return formatted;
    };
    match exponent.parse::<i32>() {
        Ok(exponent) if !(-4..6).contains(&exponent) => {
            let sign = if exponent < 0 { '-' } else { '+' };
            format!("{digits}e{sign}{:02}", exponent.abs())
        }
        _ => n.to_string(),
    }
}
