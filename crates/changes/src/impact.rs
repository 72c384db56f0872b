//! The result of a preview, and its wording.

use std::fmt;

use natterjack_text::{plural, thousands};

use serde_json::{Value, json};

/// A number of messages, and how well it is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Count {
    /// This many.
    Exactly(u64),

    /// An upper bound.
    AtMost(u64),
}

impl Count {
    /// The number, whatever its precision.
    #[must_use]
    pub const fn number(self) -> u64 {
        let (Self::Exactly(number) | Self::AtMost(number)) = self;
        number
    }

    /// A count that lies between two bounds.
    pub(crate) const fn between(least: u64, most: u64) -> Self {
        if least >= most {
            Self::Exactly(most)
        } else {
            Self::AtMost(most)
        }
    }

    /// Turns the count into an upper bound if `condition` holds.
    pub(crate) const fn at_most_if(self, condition: bool) -> Self {
        if condition && self.number() > 0 {
            Self::AtMost(self.number())
        } else {
            self
        }
    }

    const fn precision(self) -> &'static str {
        match self {
            Self::Exactly(_) => "exactly",

            Self::AtMost(_) => "at most",
        }
    }
}

/// Writes "1 message" or "at most 7 messages".
impl fmt::Display for Count {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !matches!(self, Self::Exactly(_)) {
            write!(f, "{} ", self.precision())?;
        }
        f.write_str(&plural(thousands(self.number()), "message"))
    }
}

/// One consequence of a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Effect {
    /// The field of the configuration that causes it; empty for a purge or a deletion.
    pub setting: &'static str,
    /// A clause that continues "This change …", such as "deletes 3 messages beyond the new max_msgs".
    pub text: String,
}

/// What a change deletes or makes irreversible.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Impact {
    /// The messages that all effects together remove from the stream.
    pub deleted: Count,
    /// The consequences. None if the change is harmless.
    pub effects: Vec<Effect>,
}

impl Default for Impact {
    fn default() -> Self {
        Self {
            deleted: Count::Exactly(0),
            effects: Vec::new(),
        }
    }
}

impl Impact {
    /// Whether the change deletes nothing and can be undone, and so needs no confirmation.
    #[must_use]
    pub fn is_harmless(&self) -> bool {
        self.effects.is_empty()
    }

    /// Returns `{"deleted": 3, "precision": "exactly" | "at most", "effects": [{"setting", "text"}]}`.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let effect = |effect: &Effect| json!({"setting": effect.setting, "text": effect.text});
        json!({
            "deleted": self.deleted.number(),
            "precision": self.deleted.precision(),
            "effects": self.effects.iter().map(effect).collect::<Value>(),
        })
    }

    pub(crate) fn add(&mut self, setting: &'static str, text: impl Into<String>) {
        let text = text.into();
        self.effects.push(Effect { setting, text });
    }

    /// Adds a deletion from a stream of `stored` messages. It may overlap with the earlier ones.
    pub(crate) fn add_deletion(&mut self, setting: &'static str, count: Count, stored: u64, which: &str) {
        if count.number() == 0 {
            return;
        }
        let sum = self.deleted.number().saturating_add(count.number()).min(stored);
        self.deleted = match (self.deleted, count) {
            (Count::Exactly(0), _) => count,

            _ => Count::AtMost(sum),
        };
        self.add(setting, format!("deletes {count} {which}"));
    }

    /// Adds the loss of copies, if there are fewer replicas than before.
    pub(crate) fn add_replicas(&mut self, old: i64, new: i64, of: &str) {
        let (old, new) = (old.max(1), new.max(1));
        if new < old {
            let text = format!("deletes {} of the {old} copies of {of}", old - new);
            self.add("num_replicas", text);
        }
    }
}

/// Writes the effects, separated by semicolons.
impl fmt::Display for Impact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_harmless() {
            return f.write_str("deletes no messages");
        }
        let texts: Vec<&str> = self.effects.iter().map(|effect| effect.text.as_str()).collect();
        f.write_str(&texts.join("; "))
    }
}
