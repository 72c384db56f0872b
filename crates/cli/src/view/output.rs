//! Output streams: results go to standard output, status messages to standard error. Color is used only on a terminal.

use std::fmt;
use std::io::{self, BufWriter, IsTerminal, Stdout, Write};
use std::sync::LazyLock;

use jiff::Zoned;
use parking_lot::Mutex;
use serde_json::Value;

use super::table::Style;
use super::{Sheet, Table};

/// Writes a line to standard output.
macro_rules! outln {
    ($session:expr, $($text:tt)*) => { $session.out.line(format_args!($($text)*)) };
}
pub(crate) use outln;

/// The buffer of standard output. It is global, like the stream itself, so that every prompt can flush it first.
static STDOUT: LazyLock<Mutex<BufWriter<Stdout>>> =
    LazyLock::new(|| Mutex::new(BufWriter::new(io::stdout())));

/// Writes the buffered results to standard output.
pub(crate) fn flush_stdout() -> io::Result<()> {
    STDOUT.lock().flush()
}

/// Buffered standard output of a command, with its format settings.
#[derive(Debug)]
pub(crate) struct Output {
    /// Whether tables and sheets are printed as JSON.
    pub(crate) json: bool,
    color: Option<&'static str>,
}

impl Output {
    /// `scheme` is the name of the color for table borders.
    pub(crate) fn new(json: bool, scheme: &str) -> Self {
        let has_color = io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
        Self {
            json,
            color: color_code(scheme).filter(|_| has_color),
        }
    }

    pub(crate) fn line(&self, text: fmt::Arguments<'_>) -> io::Result<()> {
        writeln!(STDOUT.lock(), "{text}")
    }

    pub(crate) fn bytes(&self, bytes: &[u8]) -> io::Result<()> {
        STDOUT.lock().write_all(bytes)
    }

    /// Prints a progress message, to standard error if results are JSON.
    pub(crate) fn status(&self, text: fmt::Arguments<'_>) -> io::Result<()> {
        if self.json {
            log(text);
            return Ok(());
        }
        self.line(text)
    }

    /// Reports a completed action as `text`, or with `--json` as the server's `response`.
    pub(crate) fn done(&self, response: &Value, text: fmt::Arguments<'_>) -> anyhow::Result<()> {
        if self.json {
            self.json(response)
        } else {
            Ok(self.line(text)?)
        }
    }

    /// Prints `value` as one line of JSON, for streaming output.
    pub(crate) fn json_line(&self, value: &Value) -> io::Result<()> {
        self.line(format_args!("{value}"))
    }

    pub(crate) fn flush(&self) -> io::Result<()> {
        flush_stdout()
    }

    /// Pretty-prints `value`.
    pub(crate) fn json(&self, value: &Value) -> anyhow::Result<()> {
        let text = serde_json::to_string_pretty(value)?;
        Ok(self.line(format_args!("{text}"))?)
    }

    pub(crate) fn table(&self, table: &Table) -> anyhow::Result<()> {
        if self.json {
            return self.json(&table.to_json());
        }
        let mut text = table.render(Style::from_environment());
        if let Some(color) = self.color {
            for border in ['│', '─', '╭', '╮', '╰', '╯', '├', '┤', '┬', '┴', '┼'] {
                text = text.replace(border, &format!("{color}{border}\x1b[0m"));
            }
        }
        Ok(self.line(format_args!("{text}"))?)
    }

    pub(crate) fn sheet(&self, sheet: &Sheet) -> anyhow::Result<()> {
        if self.json {
            self.json(&sheet.to_json())
        } else {
            Ok(self.bytes(sheet.render().as_bytes())?)
        }
    }
}

fn color_code(scheme: &str) -> Option<&'static str> {
    Some(match scheme {
        "red" => "\x1b[31m",
        "green" => "\x1b[32m",
        "yellow" => "\x1b[33m",
        "blue" => "\x1b[34m",
        "magenta" => "\x1b[35m",
        "cyan" => "\x1b[36m",
        _ => return None,
    })
}

/// Writes a timestamped status line to standard error.
pub(crate) fn log(text: impl fmt::Display) {
    // Keeps the order of results and messages on a terminal. A failure shows again at the last flush.
    drop(flush_stdout());
    let time = Zoned::now().strftime("%H:%M:%S");
    // There is nowhere to report a failure to write to standard error.
    drop(writeln!(io::stderr().lock(), "{time} {text}"));
}

/// Writes to standard error, without a timestamp or newline.
pub(crate) fn write_stderr(text: impl fmt::Display) {
    drop(write!(io::stderr().lock(), "{text}"));
}

/// Clears the screen if standard output is a terminal.
pub(crate) fn clear(out: &Output) -> io::Result<()> {
    if io::stdout().is_terminal() {
        out.bytes(b"\x1b[2J\x1b[H")
    } else {
        Ok(())
    }
}

/// Colors `text` if standard output is a terminal and `NO_COLOR` is unset.
pub(crate) fn colorize(text: &str, color: &str) -> String {
    let wanted = io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    match color_code(color).filter(|_| wanted) {
        Some(code) => format!("{code}{text}\x1b[0m"),
        None => text.to_owned(),
    }
}

/// Terminal size as (columns, rows); 80 by 24 without a terminal.
pub(crate) fn terminal_size() -> (usize, usize) {
    rustix::termios::tcgetwinsize(io::stdout())
        .ok()
        .filter(|size| size.ws_col > 0 && size.ws_row > 0)
        .map_or((80, 24), |size| (size.ws_col.into(), size.ws_row.into()))
}
