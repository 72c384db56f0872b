//! A position in the input, with primitives to peek and skip. The grammar is in `lex` and `parse`.
//!
//! The end of the input reads as NUL, because nats-server cannot tell the two apart either.

use crate::error::Error;

/// Marks the end of the input.
pub(crate) const END: char = '\0';

/// Why parsing stops early.
#[derive(Debug)]
pub(crate) enum Stop {
    /// The input ended at a point where nats-server accepts that as the end of the configuration. Holds the number of
    /// bytes read of an unfinished string.
    End(usize),
    /// The input is invalid.
    Invalid(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Invalid(error)
    }
}

/// A position in the input.
#[derive(Debug, Clone)]
pub(crate) struct Cursor<'a> {
    text: &'a str,
    at: usize,
    line: usize,
    line_start: usize,
}

/// Whether `c` is white space within a line. This includes the no-break space of text pasted from web pages, which
/// nats-server would make an invisible part of the value.
pub(crate) const fn is_blank(c: char) -> bool {
    matches!(c, '\t' | ' ' | '\u{a0}')
}

pub(crate) const fn is_newline(c: char) -> bool {
    matches!(c, '\n' | '\r')
}

impl<'a> Cursor<'a> {
    pub(crate) const fn new(text: &'a str) -> Self {
        Self {
            text,
            at: 0,
            line: 1,
            line_start: 0,
        }
    }

    /// The next character, or [`END`].
    pub(crate) fn peek(&self) -> char {
        self.text[self.at..].chars().next().unwrap_or(END)
    }

    /// Consumes the next character. At the end of the input, returns [`END`] without moving.
    pub(crate) fn bump(&mut self) -> char {
        let Some(c) = self.text[self.at..].chars().next() else {
            return END;
        };
        if c == '\n' {
            self.line += 1;
            self.line_start = self.at;
        }
        self.at += c.len_utf8();
        c
    }

    pub(crate) const fn at_end(&self) -> bool {
        self.at >= self.text.len()
    }

    /// Byte offset into the text.
    pub(crate) const fn offset(&self) -> usize {
        self.at
    }

    /// The text from `start` to the cursor.
    pub(crate) fn since(&self, start: usize) -> &'a str {
        &self.text[start..self.at]
    }

    /// The text from the cursor on.
    pub(crate) fn rest(&self) -> &'a str {
        &self.text[self.at..]
    }

    /// The last two bytes consumed, for the error about an invalid `\x` escape.
    pub(crate) fn last_two_bytes(&self) -> &'a [u8] {
        &self.text.as_bytes()[self.at.saturating_sub(2)..self.at]
    }

    /// Line, from 1.
    pub(crate) const fn line(&self) -> usize {
        self.line
    }

    /// The column, counted as in [`crate::Position`]: except on the first line, the preceding newline is column 0.
    pub(crate) const fn column(&self) -> usize {
        self.at - self.line_start
    }

    pub(crate) fn syntax_error(&self, text: impl Into<String>) -> Error {
        Error::Syntax {
            line: self.line,
            text: text.into(),
        }
    }

    /// Skips white space within the line.
    pub(crate) fn skip_blanks(&mut self) {
        while is_blank(self.peek()) {
            self.bump();
        }
    }

    /// Skips white space, including newlines.
    pub(crate) fn skip_space(&mut self) {
        while self.peek().is_whitespace() {
            self.bump();
        }
    }

    /// Skips a comment up to its newline. Returns whether there was one.
    pub(crate) fn skip_comment(&mut self) -> bool {
        if self.peek() != '#' && !self.text[self.at..].starts_with("//") {
            return false;
        }
        while !is_newline(self.peek()) && self.peek() != END {
            self.bump();
        }
        true
    }

    /// Advances to `quote` without consuming it. Returns `false` if the input ends first.
    pub(crate) fn advance_to(&mut self, quote: char) -> bool {
        while self.peek() != quote {
            if self.peek() == END {
                return false;
            }
            self.bump();
        }
        true
    }
}

/// Formats a character as nats-server does in errors.
pub(crate) fn escape_char(c: char) -> String {
    if c == '\n' { "\\n".into() } else { c.into() }
}
