//! Renders an audit report as text or Markdown.

use std::fmt::Write;

use natterjack_jsapi::GoTime;
use serde_json::Value;

use crate::view::{Styled, human};

/// Outcomes and their colors, worst first.
const OUTCOMES: [(&str, &str); 4] = [
    ("FAIL", "red"),
    ("WARN", "yellow"),
    ("PASS", "green"),
    ("SKIP", "blue"),
];

fn text_of<'a>(value: &'a Value, key: &str) -> &'a str {
    value[key].as_str().unwrap_or_default()
}

fn time(value: &Value, key: &str) -> String {
    human::time(GoTime::parse(text_of(value, key)).unwrap_or_default())
}

fn examples(result: &Value) -> Vec<&str> {
    let examples = result["examples"]["examples"].as_array().into_iter().flatten();
    examples.filter_map(Value::as_str).collect()
}

fn results(report: &Value) -> impl Iterator<Item = &Value> {
    report["checks"].as_array().into_iter().flatten()
}

/// Renders findings with up to `max` examples each. Passed checks are only counted, unless `is_verbose`.
pub(super) fn text(report: &Value, max: usize, is_verbose: bool) -> Styled {
    let metadata = &report["metadata"];
    let mut text = Styled::new(format_args!(
        "NATS Audit Report of {}, gathered {} by {}\n\n",
        text_of(metadata, "connect_url"),
        time(metadata, "capture_timestamp"),
        text_of(metadata, "user_name"),
    ));
    for result in results(report) {
        let outcome = text_of(result, "outcome_string");
        let found = examples(result);
        let error = text_of(&result["examples"], "error");
        if outcome == "PASS" && !is_verbose {
            continue;
        }
        let color = OUTCOMES
            .iter()
            .find(|(name, _)| *name == outcome)
            .map_or("", |(_, color)| color);
        let check = &result["check"];
        text.push('[').colored(outcome, color);
        // Writing to a string cannot fail.
        let _ = writeln!(
            text,
            "] {}: {}",
            text_of(check, "code"),
            text_of(check, "description")
        );
        for example in found.iter().take(max) {
            let _ = writeln!(text, "   - {example}");
        }
        if found.len() > max {
            let _ = writeln!(text, "   - and {} more", found.len() - max);
        }
        if !error.is_empty() {
            let _ = writeln!(text, "   {error}");
        }
    }
    for (index, (name, color)) in OUTCOMES.into_iter().enumerate() {
        let count = report["outcomes"][name].as_u64().unwrap_or(0);
        let separator = if index == 0 { "\n" } else { ", " };
        text.push(format_args!("{separator}{count} "))
            .colored(name, color);
    }
    text.push('\n');
    text
}

/// Renders the full report as Markdown.
pub(super) fn markdown(report: &Value, max: usize) -> String {
    let metadata = &report["metadata"];
    let mut text = format!(
        "# NATS Audit Report produced {}\n\nArchive of **{}**, gathered by **{}** on **{}**\n\n|Status|Count|\n|------|-----|\n",
        time(report, "time"),
        text_of(metadata, "connect_url"),
        text_of(metadata, "user_name"),
        time(metadata, "capture_timestamp"),
    );
    for (name, _) in OUTCOMES {
        let _ = writeln!(
            text,
            "|{name}|{}|",
            report["outcomes"][name].as_u64().unwrap_or(0)
        );
    }
    let mut suite = "";
    for result in results(report) {
        let check = &result["check"];
        if text_of(check, "suite") != suite {
            suite = text_of(check, "suite");
            let _ = writeln!(text, "\n## Check Suite: {suite}");
        }
        let _ = writeln!(
            text,
            "\n### {}\n\n{}. Outcome: **{}**",
            text_of(check, "name").trim(),
            text_of(check, "description"),
            text_of(result, "outcome_string")
        );
        let found = examples(result);
        if !found.is_empty() {
            text.push('\n');
        }
        for example in found.iter().take(max) {
            let _ = writeln!(text, "- {example}");
        }
    }
    text
}
