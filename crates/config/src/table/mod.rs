//! Every key of the configuration file, declared once with its names, default, example, reload class, parser and
//! description. Parsing, reload checks and the reference page are driven by these tables.

pub(crate) mod access;
pub(crate) mod cluster;
pub(crate) mod gateways;
pub(crate) mod jetstream;
pub(crate) mod leafnodes;
pub(crate) mod links;
pub(crate) mod logins;
pub(crate) mod mqtt;
pub(crate) mod operator;
pub(crate) mod policies;
pub(crate) mod presentation;
pub(crate) mod reference;
pub(crate) mod server;
pub(crate) mod store;
pub(crate) mod tiers;
pub(crate) mod tls;
pub(crate) mod websocket;

use std::fmt::Display;

use natterjack_conf::{Kind, Value};

use crate::loader::walk::Diagnostics;
use crate::reload::NotReloadable;
pub use reference::reference;

/// Parses a value; the first argument is the key as it was spelt, in lower case.
pub(crate) type Read<T> = fn(&str, &Value, &mut T, &mut Diagnostics);

/// A key of a block that is read into a `T`.
pub(crate) struct Key<T: 'static> {
    /// Its name and aliases.
    pub(crate) names: &'static [&'static str],
    /// Default value, as it would be written; empty if there is none.
    pub(crate) default: &'static str,
    /// A non-default value, as it would be written.
    pub(crate) example: &'static str,
    /// When a changed value takes effect.
    pub(crate) reload: Reload<T>,
    /// Its purpose, in a sentence.
    pub(crate) about: &'static str,
    /// Its parser.
    pub(crate) read: Read<T>,
}

/// When a changed value takes effect.
pub(crate) enum Reload<T: 'static> {
    /// On reload, without a log line.
    Live,
    /// On reload. The function returns the log line if the value changed.
    Logged(fn(&T, &T) -> Option<String>),
    /// After a restart; a reload that changes it is refused. Holds nats-server's name for the option, and a function
    /// that formats its value.
    Restart(&'static str, fn(&T) -> String),
    /// As the text describes; the check is in `reload/`.
    Custom(&'static str),
    /// The feature is not supported.
    Unsupported,
}

impl<T> Reload<T> {
    /// Refuses a change that needs a restart.
    pub(crate) fn check(&self, old: &T, new: &T) -> Result<(), NotReloadable> {
        let Self::Restart(name, format_value) = self else {
            return Ok(());
        };
        let (old, new) = (format_value(old), format_value(new));
        if old == new {
            return Ok(());
        }
        Err(NotReloadable::Changed { name, old, new })
    }

    /// The log line for a change, if there is one.
    pub(crate) fn line(&self, old: &T, new: &T) -> Option<String> {
        match self {
            Self::Logged(line) => line(old, new),
            _ => None,
        }
    }
}

/// Keys of one block.
pub(crate) struct Section<T: 'static> {
    /// Heading in the reference.
    pub(crate) title: &'static str,
    /// The enclosing blocks, with `…` in place of the keys; empty at the top level.
    pub(crate) place: &'static str,
    /// A description of the section.
    pub(crate) about: &'static str,
    /// The keys.
    pub(crate) keys: &'static [Key<T>],
}

impl<T> Section<T> {
    /// Whether `name` is one of the keys, ignoring case.
    pub(crate) fn has(&self, name: &str) -> bool {
        let name = name.to_lowercase();
        self.keys.iter().any(|key| key.names.contains(&name.as_str()))
    }

    /// Reads `value` if `name` is one of the keys, ignoring case. Returns whether it is.
    pub(crate) fn read(&self, name: &str, value: &Value, into: &mut T, f: &mut Diagnostics) -> bool {
        let name = name.to_lowercase();
        let found = self.keys.iter().find(|key| key.names.contains(&name.as_str()));
        if let Some(key) = found {
            let outer = f.key.replace(name.clone());
            (key.read)(&name, value, into, f);
            f.key = outer;
        }
        found.is_some()
    }
}

/// The [`Read`] of a key that is parsed together with others, outside its table.
pub(crate) const fn read_elsewhere<T>(_: &str, _: &Value, _: &mut T, _: &mut Diagnostics) {}

/// Assigns `value` if it was parsed successfully.
pub(crate) fn set<T>(into: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *into = value;
    }
}

/// Filters out 0, which selects the default in nats-server.
pub(crate) fn positive<T: Default + PartialEq>(value: Option<T>) -> Option<T> {
    value.filter(|n| *n != T::default())
}

/// The reload log line with the new value, if it differs from the old one.
pub(crate) fn value_line<V: PartialEq + Display>(name: &str, old: &V, new: &V) -> Option<String> {
    (old != new).then(|| format!("Reloaded: {name} = {new}"))
}

/// The reload log line for an option whose value is not printed.
pub(crate) fn change_line(what: &str, changed: bool) -> Option<String> {
    changed.then(|| format!("Reloaded: {what}"))
}

/// Whether a value enables something, that is, is neither `false` nor 0.
pub(crate) const fn is_enabled(value: &Value) -> bool {
    !matches!(value.kind, Kind::Bool(false) | Kind::Integer(0))
}

#[cfg(test)]
mod tests;
