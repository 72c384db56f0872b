//! Writes every line of CSV and TSV output. Names come from other users, so no cell may open as a spreadsheet formula.

use std::borrow::Cow;

use natterjack_text::printable;

/// Formats one line, including its newline. Quotes cells that contain `delimiter` or a quote.
pub(crate) fn line<T: AsRef<str>>(cells: impl IntoIterator<Item = T>, delimiter: char) -> String {
    join(cells, delimiter, |text| match text.contains([delimiter, '"']) {
        true => format!("\"{}\"", text.replace('"', "\"\"")),
        false => text.to_owned(),
    })
}

/// One line of TSV, which has no quoting: tabs and line breaks are escaped.
pub(crate) fn tab_line<T: AsRef<str>>(cells: impl IntoIterator<Item = T>) -> String {
    join(cells, '\t', str::to_owned)
}

fn join<T: AsRef<str>>(
    cells: impl IntoIterator<Item = T>,
    delimiter: char,
    escape: impl Fn(&str) -> String,
) -> String {
    let cells = cells
        .into_iter()
        .map(|cell| escape(&as_text(&printable(cell.as_ref()))));
    cells.collect::<Vec<_>>().join(&delimiter.to_string()) + "\n"
}

/// Puts an apostrophe before a cell that a spreadsheet would evaluate.
fn as_text(cell: &str) -> Cow<'_, str> {
    // Spreadsheets may strip blanks and quotes before they look at the first character.
    let start = cell.trim_start_matches(|c: char| c.is_whitespace() || c == '"');
    let is_formula = start.starts_with(['=', '+', '-', '@']);
    if is_formula && !is_negative_number(cell) {
        Cow::Owned(format!("'{cell}"))
    } else {
        Cow::Borrowed(cell)
    }
}

fn is_negative_number(cell: &str) -> bool {
    cell.strip_prefix('-').is_some_and(|digits| {
        digits.starts_with(|c: char| c.is_ascii_digit()) && digits.replace(',', "").parse::<f64>().is_ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formulas_become_text() {
        for cell in ["=1+1", "+1", "-1+1", "-A1", "-inf", "@SUM(1)", " =1"] {
            assert_eq!(line([cell], ','), format!("'{cell}\n"));
        }
        assert_eq!(
            line(["\r=1", "a\r=1", "=\"a\",1"], ','),
            "\\r=1,a\\r=1,\"'=\"\"a\"\",1\"\n"
        );
        assert_eq!(line(["a;=1", "=1"], ';'), "\"a;=1\";'=1\n");
        assert_eq!(
            tab_line(["a\t=1", "\"=1\"", "b\r=1"]),
            "a\\t=1\t'\"=1\"\tb\\r=1\n"
        );
    }

    #[test]
    fn numbers_and_other_text_stay() {
        assert_eq!(
            line(["-1", "-1.5", "-1,024", "7", "a-b", ""], ','),
            "-1,-1.5,\"-1,024\",7,a-b,\n"
        );
    }
}
