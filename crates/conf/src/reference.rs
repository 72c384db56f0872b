//! Resolves `$NAME` and `include` through the caller's `Source`.

use std::rc::Rc;

use crate::cursor::{Cursor, END, Stop, is_blank, is_newline};
use crate::error::Error;
use crate::notes::{Reference, is_empty};
use crate::parse::{Context, DEPTH_MAX, INCLUDE_DEPTH_MAX, Parser, VARIABLE_DEPTH_MAX};
use crate::value::{Kind, Value};

/// Key under which the text of an environment variable is parsed.
const ENVIRONMENT_KEY: &str = "pk";

impl Parser<'_> {
    /// Resolves `$name`.
    pub(crate) fn variable(&mut self, name: &str, line: usize) -> Result<Kind, Stop> {
        let first_note = self.context.notes.borrow().len();
        let kind = self.look_up(name, line)?;
        self.adopt_notes(first_note, line);
        if is_empty(&kind) {
            self.note(line, Reference::EmptyVariable(name.to_owned()));
        }
        Ok(kind)
    }

    /// Looks up `name` in the enclosing maps, innermost first, and then in the environment.
    fn look_up(&mut self, name: &str, line: usize) -> Result<Kind, Stop> {
        for scope in self.scopes.iter().rev() {
            if let Some(value) = scope.get(name) {
                value.used.set(true);
                self.admit_copy(value, name, line)?;
                return Ok(value.kind.clone());
            }
        }
        let name = name.to_owned();
        match self.environment(&name) {
            Ok(Some(kind)) => Ok(kind),
            Ok(None) => Err(Error::Variable { name, line }.into()),
            Err(reason) => {
                let reason = Box::new(reason);
                Err(Error::Environment { name, line, reason }.into())
            }
        }
    }

    /// Checks that a copy of `value` stays within the limits on nesting and size.
    fn admit_copy(&self, value: &Value, name: &str, line: usize) -> Result<(), Error> {
        let (bytes, depth) = measure(value);
        let budget = &self.context.copy_budget;
        let problem = match budget.get().checked_sub(bytes) {
            _ if self.depth + depth > DEPTH_MAX => "nested too deeply",
            None => "too large",
            Some(left) => {
                budget.set(left);
                return Ok(());
            }
        };
        let text = format!("variable {name} makes the configuration {problem}");
        Err(Error::Syntax { line, text })
    }

    /// Parses an environment variable as a value.
    fn environment(&mut self, name: &str) -> Result<Option<Kind>, Error> {
        let mut variables = self.context.variables.clone();
        if variables.iter().any(|v| v == name) || variables.len() > VARIABLE_DEPTH_MAX {
            return Err(Error::Cycle {
                name: name.to_owned(),
            });
        }
        let Some(text) = self.source.env(name) else {
            return Ok(None);
        };
        if self.is_at_secret() && !text.starts_with(['"', '\'']) {
            return Ok(Some(Kind::Text(text.trim().to_owned())));
        }
        variables.push(name.to_owned());
        let context = Context {
            variables,
            ..self.context.clone()
        };
        let text = format!("{ENVIRONMENT_KEY}={text}");
        let mut tree = Parser::new("", self.source, context).parse_input(&text)?;
        Ok(tree.remove(ENVIRONMENT_KEY).map(|value| value.kind))
    }

    /// Parses the path after `include` and merges that file into the innermost scope. An included file cannot see the
    /// variables of other files.
    pub(crate) fn include(&mut self, cursor: &mut Cursor<'_>) -> Result<(), Stop> {
        let path = include_path(cursor)?;
        let failed = |reason: String| {
            let path = path.clone();
            Error::Include { path, reason }
        };
        if self.context.includes.len() >= INCLUDE_DEPTH_MAX {
            return Err(failed("includes are nested too deeply".into()).into());
        }
        let (name, text) = self.source.include(&self.file, &path).map_err(failed)?;
        let mut includes = self.context.includes.clone();
        includes.push(Rc::clone(&self.file));
        if includes.iter().any(|file| **file == *name) {
            return Err(failed(format!("{name} includes itself")).into());
        }
        let context = Context {
            includes,
            outer_keys: self.path().into_iter().map(str::to_owned).collect(),
            ..self.context.clone()
        };
        let tree = Parser::new(&name, self.source, context)
            .parse_input(&text)
            .map_err(|error| failed(error.to_string()))?;
        let reference = Reference::Include {
            file: name,
            keys: tree.keys().cloned().collect(),
            is_blank: text.trim().is_empty(),
        };
        self.note(cursor.line(), reference);
        if let Some(scope) = self.scopes.last_mut() {
            scope.extend(tree);
        }
        self.end_include();
        Ok(())
    }
}

/// The approximate size of `value` in memory, and its levels of maps and lists.
fn measure(value: &Value) -> (usize, usize) {
    let own = size_of::<Value>();
    let add = |(bytes, depth): (usize, usize), (key_len, item): (usize, &Value)| {
        let inner = measure(item);
        (bytes + key_len + inner.0, depth.max(inner.1 + 1))
    };
    match &value.kind {
        Kind::Text(text) | Kind::Time(text) => (own + text.len(), 0),
        Kind::Integer(_) | Kind::Float(_) | Kind::Bool(_) => (own, 0),
        Kind::List(items) => items.iter().map(|item| (0, item)).fold((own, 1), add),
        Kind::Map(items) => items
            .iter()
            .map(|(key, item)| (key.len(), item))
            .fold((own, 1), add),
    }
}

/// Parses an include path, with or without quotes. Escapes and variables are not interpreted.
fn include_path(cursor: &mut Cursor<'_>) -> Result<String, Stop> {
    cursor.skip_blanks();
    let unexpected = |found: &str| format!("Expected include value but found {found}");
    let text = match cursor.peek() {
        quote @ ('"' | '\'') => return quoted(cursor, quote),
        '[' => unexpected("start of an array"),
        '{' => unexpected("start of a map"),
        '(' => unexpected("start of a block"),
        '-' | '0'..='9' => unexpected("start of a number"),
        '\\' => unexpected("escape sequence"),
        c if is_newline(c) => {
            cursor.bump();
            unexpected("new line")
        }
        _ => return Ok(bare(cursor)),
    };
    Err(cursor.syntax_error(text).into())
}

fn bare(cursor: &mut Cursor<'_>) -> String {
    let start = cursor.offset();
    loop {
        match cursor.peek() {
            '\'' => {
                let path = cursor.since(start).to_owned();
                cursor.bump();
                return path;
            }
            c if is_newline(c) || is_blank(c) || matches!(c, END | ';' | '}') => {
                return cursor.since(start).to_owned();
            }
            _ => {
                cursor.bump();
            }
        }
    }
}

fn quoted(cursor: &mut Cursor<'_>, quote: char) -> Result<String, Stop> {
    cursor.bump();
    let start = cursor.offset();
    if !cursor.advance_to(quote) {
        let kind = if quote == '"' { "double quoted" } else { "quoted" };
        let text = format!("Unexpected EOF in {kind} include");
        return Err(cursor.syntax_error(text).into());
    }
    let path = cursor.since(start).to_owned();
    cursor.bump();
    Ok(path)
}
