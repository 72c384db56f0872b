//! Every key of the configuration file, declared once: names, default, an example, reload class, parser and
//! description. The reader, the rules of a reload and the reference follow from these tables. Decides nothing by itself.

pub(crate) mod access;
pub(crate) mod cluster;
pub(crate) mod gateways;
pub(crate) mod jetstream;
pub(crate) mod leafnodes;
pub(crate) mod links;
mod log;
pub(crate) mod logins;
pub(crate) mod mqtt;
pub(crate) mod ocsp;
pub(crate) mod operator;
pub(crate) mod presentation;
mod reference;
pub(crate) mod server;
pub(crate) mod tls;
pub(crate) mod websocket;

use std::fmt::Display;

use natterjack_conf::{Kind, Value};

pub use reference::reference;

use crate::reload::NotReloadable;
use crate::walk::Findings;

/// Reads a value that stands under the given spelling of a key.
pub(crate) type Read<T> = fn(&str, &Value, &mut T, &mut Findings);

/// A key of a block that is read into a `T`.
pub(crate) struct Key<T: 'static> {
    /// Its name, and other spellings.
    pub(crate) names: &'static [&'static str],
    /// Default value, as it would be written; empty if there is none.
    pub(crate) default: &'static str,
    /// Another value, as it would be written.
    pub(crate) example: &'static str,
    /// When a changed value takes effect.
    pub(crate) reload: Reload<T>,
    /// Its purpose, in a sentence.
    pub(crate) about: &'static str,
    /// Its parser.
    pub(crate) read: Read<T>,
}

/// When a changed value counts.
pub(crate) enum Reload<T: 'static> {
    /// At a reload, without a line in the log.
    Live,
    /// At a reload, with what the log says of it when it changed.
    Told(fn(&T, &T) -> Option<String>),
    /// After a restart: a reload that changes it is refused, by nats-server's name for it and its old and new value.
    Restart(&'static str, fn(&T) -> String),
    /// As the text says; the rule is in `reload/`.
    Ruled(&'static str),
    /// Its feature is not here yet.
    Later,
}

impl<T> Reload<T> {
    /// Refuses a change that needs a restart.
    pub(crate) fn check(&self, old: &T, new: &T) -> Result<(), NotReloadable> {
        let Self::Restart(name, shown) = self else {
            return Ok(());
        };
        let (old, new) = (shown(old), shown(new));
        if old == new {
            return Ok(());
        }
        Err(NotReloadable::Changed { name, old, new })
    }

    /// The line in the log about a change.
    pub(crate) fn line(&self, old: &T, new: &T) -> Option<String> {
        match self {
            Self::Told(line) => line(old, new),
            _ => None,
        }
    }
}

/// Keys of one block.
pub(crate) struct Section<T: 'static> {
    /// Heading in the reference.
    pub(crate) title: &'static str,
    /// Where the keys stand, with `…` for them; empty at the top level.
    pub(crate) place: &'static str,
    /// A note on all of them.
    pub(crate) about: &'static str,
    /// The keys.
    pub(crate) keys: &'static [Key<T>],
}

impl<T> Section<T> {
    /// Whether `name` is one of the keys, in any case of letters.
    pub(crate) fn has(&self, name: &str) -> bool {
        let name = name.to_lowercase();
        self.keys.iter().any(|key| key.names.contains(&name.as_str()))
    }

    /// Reads `value` if `name` is one of the keys, in any case of letters.
    pub(crate) fn read(&self, name: &str, value: &Value, into: &mut T, f: &mut Findings) -> bool {
        let name = name.to_lowercase();
        let found = self.keys.iter().find(|key| key.names.contains(&name.as_str()));
        if let Some(key) = found {
            (key.read)(&name, value, into, f);
        }
        found.is_some()
    }
}

/// Puts a value that was read in its place.
pub(crate) fn set<T>(into: &mut T, value: Option<T>) {
    if let Some(value) = value {
        *into = value;
    }
}

/// A value other than 0, which nats-server takes for the default.
pub(crate) fn positive<T: Default + PartialEq>(value: Option<T>) -> Option<T> {
    value.filter(|n| *n != T::default())
}

/// The line about a value that is another than before.
pub(crate) fn told<V: PartialEq + Display>(name: &str, old: &V, new: &V) -> Option<String> {
    (old != new).then(|| format!("Reloaded: {name} = {new}"))
}

/// The line about something without a short form.
pub(crate) fn named(what: &str, changed: bool) -> Option<String> {
    changed.then(|| format!("Reloaded: {what}"))
}

/// Whether a value asks for something: switches that are off do not.
pub(crate) const fn asks(value: &Value) -> bool {
    !matches!(value.kind, Kind::Bool(false) | Kind::Integer(0))
}

#[cfg(test)]
mod tests;
