//! Tables with a title, headers and an optional footer, drawn like those of the official `nats` CLI.

use std::fmt::Write;

use natterjack_text::printable;
use serde_json::Value;
use unicode_width::UnicodeWidthStr;

use super::cell::Cell;
use super::{csv, json_key};

#[derive(Debug, Default)]
pub(crate) struct Table {
    title: String,
    headers: Vec<String>,
    rows: Vec<Vec<Cell>>,
    footer: Vec<Cell>,
}

/// The text format of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Style {
    /// With box-drawing borders.
    Boxes,
    /// Comma-separated values.
    Csv,
    /// Tab-separated values.
    Tsv,
    /// Markdown.
    Markdown,
}

impl Style {
    /// The style selected by `NATS_TABLE_FORMAT`.
    pub(crate) fn from_environment() -> Self {
        match std::env::var("NATS_TABLE_FORMAT")
            .unwrap_or_default()
            .to_lowercase()
            .as_str()
        {
            "csv" => Self::Csv,
            "tsv" => Self::Tsv,
            "md" | "markdown" => Self::Markdown,
            _ => Self::Boxes,
        }
    }
}

impl Table {
    pub(crate) fn new(title: impl Into<String>, headers: &[&str]) -> Self {
        let headers = headers
            .iter()
            .map(|header| printable(header).into_owned())
            .collect();
        Self {
            title: printable(&title.into()).into_owned(),
            headers,
            ..Self::default()
        }
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = Cell>) {
        self.rows.push(cells.into_iter().collect());
    }

    pub(crate) fn footer(&mut self, cells: impl IntoIterator<Item = Cell>) {
        self.footer = cells.into_iter().collect();
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The JSON key of each column.
    pub(crate) fn json_keys(&self) -> Vec<String> {
        self.headers.iter().map(|header| json_key(header)).collect()
    }

    /// One JSON object per row.
    pub(crate) fn json_rows(&self) -> Vec<Value> {
        let keys = self.json_keys();
        let object = |row: &Vec<Cell>| {
            keys.iter()
                .zip(row)
                .map(|(key, cell)| (key, cell.value.clone()))
                .collect()
        };
        self.rows.iter().map(object).collect()
    }

    /// Converts to a JSON array with one object per row.
    pub(crate) fn to_json(&self) -> Value {
        self.json_rows().into()
    }

    pub(crate) fn render(&self, style: Style) -> String {
        match style {
            Style::Boxes => self.boxes(),
            Style::Csv => self.delimited(','),
            Style::Tsv => self.lines().map(csv::tab_line).collect(),
            Style::Markdown => self.markdown(),
        }
    }

    /// Renders as CSV with the given `delimiter`.
    pub(crate) fn delimited(&self, delimiter: char) -> String {
        self.lines().map(|cells| csv::line(cells, delimiter)).collect()
    }

    fn lines(&self) -> impl Iterator<Item = Vec<&str>> {
        fn cells(row: &[Cell]) -> Vec<&str> {
            row.iter().map(|cell| cell.text.as_str()).collect()
        }
        let headers = self.headers.iter().map(String::as_str).collect();
        let footer = (!self.footer.is_empty()).then_some(&self.footer);
        std::iter::once(headers).chain(self.rows.iter().chain(footer).map(|row| cells(row)))
    }

    fn markdown(&self) -> String {
        let mut text = format!("# {}\n", self.title);
        for (index, line) in self.lines().enumerate() {
            let cells: Vec<String> = line.iter().map(|cell| cell.replace('|', "\\|")).collect();
            // Writing to a string cannot fail.
            let _ = writeln!(text, "| {} |", cells.join(" | "));
            if index == 0 {
                let _ = writeln!(text, "|{}", " --- |".repeat(cells.len()));
            }
        }
        text
    }

    fn widths(&self) -> Vec<usize> {
        let mut widths = vec![0; self.headers.len()];
        for line in self.lines() {
            for (width, cell) in widths.iter_mut().zip(line) {
                *width = cell.width().max(*width);
            }
        }
        let inner: usize = widths
            .iter()
            .map(|width| width + 3)
            .sum::<usize>()
            .saturating_sub(3);
        if let Some(last) = widths.last_mut() {
            *last += self.title.width().saturating_sub(inner);
        }
        widths
    }

    fn boxes(&self) -> String {
        let widths = self.widths();
        let rule = |left: char, middle: char, right: char| {
            let lines: Vec<String> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
            format!("{left}{}{right}\n", lines.join(&middle.to_string()))
        };
        let mut text = String::new();
        if self.title.is_empty() {
            text += &rule('╭', '┬', '╮');
        } else {
            let inner = widths
                .iter()
                .map(|width| width + 3)
                .sum::<usize>()
                .saturating_sub(1);
            let spare = inner - self.title.width();
            text += &rule('╭', '─', '╮');
            text += &format!(
                "│{}{}{}│\n",
                " ".repeat(spare.div_ceil(2)),
                self.title,
                " ".repeat(spare / 2)
            );
            text += &rule('├', '┬', '┤');
        }
        text += &row(self.headers.iter().map(String::as_str), &widths);
        text += &rule('├', '┼', '┤');
        for cells in &self.rows {
            text += &row(cells.iter().map(|cell| cell.text.as_str()), &widths);
        }
        if !self.footer.is_empty() {
            text += &rule('├', '┼', '┤');
            text += &row(self.footer.iter().map(|cell| cell.text.as_str()), &widths);
        }
        text + &rule('╰', '┴', '╯')
    }
}

fn row<'a>(cells: impl Iterator<Item = &'a str>, widths: &[usize]) -> String {
    let mut text = String::new();
    for (width, cell) in widths.iter().zip(cells.chain(std::iter::repeat(""))) {
        text += &format!("│ {cell}{} ", " ".repeat(width.saturating_sub(cell.width())));
    }
    text + "│\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> Table {
        let mut table = Table::new("Streams", &["Name", "Last Message"]);
        table.row(["A".into(), Cell::bytes(2048)]);
        table.footer(["".into(), "1".into()]);
        table
    }

    #[test]
    fn boxes() {
        let text = table().render(Style::Boxes);
        assert_eq!(text.lines().count(), 9);
        let width = text.lines().next().unwrap().width();
        assert!(text.lines().all(|line| line.width() == width), "{text}");
        assert!(text.contains("│ A    │ 2.0 KiB      │"), "{text}");
    }

    #[test]
    fn a_cell_adds_no_line_and_no_escape_sequence() {
        let mut table = Table::new("\x1b[2J", &["\x07"]);
        table.row(["a\nb\r\u{9b}".into()]);
        for (style, lines) in [
            (Style::Boxes, 7),
            (Style::Csv, 2),
            (Style::Tsv, 2),
            (Style::Markdown, 4),
        ] {
            let text = table.render(style);
            assert_eq!(text.matches(char::is_control).count(), lines, "{text}");
        }
        assert!(table.render(Style::Boxes).contains(r"│ a\nb\r\u{9b} │"));
    }

    #[test]
    fn a_long_title_widens_the_table() {
        let text = Table::new("A title that is long", &["A"]).render(Style::Boxes);
        assert!(text.lines().all(|line| line.width() == 24), "{text}");
    }

    #[test]
    fn machine_readable_formats() {
        assert_eq!(
            table().to_json(),
            serde_json::json!([{"name": "A", "last_message": 2048}])
        );
        assert_eq!(table().render(Style::Csv), "Name,Last Message\nA,2.0 KiB\n,1\n");
        let mut formulas = Table::new("", &["A", "B"]);
        formulas.row(["=1".into(), (-1_i64).into()]);
        assert_eq!(formulas.render(Style::Csv), "A,B\n'=1,-1\n");
        assert_eq!(formulas.render(Style::Tsv), "A\tB\n'=1\t-1\n");
        assert!(table().render(Style::Markdown).contains("| A | 2.0 KiB |"));
    }
}
