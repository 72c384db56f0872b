//! Text for a terminal, in which every escape sequence is the tool's own.

use std::fmt;
use std::io::{self, IsTerminal as _};

use natterjack_text::printable_lines;

/// Escaped text with colors and cursor movements. Whatever is written to it is escaped.
#[derive(Debug, Default)]
pub(crate) struct Styled(String);

impl Styled {
    pub(crate) fn new(text: impl fmt::Display) -> Self {
        let mut styled = Self::default();
        styled.push(text);
        styled
    }

    /// Appends `text`. Of its control characters, only line feeds and tabs pass.
    pub(crate) fn push(&mut self, text: impl fmt::Display) -> &mut Self {
        self.0 += &printable_lines(&text.to_string());
        self
    }

    /// Appends `text`, in `color` if standard output is a terminal and `NO_COLOR` is unset.
    pub(crate) fn colored(&mut self, text: impl fmt::Display, color: &str) -> &mut Self {
        match color_code(color)
            .filter(|_| io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none())
        {
            Some(code) => self.control(code).push(text).control("\x1b[0m"),
            None => self.push(text),
        }
    }

    /// Appends a control sequence. Being static, it cannot come from a user.
    pub(crate) fn control(&mut self, sequence: &'static str) -> &mut Self {
        self.0 += sequence;
        self
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Write for Styled {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.push(text);
        Ok(())
    }
}

fn color_code(color: &str) -> Option<&'static str> {
    Some(match color {
        "red" => "\x1b[31m",
        "green" => "\x1b[32m",
        "yellow" => "\x1b[33m",
        "blue" => "\x1b[34m",
        "magenta" => "\x1b[35m",
        "cyan" => "\x1b[36m",
        _ => return None,
    })
}
