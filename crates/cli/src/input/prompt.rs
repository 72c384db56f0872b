//! Interactive prompts. Callers check [`is_interactive`] first, so that a script is never prompted.

use std::io::{self, BufRead, IsTerminal};

use anyhow::bail;
use natterjack_text::printable;
use unicode_width::UnicodeWidthChar as _;

use super::keyboard::{Key, Keyboard};
use super::picker::Picker;
use crate::view::Styled;
use crate::view::output::{draw_stderr, flush_stdout, terminal_size, write_stderr};

/// Whether both stdin and stdout are terminals.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal()
}

/// Prompts for a line. Empty input selects `default`, or repeats the prompt if there is no default.
pub(crate) fn line(question: &str, default: &str) -> anyhow::Result<String> {
    // The question may be about what was just printed.
    flush_stdout()?;
    loop {
        let hint = if default.is_empty() {
            String::new()
        } else {
            format!(" [{default}]")
        };
        write_stderr(printable(&format!("? {question}{hint}: ")));
        let mut input = String::new();
        if io::stdin().lock().read_line(&mut input)? == 0 {
            bail!("no answer");
        }
        let input = input.trim();
        if !input.is_empty() {
            return Ok(input.to_owned());
        }
        if !default.is_empty() {
            return Ok(default.to_owned());
        }
    }
}

/// Prompts until `parse` accepts the input, printing each parse error.
pub(crate) fn value<T>(
    question: &str,
    default: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> anyhow::Result<T> {
    loop {
        match parse(&line(question, default)?) {
            Ok(value) => return Ok(value),
            Err(error) => write_stderr(format_args!("  {error}\n")),
        }
    }
}

/// Prompts for yes or no.
pub(crate) fn confirm(question: &str, default: bool) -> anyhow::Result<bool> {
    value(
        question,
        if default { "yes" } else { "no" },
        |input| match input.to_lowercase().as_str() {
            "y" | "yes" => Ok(true),
            "n" | "no" => Ok(false),
            _ => Err("answer yes or no".to_owned()),
        },
    )
}

/// Prompts for one of `choices`, with a filter and the cursor keys.
pub(crate) fn choose(question: &str, choices: &[String]) -> anyhow::Result<String> {
    if choices.is_empty() {
        bail!("there is nothing to choose from");
    }
    flush_stdout()?;
    let (mut keyboard, mut picker) = (Keyboard::blocking()?, Picker::new(choices));
    loop {
        let lines: Vec<String> = picker
            .lines(question)
            .iter()
            .map(|line| fit_to_screen(line))
            .collect();
        write_stderr(lines.join("\n"));
        let key = keyboard.read()?.unwrap_or(Key::Interrupt);
        // Move up to the first line, and erase from there.
        draw_stderr(
            Styled::default()
                .control("\r\x1b[")
                .push(lines.len() - 1)
                .control("A\x1b[J"),
        );
        if key == Key::Interrupt {
            bail!("no answer");
        }
        if let Some(chosen) = picker.press(key) {
            write_stderr(format_args!("? {question}: {}\n", printable(chosen)));
            return Ok(chosen.to_owned());
        }
    }
}

/// Escapes and cuts `line` so that it does not wrap.
fn fit_to_screen(line: &str) -> String {
    let (columns, mut width) = (terminal_size().0, 0);
    let fits = |c: &char| {
        width += c.width().unwrap_or(0);
        width < columns
    };
    printable(line).chars().take_while(fits).collect()
}

/// Prompts for a line with terminal echo turned off.
pub(crate) fn secret(question: &str) -> anyhow::Result<String> {
    use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
    let before = tcgetattr(io::stdin())?;
    let mut silent = before.clone();
    silent.local_modes.remove(LocalModes::ECHO);
    tcsetattr(io::stdin(), OptionalActions::Now, &silent)?;
    let input = line(question, "");
    tcsetattr(io::stdin(), OptionalActions::Now, &before)?;
    write_stderr("\n");
    input
}
