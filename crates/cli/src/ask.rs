//! Questions on a terminal. Never asks where nobody can answer: callers look at [`possible`] first.

use std::io::{self, BufRead, IsTerminal};

use anyhow::bail;

use crate::view::output::aside;

/// Whether a person can answer.
pub(crate) fn possible() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal()
}

/// Asks for a line; an empty one takes `default`, and without a default it is asked again.
pub(crate) fn line(question: &str, default: &str) -> anyhow::Result<String> {
    loop {
        let hint = if default.is_empty() {
            String::new()
        } else {
            format!(" [{default}]")
        };
        aside(format_args!("? {question}{hint}: "));
        let mut answer = String::new();
        if io::stdin().lock().read_line(&mut answer)? == 0 {
            bail!("no answer");
        }
        let answer = answer.trim();
        if !answer.is_empty() {
            return Ok(answer.to_owned());
        }
        if !default.is_empty() {
            return Ok(default.to_owned());
        }
    }
}

/// Asks until `parse` takes the value, and shows its errors.
pub(crate) fn value<T>(
    question: &str,
    default: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> anyhow::Result<T> {
    loop {
        match parse(&line(question, default)?) {
            Ok(value) => return Ok(value),
            Err(error) => aside(format_args!("  {error}\n")),
        }
    }
}

/// Asks for yes or no.
pub(crate) fn yes(question: &str, default: bool) -> anyhow::Result<bool> {
    value(
        question,
        if default { "yes" } else { "no" },
        |answer| match answer.to_lowercase().as_str() {
            "y" | "yes" => Ok(true),
            "n" | "no" => Ok(false),
            _ => Err("answer yes or no".to_owned()),
        },
    )
}

/// Lets the person choose one of `all`, by number or name.
pub(crate) fn choose(question: &str, all: &[String]) -> anyhow::Result<String> {
    for (at, name) in (1..).zip(all) {
        aside(format_args!("  {at}) {name}\n"));
    }
    value(question, "1", |answer| {
        let by_number = answer
            .parse::<usize>()
            .ok()
            .and_then(|at| all.get(at.checked_sub(1)?));
        let chosen = by_number.or_else(|| all.iter().find(|name| *name == answer));
        chosen.cloned().ok_or_else(|| "not in the list".to_owned())
    })
}

/// Asks for a line that the terminal does not show.
pub(crate) fn secret(question: &str) -> anyhow::Result<String> {
    use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
    let before = tcgetattr(io::stdin())?;
    let mut silent = before.clone();
    silent.local_modes.remove(LocalModes::ECHO);
    tcsetattr(io::stdin(), OptionalActions::Now, &silent)?;
    let answer = line(question, "");
    tcsetattr(io::stdin(), OptionalActions::Now, &before)?;
    aside("\n");
    answer
}
