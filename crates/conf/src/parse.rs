//! The parser: the top level, blocks, keys and values. The caller supplies included files and the environment.
//!
//! As in nats-server (`conf/parse.go`), keys wait on a stack until their value is known. So if a map ends right after a
//! key, that key is assigned to the map itself.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use crate::cursor::{Cursor, END, Stop, escape_char, is_blank, is_newline};
use crate::decode::REPLACEMENT;
use crate::error::Error;
use crate::lex::Scalar;
use crate::notes::Note;
use crate::source::Source;
use crate::value::{Kind, Position, Value};

/// Maximum nesting depth of maps and lists.
pub const DEPTH_MAX: usize = 128;
/// Maximum nesting depth of includes.
pub const INCLUDE_DEPTH_MAX: usize = 16;
/// Maximum length of a chain of environment variables that refer to each other.
pub(crate) const VARIABLE_DEPTH_MAX: usize = 16;
/// Bytes that variables may copy per byte of input. A copy can hold copies, so a few lines could fill any memory.
const COPY_FACTOR: usize = 4096;

/// Parses `text`, which came from `file`.
///
/// # Errors
/// An [`Error`] with nats-server's text.
pub fn parse(text: &str, file: &str, source: &mut dyn Source) -> Result<BTreeMap<String, Value>, Error> {
    let tree = Parser::new(file, source, Context::default()).parse_input(text)?;
    if tree.is_empty() {
        return Err(Error::Empty {
            file: file.to_owned(),
        });
    }
    Ok(tree)
}

/// Like [`parse`], but also returns [`Note`]s, accepts an empty file, and refuses a number with a comma in it.
///
/// A value is text, exactly as written in the file or the environment, if `is_secret` accepts the keys that lead to
/// it. A secret such as `007` or `12k` would not survive as a number.
///
/// # Errors
/// As for [`parse`].
pub fn parse_for_server(
    text: &str,
    file: &str,
    source: &mut dyn Source,
    is_secret: fn(&[&str]) -> bool,
) -> Result<(BTreeMap<String, Value>, Vec<Note>), Error> {
    let context = Context {
        is_secret: Some(is_secret),
        refuses_commas: true,
        ..Context::default()
    };
    let notes = Rc::clone(&context.notes);
    let tree = Parser::new(file, source, context).parse_input(text)?;
    Ok((tree, notes.take()))
}

/// The files that include the current input, outermost first, and the environment variables being resolved.
#[derive(Debug, Clone, Default)]
pub(crate) struct Context {
    pub(crate) includes: Vec<Rc<str>>,
    pub(crate) variables: Vec<String>,
    /// Bytes that variables may still copy, in all inputs together.
    pub(crate) copy_budget: Rc<Cell<usize>>,
    /// The keys that lead to the `include` of the current input.
    pub(crate) outer_keys: Vec<String>,
    pub(crate) is_secret: Option<fn(&[&str]) -> bool>,
    /// Whether `1,5` is an error, rather than 1 and the key `5`.
    pub(crate) refuses_commas: bool,
    /// The notes of all inputs together.
    pub(crate) notes: Rc<RefCell<Vec<Note>>>,
}

/// A key whose value has not been parsed yet.
struct Key {
    name: String,
    line: usize,
    column: usize,
}

/// One file or one environment variable being parsed.
pub(crate) struct Parser<'s> {
    pub(crate) source: &'s mut dyn Source,
    pub(crate) context: Context,
    pub(crate) file: Rc<str>,
    /// The open maps, outermost first. Variables are looked up in them.
    pub(crate) scopes: Vec<BTreeMap<String, Value>>,
    keys: Vec<Key>,
    pub(crate) depth: usize,
    /// Whether the last thing read was a key (other than a stray `}`, which ends JSON-like texts).
    after_key: bool,
}

impl<'s> Parser<'s> {
    pub(crate) fn new(file: &str, source: &'s mut dyn Source, context: Context) -> Self {
        Self {
            source,
            context,
            file: file.into(),
            scopes: vec![BTreeMap::new()],
            keys: Vec::new(),
            depth: 0,
            after_key: false,
        }
    }

    /// Parses a complete input. Maps and lists that are still open at its end are dropped.
    pub(crate) fn parse_input(mut self, text: &str) -> Result<BTreeMap<String, Value>, Error> {
        let earned = text.len().saturating_mul(COPY_FACTOR);
        self.context
            .copy_budget
            .update(|left| left.saturating_add(earned));
        let mut cursor = Cursor::new(text);
        let pending = match self.top_level(&mut cursor) {
            Err(Stop::Invalid(error)) => return Err(error),
            Err(Stop::End(pending)) => pending,
            Ok(()) => 0,
        };
        if self.after_key {
            return Err(Error::Incomplete {
                file: self.file.to_string(),
                line: cursor.line(),
                column: cursor.column().saturating_sub(pending),
            });
        }
        Ok(self.scopes.swap_remove(0))
    }

    fn top_level(&mut self, cursor: &mut Cursor<'_>) -> Result<(), Stop> {
        loop {
            cursor.skip_space();
            if cursor.skip_comment() {
                self.after_key = false;
                continue;
            }
            match cursor.peek() {
                END if cursor.at_end() => return Ok(()),
                END | '/' => return Err(cursor.syntax_error("Unexpected EOF.").into()),
                '{' => {
                    cursor.bump();
                    self.block(cursor)?;
                }
                _ => {
                    self.entry(cursor)?;
                    self.top_value_end(cursor)?;
                }
            }
        }
    }

    fn top_value_end(&mut self, cursor: &mut Cursor<'_>) -> Result<(), Stop> {
        loop {
            if cursor.skip_comment() {
                self.after_key = false;
                return Ok(());
            }
            match cursor.bump() {
                c if is_blank(c) || c == '/' => {}
                c if is_newline(c) || matches!(c, END | ';' | ',' | '}') => return Ok(()),
                c => {
                    return Err(cursor
                        .syntax_error(format!(
                            "Expected a top-level value to end with a new line, comment or EOF, but got '{}' instead.",
                            escape_char(c)
                        ))
                        .into());
                }
            }
        }
    }

    /// Parses a JSON-style block, whose entries go into the enclosing scope. The `{` is already consumed.
    fn block(&mut self, cursor: &mut Cursor<'_>) -> Result<(), Stop> {
        self.enter_nested(cursor)?;
        loop {
            cursor.skip_space();
            if cursor.skip_comment() {
                self.after_key = false;
                continue;
            }
            let ended = match cursor.peek() {
                END if cursor.at_end() => return Err(Stop::End(0)),
                END | '/' => return Err(cursor.syntax_error("Unexpected EOF.").into()),
                '}' => {
                    cursor.bump();
                    true
                }
                '{' => {
                    cursor.bump();
                    self.block(cursor)?;
                    self.block_end(cursor)?
                }
                _ => {
                    self.entry(cursor)?;
                    self.block_value_end(cursor)?
                }
            };
            if ended {
                self.depth -= 1;
                return Ok(());
            }
        }
    }

    /// Consumes the terminator after a block entry. Returns whether the block ended.
    fn block_value_end(&mut self, cursor: &mut Cursor<'_>) -> Result<bool, Stop> {
        loop {
            if cursor.skip_comment() {
                self.after_key = false;
            }
            match cursor.bump() {
                c if is_blank(c) || c == '/' => {}
                c if is_newline(c) || matches!(c, ';' | ',') => return Ok(false),
                '}' => return Ok(true),
                c => {
                    return Err(cursor
                        .syntax_error(format!(
                            "Expected a block-level value to end with a new line, comment or EOF, but got '{}' instead.",
                            escape_char(c)
                        ))
                        .into());
                }
            }
        }
    }

    /// Consumes the terminator after a nested block. Returns whether the outer block ended.
    fn block_end(&mut self, cursor: &mut Cursor<'_>) -> Result<bool, Stop> {
        loop {
            if cursor.skip_comment() {
                self.after_key = false;
                return Ok(false);
            }
            match cursor.bump() {
                c if is_blank(c) || is_newline(c) || c == '/' => {}
                ';' | ',' => return Ok(false),
                '}' => return Ok(true),
                c => {
                    let text = format!(
                        "Expected a block-level to end with a '}}', but got '{}' instead.",
                        escape_char(c)
                    );
                    return Err(cursor.syntax_error(text).into());
                }
            }
        }
    }

    /// Parses a key and its value at the top level or in a block.
    fn entry(&mut self, cursor: &mut Cursor<'_>) -> Result<(), Stop> {
        let quote = cursor.peek();
        match quote {
            ':' | '=' => {
                let text = format!("Unexpected key separator '{quote}'");
                return Err(cursor.syntax_error(text).into());
            }
            '"' | '\'' => {
                cursor.bump();
                let start = cursor.offset();
                let (line, column) = (cursor.line(), cursor.column());
                if !cursor.advance_to(quote) {
                    let lone = cursor.offset() == start;
                    return Err(if lone {
                        Stop::End(0)
                    } else {
                        cursor.syntax_error("Unexpected EOF.").into()
                    });
                }
                Self::check_encoding(cursor, start)?;
                self.push_key(cursor.since(start), line, column);
                cursor.bump();
            }
            _ => {
                if self.bare_key(cursor, true)? {
                    return Ok(());
                }
            }
        }
        cursor.skip_space();
        match cursor.peek() {
            ':' | '=' => {
                cursor.bump();
            }
            END => return Err(Stop::End(0)),
            _ => {}
        }
        cursor.skip_blanks();
        self.value(cursor)
    }

    /// Rejects invalid bytes in the key or value that began at `start`.
    pub(crate) fn check_encoding(cursor: &Cursor<'_>, start: usize) -> Result<(), Stop> {
        if cursor.since(start).contains(REPLACEMENT) {
            let text = "Found invalid UTF-8: save the file as UTF-8";
            return Err(cursor.syntax_error(text).into());
        }
        Ok(())
    }

    /// Parses a bare key up to white space or a separator. Returns `true` if it was an `include`, which has then been
    /// processed.
    pub(crate) fn bare_key(&mut self, cursor: &mut Cursor<'_>, allow_eof: bool) -> Result<bool, Stop> {
        let start = cursor.offset();
        let (line, column) = (cursor.line(), cursor.column());
        // Whatever the first character is, it belongs to the key.
        cursor.bump();
        loop {
            match cursor.peek() {
                END if !allow_eof => {
                    let text = "Unexpected EOF processing map key.";
                    return Err(cursor.syntax_error(text).into());
                }
                c if c.is_whitespace() => {
                    if cursor.since(start).eq_ignore_ascii_case("include") {
                        self.include(cursor)?;
                        return Ok(true);
                    }
                    break;
                }
                ':' | '=' | END => break,
                _ => {
                    cursor.bump();
                }
            }
        }
        Self::check_encoding(cursor, start)?;
        self.push_key(cursor.since(start), line, column);
        Ok(false)
    }

    pub(crate) fn push_key(&mut self, name: &str, line: usize, column: usize) {
        self.after_key = name != "}";
        self.keys.push(Key {
            name: name.to_owned(),
            line,
            column,
        });
    }

    /// The keys that lead to the current value, outermost first.
    pub(crate) fn path(&self) -> Vec<&str> {
        let outer = self.context.outer_keys.iter();
        let keys = outer.chain(self.keys.iter().map(|key| &key.name));
        keys.map(String::as_str).collect()
    }

    pub(crate) fn is_at_secret(&self) -> bool {
        self.context
            .is_secret
            .is_some_and(|is_secret| is_secret(&self.path()))
    }

    /// Assigns a value to the pending key.
    fn set(&mut self, kind: Kind) {
        let (Some(key), Some(scope)) = (self.keys.pop(), self.scopes.last_mut()) else {
            return;
        };
        let at = Position {
            file: Rc::clone(&self.file),
            line: key.line,
            column: key.column,
        };
        scope.insert(key.name, Value::new(kind, at));
    }

    /// Parses a value and assigns it to the pending key.
    pub(crate) fn value(&mut self, cursor: &mut Cursor<'_>) -> Result<(), Stop> {
        if let Some((kind, _)) = self.value_with_position(cursor)? {
            if self.context.refuses_commas
                && matches!(kind, Kind::Integer(_))
                && continues_number(cursor.rest())
            {
                let text = "Found a number that has a comma: write thousands as 100000, and 1,5GB as 1536MB";
                return Err(cursor.syntax_error(text).into());
            }
            self.set(kind);
        }
        Ok(())
    }

    /// Parses a value, and returns it with its position, which only list items use. Returns `None` for values that
    /// nats-server drops.
    pub(crate) fn value_with_position(
        &mut self,
        cursor: &mut Cursor<'_>,
    ) -> Result<Option<(Kind, Position)>, Stop> {
        let mut column = cursor.column();
        let start = cursor.offset();
        let kind = match cursor.peek() {
            '{' => {
                cursor.bump();
                self.after_key = false;
                self.scopes.push(BTreeMap::new());
                self.map(cursor)?;
                self.after_key = false;
                column = cursor.column();
                Kind::Map(self.scopes.pop().unwrap_or_default())
            }
            '[' => {
                cursor.bump();
                self.after_key = false;
                let items = self.list(cursor)?;
                column = cursor.column();
                Kind::List(items)
            }
            '0'..='9' | '-' | 'a'..='z' | 'A'..='Z' if self.is_at_secret() => {
                while !matches!(cursor.peek(), END | ';' | ',' | ']' | '}') && !cursor.peek().is_whitespace()
                {
                    cursor.bump();
                }
                Self::check_encoding(cursor, start)?;
                self.after_key = false;
                Kind::Text(cursor.since(start).to_owned())
            }
            opening => {
                let line = cursor.line();
                let scalar = cursor.scalar()?;
                Self::check_encoding(cursor, start)?;
                self.after_key = false;
                column += match (&scalar, opening) {
                    // Escapes and the closing quote make the source longer than the string.
                    (Scalar::Text(text), '"') => (cursor.offset() - start - 1).saturating_sub(text.len()),
                    (Scalar::Text(_), '\'' | '(') | (Scalar::Variable(_), _) => 1,
                    _ => 0,
                };
                match scalar {
                    Scalar::Text(text) => Kind::Text(text),
                    Scalar::Integer(n) => Kind::Integer(n),
                    Scalar::Float(n) => Kind::Float(n),
                    Scalar::Bool(b) => Kind::Bool(b),
                    Scalar::Time(t) => Kind::Time(t),
                    Scalar::Variable(name) => self.variable(&name, line)?,
                    Scalar::Dropped => return Ok(None),
                }
            }
        };
        let at = Position {
            file: Rc::clone(&self.file),
            line: cursor.line(),
            column,
        };
        Ok(Some((kind, at)))
    }

    /// Enters a nesting level, and fails beyond `DEPTH_MAX`.
    pub(crate) fn enter_nested(&mut self, cursor: &Cursor<'_>) -> Result<(), Stop> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(cursor.syntax_error("configuration is nested too deeply").into());
        }
        Ok(())
    }

    /// Records that an include was processed.
    pub(crate) const fn end_include(&mut self) {
        self.after_key = false;
    }

    /// Leaves a nesting level.
    pub(crate) const fn leave_nested(&mut self) {
        self.depth -= 1;
    }
}

/// Whether `rest`, the text after an integer, has a comma and more digits that do not begin the next key.
fn continues_number(rest: &str) -> bool {
    let Some(rest) = rest
        .strip_prefix(',')
        .filter(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
    else {
        return false;
    };
    let after = rest.trim_start_matches(|c: char| !c.is_whitespace() && !":=;}".contains(c));
    !after
        .trim_start_matches(is_blank)
        .starts_with([':', '=', '{', '[', '"', '\''])
}
