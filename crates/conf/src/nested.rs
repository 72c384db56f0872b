//! Parses nested maps and lists. The top level has its own rules and is in `parse`.

use crate::cursor::{Cursor, END, Stop, escape_char, is_blank, is_newline};
use crate::parse::Parser;
use crate::value::Value;

impl Parser<'_> {
    /// Parses a map into the innermost scope, up to its `}`. The `{` is already consumed.
    pub(crate) fn map(&mut self, cursor: &mut Cursor<'_>) -> Result<(), Stop> {
        self.enter_nested(cursor)?;
        loop {
            cursor.skip_space();
            if cursor.skip_comment() {
                continue;
            }
            let ended = match cursor.peek() {
                '}' => {
                    cursor.bump();
                    true
                }
                _ => self.map_entry(cursor)?,
            };
            if ended {
                self.leave_nested();
                return Ok(());
            }
        }
    }

    /// Parses a key, its value and the terminator. Returns whether the map ended.
    fn map_entry(&mut self, cursor: &mut Cursor<'_>) -> Result<bool, Stop> {
        let fail = |text: String| Err(cursor.syntax_error(text).into());
        match cursor.peek() {
            c @ (':' | '=') => return fail(format!("Unexpected key separator '{c}'.")),
            ']' => return fail("Unexpected array end ']' processing map.".into()),
            END => return fail("Unexpected EOF processing map.".into()),
            quote @ ('"' | '\'') => self.quoted_key(cursor, quote)?,
            c => {
                if c == '/' {
                    // A lone slash before a key is dropped.
                    cursor.bump();
                }
                if self.bare_key(cursor, false)? {
                    return map_value_end(cursor);
                }
            }
        }
        cursor.skip_space();
        if matches!(cursor.peek(), ':' | '=') {
            cursor.bump();
        }
        cursor.skip_space();
        match cursor.peek() {
            ',' => {
                cursor.bump();
                Err(cursor
                    .syntax_error("Unexpected map value terminator \",\".")
                    .into())
            }
            // The key stays on the stack and becomes the key of this map.
            '}' => {
                cursor.bump();
                Ok(true)
            }
            _ => {
                self.value(cursor)?;
                map_value_end(cursor)
            }
        }
    }

    fn quoted_key(&mut self, cursor: &mut Cursor<'_>, quote: char) -> Result<(), Stop> {
        cursor.bump();
        let start = cursor.offset();
        let (line, column) = (cursor.line(), cursor.column());
        if !cursor.advance_to(quote) {
            let kind = if quote == '"' { "double quoted" } else { "quoted" };
            let text = format!("Unexpected EOF processing {kind} map key.");
            return Err(cursor.syntax_error(text).into());
        }
        self.push_key(cursor.since(start), line, column);
        cursor.bump();
        Ok(())
    }

    /// Parses list items up to `]`. The `[` is already consumed.
    pub(crate) fn list(&mut self, cursor: &mut Cursor<'_>) -> Result<Vec<Value>, Stop> {
        self.enter_nested(cursor)?;
        let mut items = Vec::new();
        loop {
            cursor.skip_space();
            if cursor.skip_comment() {
                continue;
            }
            match cursor.peek() {
                ']' => {
                    cursor.bump();
                    break;
                }
                ',' | '/' => {
                    cursor.bump();
                    let text = "Unexpected array value terminator ','.";
                    return Err(cursor.syntax_error(text).into());
                }
                _ => {}
            }
            if let Some((kind, at)) = self.value_with_position(cursor)? {
                items.push(Value::new(kind, at));
            }
            if list_value_end(cursor)? {
                break;
            }
        }
        self.leave_nested();
        Ok(items)
    }
}

/// Consumes the terminator after a map value. Returns whether the map ended.
fn map_value_end(cursor: &mut Cursor<'_>) -> Result<bool, Stop> {
    loop {
        cursor.skip_comment();
        match cursor.bump() {
            c if is_blank(c) => {}
            c if is_newline(c) || matches!(c, ';' | ',' | '/') => return Ok(false),
            '}' => return Ok(true),
            c => {
                let text = format!(
                    "Expected a map value terminator \",\" or a map terminator \"}}\", but got '{}' instead.",
                    escape_char(c)
                );
                return Err(cursor.syntax_error(text).into());
            }
        }
    }
}

/// Consumes the terminator after a list item. Returns whether the list ended.
fn list_value_end(cursor: &mut Cursor<'_>) -> Result<bool, Stop> {
    loop {
        cursor.skip_comment();
        match cursor.bump() {
            c if is_blank(c) => {}
            c if is_newline(c) || matches!(c, ',' | '/') => return Ok(false),
            ']' => return Ok(true),
            c => {
                let text = format!(
                    "Expected an array value terminator \",\" or an array terminator \"]\", but got '{}' instead.",
                    escape_char(c)
                );
                return Err(cursor.syntax_error(text).into());
            }
        }
    }
}
