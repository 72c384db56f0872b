//! Formats the outcomes of the checks. The text groups findings by check and cause, so its length does not grow with the
//! number of streams. JSON lists every finding.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use natterjack_text::printable;
use serde_json::{Value, json};

use super::snapshot::Gap;
use super::{Finding, Level, Outcome, is_inconclusive};
use crate::view::Styled;
use crate::view::human::{first_few, plural};

/// Distinct causes shown for one check.
const CAUSES_MAX: usize = 5;
const INDENT: &str = "       ";

#[derive(Debug)]
pub(super) struct Report<'a> {
    pub(super) outcomes: &'a [Outcome<'a>],
    pub(super) is_system_user: bool,
    /// Whether hints and checks without findings are listed.
    pub(super) shows_all: bool,
}

/// The status of a check, with its color.
fn status(outcome: &Outcome<'_>) -> (&'static str, &'static str) {
    match (outcome.findings.is_empty(), outcome.level, outcome.gap) {
        (false, Level::Problem, _) => ("warn", "yellow"),
        (false, Level::Hint, _) => ("hint", "cyan"),
        (true, _, Some(Gap::Missing(_))) => ("skip", "magenta"),
        (true, _, Some(Gap::Partial(_))) => ("part", "magenta"),
        (true, _, None) => ("ok", "green"),
    }
}

/// Appends exactly one line, so that no name can add what looks like a suggested command.
fn push_line(text: &mut Styled, line: &str) {
    text.push(printable(line)).push('\n');
}

fn gap_reason<'a>(outcome: &Outcome<'a>) -> Option<&'a str> {
    outcome
        .gap
        .map(|(Gap::Missing(reason) | Gap::Partial(reason))| reason.as_str())
}

impl Report<'_> {
    fn shown(&self) -> impl Iterator<Item = &Outcome<'_>> {
        self.outcomes
            .iter()
            .filter(|outcome| self.shows_all || !outcome.problems().is_empty())
    }

    /// The login that the remedy's command needs, if it is not the current one.
    fn login(&self, outcome: &Outcome<'_>, finding: &Finding) -> Option<String> {
        if outcome.remedy.command.needs_system_user() {
            return (!self.is_system_user).then(|| "as a system account user".to_owned());
        }
        (!finding.account.is_empty()).then(|| format!("as a user of account {}", finding.account))
    }

    /// One line for each reason why checks did not run, or saw only part of their data.
    pub(super) fn gaps(&self) -> Vec<String> {
        let mut counts: BTreeMap<(&str, &str), usize> = BTreeMap::new();
        for outcome in self.outcomes {
            let key = match outcome.gap {
                Some(Gap::Missing(reason)) if outcome.findings.is_empty() => ("not run", reason.as_str()),
                Some(Gap::Partial(reason)) => ("incomplete", reason.as_str()),
                _ => continue,
            };
            *counts.entry(key).or_default() += 1;
        }
        let line = |((what, reason), count)| format!("{} {what}: {reason}", plural(count, "check"));
        let mut lines: Vec<String> = counts.into_iter().map(line).collect();
        if is_inconclusive(self.outcomes) {
            lines.push("Most checks could not run, so problems may have been missed.".to_owned());
        }
        lines
    }

    pub(super) fn render(&self) -> Styled {
        let mut text = Styled::default();
        for outcome in self.shown() {
            let ((status, color), name) = (status(outcome), outcome.name);
            let heading = match (outcome.findings.len(), gap_reason(outcome)) {
                (0, Some(reason)) => format!(" {name}: {reason}"),
                (0 | 1, _) => format!(" {name}"),
                (count, _) => format!(" {name} ({count})"),
            };
            text.colored(format_args!("{status:<4}"), color);
            push_line(&mut text, &heading);
            for line in self.details(outcome) {
                push_line(text.push(INDENT), &line);
            }
        }
        if !text.as_str().is_empty() {
            text.push('\n');
        }
        let problems: usize = self.outcomes.iter().map(|outcome| outcome.problems().len()).sum();
        text.push(format_args!(
            "{}, {}\n",
            plural(self.outcomes.len(), "check"),
            plural(problems, "finding")
        ));
        for line in self.gaps() {
            push_line(&mut text, &line);
        }
        text
    }

    /// The causes of a check's findings, the most frequent first, and the remedy for the first one.
    fn details(&self, outcome: &Outcome<'_>) -> Vec<String> {
        let mut by_cause: BTreeMap<&str, Vec<&Finding>> = BTreeMap::new();
        for finding in &outcome.findings {
            by_cause.entry(&finding.cause).or_default().push(finding);
        }
        let mut groups: Vec<_> = by_cause.into_iter().collect();
        groups.sort_by_key(|(_, group)| Reverse(group.len()));
        let Some(first) = groups.first().and_then(|(_, group)| group.first()) else {
            return Vec::new();
        };
        let mut lines = Vec::new();
        for (cause, group) in groups.iter().take(CAUSES_MAX) {
            let subjects = first_few(group.iter().map(|finding| finding.subject.as_str()));
            lines.push(format!("{subjects}: {cause}"));
        }
        let hidden: usize = groups.iter().skip(CAUSES_MAX).map(|(_, group)| group.len()).sum();
        if hidden > 0 {
            lines.push(format!("and {hidden} more; --json lists them all"));
        }
        let command = outcome.remedy.command;
        lines.push(outcome.remedy.advice.to_owned());
        if let Some(line) = command.line(&first.names) {
            let effect = command.effect().unwrap_or("only reads");
            lines.push(match self.login(outcome, first) {
                Some(login) => format!("Run {login}, this command {effect}:"),
                None => format!("This command {effect}:"),
            });
            lines.push(format!("$ {line}"));
        }
        lines
    }

    /// An object for each finding, and with `--all` for each check without one.
    pub(super) fn to_json(&self) -> Value {
        let mut objects = Vec::new();
        for outcome in self.shown() {
            let (status, _) = status(outcome);
            if outcome.findings.is_empty() {
                let cause = gap_reason(outcome).unwrap_or_default();
                objects.push(
                    json!({"check": outcome.name, "status": status, "subject": "", "cause": cause, "mend": ""}),
                );
            }
            for finding in &outcome.findings {
                let command = outcome.remedy.command;
                // `mend` names the effect too, for programs that show nothing else.
                let mend = match (command.line(&finding.names), command.effect()) {
                    (Some(line), Some(effect)) => format!("{line}   # {effect}"),
                    (line, _) => line.unwrap_or_default(),
                };
                objects.push(json!({
                    "check": outcome.name, "status": status, "subject": finding.subject, "cause": finding.cause,
                    "advice": outcome.remedy.advice, "mend": mend, "effect": command.effect(),
                    "login": self.login(outcome, finding), "finding": outcome.rule,
                }));
            }
        }
        objects.into()
    }
}
