//! What the tree no longer shows: which values came from an empty variable, and what each include contributed.

use crate::parse::Parser;
use crate::value::{Kind, Position};

/// A use of a variable or an include. The caller decides whether it is acceptable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Note {
    /// The file and line of the use.
    pub at: Position,
    /// The keys that lead to it, outermost first.
    pub path: Vec<String>,
    /// What was used.
    pub reference: Reference,
}

/// The subject of a [`Note`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reference {
    /// The name of a variable whose value is a blank string, an empty list or an empty map.
    EmptyVariable(String),
    /// An included file.
    Include {
        /// Its name.
        file: String,
        /// Its top-level keys.
        keys: Vec<String>,
        /// Whether it has nothing but white space, not even a comment.
        is_blank: bool,
    },
}

pub(crate) fn is_empty(kind: &Kind) -> bool {
    match kind {
        Kind::Text(text) => text.trim().is_empty(),
        Kind::List(items) => items.is_empty(),
        Kind::Map(map) => map.is_empty(),
        Kind::Integer(_) | Kind::Float(_) | Kind::Bool(_) | Kind::Time(_) => false,
    }
}

impl Parser<'_> {
    fn line_position(&self, line: usize) -> Position {
        Position {
            file: self.file.clone(),
            line,
            column: 0,
        }
    }

    pub(crate) fn note(&self, line: usize, reference: Reference) {
        self.context.notes.borrow_mut().push(Note {
            at: self.line_position(line),
            path: self.path().into_iter().map(str::to_owned).collect(),
            reference,
        });
    }

    /// Moves the notes from index `first` on, which come from the text of an environment variable, to its use in `line`.
    pub(crate) fn adopt_notes(&self, first: usize, line: usize) {
        // Their paths have a placeholder key for the variable.
        let replaced = self.context.outer_keys.len() + 1;
        for note in self.context.notes.borrow_mut().iter_mut().skip(first) {
            let inner = note.path.iter().skip(replaced).map(String::as_str);
            note.path = self.path().into_iter().chain(inner).map(str::to_owned).collect();
            note.at = self.line_position(line);
        }
    }
}
