//! Lexes scalars: strings, numbers, dates and variables. Maps and lists are parsed elsewhere.
//!
//! Bare words are classified as by nats-server's lexer (`conf/lex.go`), quirks included: `[1]` is an unterminated list,
//! because a `]` directly after digits belongs to a bare string.

use crate::cursor::{Cursor, END, Stop, escape_char, is_blank, is_newline};
use crate::number;

/// A scalar as found in the text.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Scalar {
    Text(String),
    Integer(i64),
    Float(f64),
    Bool(bool),
    Time(String),
    Variable(String),
    /// An integer with an unknown suffix, which nats-server silently drops.
    Dropped,
}

/// Whether `c` ends a bare word.
const fn ends_word(c: char) -> bool {
    is_newline(c) || is_blank(c) || matches!(c, END | ',' | ';' | ']' | '}')
}

/// Whether `c` ends a number. `]` does not: see the module comment.
const fn ends_number(c: char) -> bool {
    is_newline(c) || is_blank(c) || matches!(c, END | ',' | ';' | '}')
}

impl Cursor<'_> {
    /// Lexes the scalar at the cursor. The caller handles lists and maps.
    pub(crate) fn scalar(&mut self) -> Result<Scalar, Stop> {
        match self.peek() {
            '\'' => self.single_quoted(),
            '"' => self.double_quoted(),
            '(' => self.block(),
            '-' => self.negative(),
            '.' => Err(self.syntax_error("Floats must start with a digit").into()),
            c if is_newline(c) => {
                self.bump();
                Err(self.syntax_error("Expected value but found new line").into())
            }
            c if c.is_ascii_digit() => self.number(),
            c @ ('“' | '”' | '„' | '‘' | '’') => {
                let text = format!(
                    "Found the curly quote {c}: use straight ones, also around a value that begins with it"
                );
                Err(self.syntax_error(text).into())
            }
            _ => self.word(self.offset()),
        }
    }

    fn single_quoted(&mut self) -> Result<Scalar, Stop> {
        self.bump();
        let start = self.offset();
        if !self.advance_to('\'') {
            return Err(self.unclosed(start, 0));
        }
        let text = self.since(start).to_owned();
        self.bump();
        Ok(Scalar::Text(text))
    }

    /// The outcome of an unterminated string. nats-server treats a quote or escape right before the end of the input as
    /// a normal end, and anything longer as an error.
    fn unclosed(&self, start: usize, pending: usize) -> Stop {
        if self.at_end() && self.offset() == start {
            Stop::End(pending)
        } else {
            self.syntax_error("Unexpected EOF.").into()
        }
    }

    fn double_quoted(&mut self) -> Result<Scalar, Stop> {
        self.bump();
        let mut bytes = Vec::new();
        let mut start = self.offset();
        loop {
            match self.peek() {
                END => return Err(self.unclosed(start, bytes.len())),
                '"' => {
                    self.bump();
                    return Ok(Scalar::Text(String::from_utf8_lossy(&bytes).into_owned()));
                }
                '\\' => {
                    self.bump();
                    bytes.push(self.escape()?);
                    start = self.offset();
                }
                c => {
                    self.bump();
                    bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
                }
            }
        }
    }

    /// Lexes an escape sequence whose backslash is already consumed.
    fn escape(&mut self) -> Result<u8, Stop> {
        match self.bump() {
            'n' => Ok(b'\n'),
            't' => Ok(b'\t'),
            'r' => Ok(b'\r'),
            '"' => Ok(b'"'),
            '\\' => Ok(b'\\'),
            'x' => self.hexadecimal(),
            c => Err(self
                .syntax_error(format!(
                    "Invalid escape character '{}'. Only the following escape characters are allowed: \\xXX, \\t, \\n, \\r, \\\", \\\\.",
                    escape_char(c)
                ))
                .into()),
        }
    }

    fn hexadecimal(&mut self) -> Result<u8, Stop> {
        for _ in 0..2 {
            if is_newline(self.bump()) {
                let text = "Expected two hexadecimal digits after '\\x', but hit end of line";
                return Err(self.syntax_error(text).into());
            }
        }
        let digits = String::from_utf8_lossy(self.last_two_bytes());
        if digits.bytes().all(|b| b.is_ascii_hexdigit())
            && let Ok(byte) = u8::from_str_radix(&digits, 16)
        {
            return Ok(byte);
        }
        let text = format!("Expected two hexadecimal digits after '\\x', but got '{digits}'");
        Err(self.syntax_error(text).into())
    }

    /// Lexes a block string: everything up to a `)` alone on its line. As in nats-server, a `)` at the very end of the
    /// input is part of the string.
    fn block(&mut self) -> Result<Scalar, Stop> {
        self.bump();
        let start = self.offset();
        let mut before = '(';
        loop {
            let text = self.since(start);
            let c = self.bump();
            let closes = c == ')' && before == '\n';
            if closes && self.peek() == '\n' {
                return Ok(Scalar::Text(text.to_owned()));
            }
            if closes && self.peek() == END {
                return Ok(Scalar::Text(self.since(start).to_owned()));
            }
            if c == END {
                return Err(self.syntax_error("Unexpected EOF processing block.").into());
            }
            before = c;
        }
    }

    fn negative(&mut self) -> Result<Scalar, Stop> {
        let start = self.offset();
        self.bump();
        let c = self.bump();
        if c == '.' {
            return Err(self
                .syntax_error("Floats must start with a digit, not '.'.")
                .into());
        }
        if !c.is_ascii_digit() {
            let text = format!("Expected a digit but got '{}'.", escape_char(c));
            return Err(self.syntax_error(text).into());
        }
        self.digits();
        match self.peek() {
            '.' => self.fraction(start),
            c if number::is_suffix(c) => self.suffixed(start),
            _ => self.integer(start),
        }
    }

    /// Lexes a number, or a date, address or bare word that starts with digits.
    fn number(&mut self) -> Result<Scalar, Stop> {
        let start = self.offset();
        self.digits();
        match self.peek() {
            '-' => self.date(start),
            '.' => self.fraction(start),
            c if number::is_suffix(c) => self.suffixed(start),
            c if ends_number(c) => self.integer(start),
            _ => self.string_from(start),
        }
    }

    fn digits(&mut self) {
        while self.peek().is_ascii_digit() {
            self.bump();
        }
    }

    fn integer(&self, start: usize) -> Result<Scalar, Stop> {
        let value = number::integer(self.since(start))?;
        Ok(value.map_or(Scalar::Dropped, Scalar::Integer))
    }

    fn suffixed(&mut self, start: usize) -> Result<Scalar, Stop> {
        self.bump();
        while matches!(self.peek(), 'b' | 'B' | 'i' | 'I') {
            self.bump();
        }
        if ends_number(self.peek()) {
            return self.integer(start);
        }
        self.word(start)
    }

    /// Lexes a word that started like a number. The first non-numeric character is always part of it.
    fn string_from(&mut self, start: usize) -> Result<Scalar, Stop> {
        self.bump();
        self.word(start)
    }

    fn fraction(&mut self, start: usize) -> Result<Scalar, Stop> {
        self.bump();
        let c = self.bump();
        if !c.is_ascii_digit() {
            let text = format!(
                "Floats must have a digit after the '.', but got '{}' instead.",
                escape_char(c)
            );
            return Err(self.syntax_error(text).into());
        }
        self.digits();
        if self.peek() == '.' {
            // An address, with or without a port.
            while matches!(self.peek(), '.' | ':' | '-' | '0'..='9') {
                self.bump();
            }
            return Ok(Scalar::Text(self.since(start).to_owned()));
        }
        Ok(Scalar::Float(number::float(self.since(start))?))
    }

    fn date(&mut self, start: usize) -> Result<Scalar, Stop> {
        self.bump();
        if self.since(start).len() != 5 {
            let text = "All ISO8601 dates must be in full Zulu form.";
            return Err(self.syntax_error(text).into());
        }
        for expected in "00-00T00:00:00Z".chars() {
            let c = self.bump();
            if expected == '0' && !c.is_ascii_digit() {
                let text = format!(
                    "Expected digit in ISO8601 datetime, but found '{}' instead.",
                    escape_char(c)
                );
                return Err(self.syntax_error(text).into());
            }
            if expected != '0' && expected != c {
                let text = format!(
                    "Expected '{expected}' in ISO8601 datetime, but found '{}' instead.",
                    escape_char(c)
                );
                return Err(self.syntax_error(text).into());
            }
        }
        Ok(Scalar::Time(number::date(self.since(start))?))
    }

    /// Lexes a bare word from `start`, part of which may already be consumed: a boolean, a variable or a string.
    fn word(&mut self, start: usize) -> Result<Scalar, Stop> {
        let mut bytes = self.since(start).as_bytes().to_vec();
        let mut escaped = false;
        loop {
            match self.peek() {
                '\\' => {
                    self.bump();
                    bytes.push(self.escape()?);
                    escaped = true;
                }
                '\'' => {
                    // A quote ends the word and is consumed. The word is then always a string.
                    self.bump();
                    return Ok(Scalar::Text(String::from_utf8_lossy(&bytes).into_owned()));
                }
                c if ends_word(c) => break,
                c => {
                    self.bump();
                    bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
                }
            }
        }
        let word = String::from_utf8_lossy(&bytes).into_owned();
        if escaped {
            return Ok(Scalar::Text(word));
        }
        Ok(match word.to_lowercase().as_str() {
            "true" | "yes" | "on" => Scalar::Bool(true),
            "false" | "no" | "off" => Scalar::Bool(false),
            _ => match word.strip_prefix('$') {
                // A bcrypt hash is not a variable.
                Some(name) if !name.starts_with("2a$") => Scalar::Variable(name.to_owned()),
                _ => Scalar::Text(word),
            },
        })
    }
}
