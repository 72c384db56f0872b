//! Interactive prompts. Callers check [`is_interactive`] first, so that a script is never prompted.

use std::io::{self, BufRead, IsTerminal};

use anyhow::bail;

use crate::view::output::write_stderr;

/// Whether both stdin and stdout are terminals.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal()
}

/// Prompts for a line. Empty input selects `default`, or repeats the prompt if there is no default.
pub(crate) fn line(question: &str, default: &str) -> anyhow::Result<String> {
    loop {
        let hint = if default.is_empty() {
            String::new()
        } else {
            format!(" [{default}]")
        };
        write_stderr(format_args!("? {question}{hint}: "));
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

/// Prompts for one of `choices`, by number or by name.
pub(crate) fn choose(question: &str, choices: &[String]) -> anyhow::Result<String> {
    for (number, name) in (1..).zip(choices) {
        write_stderr(format_args!("  {number}) {name}\n"));
    }
    value(question, "1", |input| {
        let by_number = input
            .parse::<usize>()
            .ok()
            .and_then(|number| choices.get(number.checked_sub(1)?));
        let chosen = by_number.or_else(|| choices.iter().find(|name| *name == input));
        chosen.cloned().ok_or_else(|| "not in the list".to_owned())
    })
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
