//! Sheets: labeled values in sections, laid out like the info views of the official `nats` CLI.

use natterjack_text::printable;
use serde_json::{Map, Value};
use unicode_width::UnicodeWidthStr;

use super::cell::Cell;
use super::json_key;

#[derive(Debug)]
enum Line {
    Row(String, Cell),
    Section(String),
    Blank,
}

/// A list of labeled values, divided into sections.
#[derive(Debug, Default)]
pub(crate) struct Sheet {
    heading: String,
    lines: Vec<Line>,
}

impl Sheet {
    pub(crate) fn new(heading: impl Into<String>) -> Self {
        Self {
            heading: heading.into(),
            lines: Vec::new(),
        }
    }

    /// Begins a section.
    pub(crate) fn section(&mut self, title: impl Into<String>) {
        self.lines.push(Line::Section(title.into()));
    }

    /// Adds a row. An empty label continues the previous row.
    pub(crate) fn row(&mut self, label: impl Into<String>, value: impl Into<Cell>) {
        self.lines.push(Line::Row(label.into(), value.into()));
    }

    /// Adds a row if `condition` holds.
    pub(crate) fn row_if(&mut self, condition: bool, label: &str, value: impl Into<Cell>) {
        if condition {
            self.row(label, value);
        }
    }

    /// Adds a row unless `text` is empty.
    pub(crate) fn text(&mut self, label: &str, text: &str) {
        self.row_if(!text.is_empty(), label, text);
    }

    /// Adds an empty line.
    pub(crate) fn blank(&mut self) {
        self.lines.push(Line::Blank);
    }

    /// Converts to a JSON object, with a nested object per section.
    pub(crate) fn to_json(&self) -> Value {
        let mut root = Map::new();
        let mut section: Option<(String, Map<String, Value>)> = None;
        let mut last = String::new();
        for line in &self.lines {
            match line {
                Line::Section(title) => {
                    root.extend(section.take().map(|(title, rows)| (title, Value::Object(rows))));
                    section = Some((json_key(title), Map::new()));
                }
                Line::Row(label, cell) => {
                    let rows = section.as_mut().map_or(&mut root, |(_, rows)| rows);
                    if !label.is_empty() {
                        last = json_key(label);
                    }
                    add(rows, &last, cell.value.clone());
                }
                Line::Blank => {}
            }
        }
        root.extend(section.map(|(title, rows)| (title, Value::Object(rows))));
        Value::Object(root)
    }

    pub(crate) fn render(&self) -> String {
        let longest = |line: &Line| {
            if let Line::Row(label, _) = line {
                printable(label).width()
            } else {
                0
            }
        };
        let longest = self.lines.iter().map(longest).max().unwrap_or(0);
        let mut text = String::new();
        if !self.heading.is_empty() {
            text = format!("{}\n\n", printable(&self.heading));
        }
        for line in &self.lines {
            let follows_blank = text.is_empty() || text.ends_with("\n\n");
            match line {
                Line::Row(label, cell) => {
                    let label = printable(label);
                    let colon = if label.is_empty() { ' ' } else { ':' };
                    let space = " ".repeat(longest - label.width() + 2);
                    text += &format!("{space}{label}{colon} {}\n", cell.text);
                }
                Line::Section(title) => {
                    let before = if follows_blank { "" } else { "\n" };
                    text += &format!("{before}{}:\n\n", printable(title));
                }
                Line::Blank if !follows_blank => text.push('\n'),
                Line::Blank => {}
            }
        }
        text
    }
}

/// Inserts a value. Repeated keys are collected into an array.
fn add(rows: &mut Map<String, Value>, name: &str, value: Value) {
    match rows.get_mut(name) {
        None => {
            rows.insert(name.to_owned(), value);
        }
        Some(Value::Array(values)) => values.push(value),
        Some(first) => *first = Value::Array(vec![first.take(), value]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_end_in_one_column() {
        let mut sheet = Sheet::new("About A");
        sheet.row("Name", "A");
        sheet.section("State");
        sheet.row("Messages", 1000u64);
        sheet.row("", "more");
        sheet.text("Nothing", "");
        assert_eq!(
            sheet.render(),
            "About A\n\n      Name: A\n\nState:\n\n  Messages: 1,000\n            more\n"
        );
        assert_eq!(
            sheet.to_json(),
            serde_json::json!({"name": "A", "state": {"messages": [1000, "more"]}})
        );
    }
}
