//! Filters, searches, sorts and pages rows, and writes them as CSV.

use std::cmp::Ordering;

use serde::Serialize;
use serde_json::{Value, json};

use crate::Failure;
use crate::api::Params;

const PAGE_ROWS: usize = 25;
const PAGE_ROWS_MAX: usize = 1000;

/// The value of a row in one column.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Cell<'a> {
    Unknown,
    Number(f64),
    Text(&'a str),
    /// A text that is not searched, such as a timestamp.
    Tag(&'a str),
}

impl Cell<'_> {
    pub(crate) fn count(count: impl Into<Option<u64>>) -> Self {
        Self::rate(count.into().map(|count| count as f64))
    }

    pub(crate) fn rate(rate: Option<f64>) -> Self {
        rate.map_or(Self::Unknown, Self::Number)
    }

    fn compare(self, other: Self) -> Ordering {
        match (self, other) {
            (Self::Number(a), Self::Number(b)) => a.total_cmp(&b),
            (Self::Text(a), Self::Text(b)) | (Self::Tag(a), Self::Tag(b)) => a.cmp(b),
            _ => (self != Self::Unknown).cmp(&(other != Self::Unknown)),
        }
    }
}

/// A column's name, and how to read it from a row.
pub(crate) type Column<R> = (&'static str, for<'a> fn(&'a R) -> Cell<'a>);

pub(crate) trait Row: Serialize + Sized + 'static {
    const COLUMNS: &'static [Column<Self>];
}

/// Whether each of the lowercase `words` occurs in some text of `row`.
fn contains_all<R: Row>(row: &R, words: &[&str]) -> bool {
    words.iter().all(|word| {
        let has_word = |cell| matches!(cell, Cell::Text(text) if text.to_lowercase().contains(word));
        R::COLUMNS.iter().any(|(_, cell)| has_word(cell(row)))
    })
}

/// The rows that match `params`, in the order that they ask for. A parameter with a column's name lists the texts that
/// the column may have, separated by line feeds, which no name contains.
pub(crate) fn select<'a, R: Row>(
    rows: impl IntoIterator<Item = &'a R>,
    params: Params<'_>,
) -> Result<Vec<&'a R>, Failure> {
    let mut selected: Vec<&R> = rows.into_iter().collect();
    for (name, cell) in R::COLUMNS {
        if let Some(wanted) = params(name) {
            selected.retain(|row| {
                wanted
                    .split('\n')
                    .any(|text| [Cell::Text(text), Cell::Tag(text)].contains(&cell(row)))
            });
        }
    }
    let search = params("q").unwrap_or_default().to_lowercase();
    let words: Vec<&str> = search.split_whitespace().take(8).collect();
    selected.retain(|row| contains_all(*row, &words));
    if let Some(sort) = params("sort") {
        let (name, is_descending) = sort
            .strip_prefix('-')
            .map_or((&*sort, false), |name| (name, true));
        let column = R::COLUMNS.iter().find(|(known, _)| *known == name);
        let (_, cell) = column.ok_or_else(|| Failure::new(400, format!("There is no column {name:?}.")))?;
        // A stable sort, so that pages do not overlap.
        selected.sort_by(|a, b| {
            let order = cell(a).compare(cell(b));
            if is_descending { order.reverse() } else { order }
        });
    }
    Ok(selected)
}

/// One page of `rows`. An offset beyond the end gives the last page, since rows vanish while a user pages.
pub(crate) fn page<R: Row>(rows: &[&R], params: Params<'_>) -> Result<Value, Failure> {
    let number = |name: &str, default: usize| {
        let parsed = params(name).map_or(Ok(default), |text| text.parse());
        parsed.map_err(|_| Failure::new(400, format!("The {name} must be a whole number.")))
    };
    let limit = number("limit", PAGE_ROWS)?.clamp(1, PAGE_ROWS_MAX);
    let mut offset = number("offset", 0)?;
    if offset >= rows.len() {
        offset = rows.len().saturating_sub(1) / limit * limit;
    }
    let shown: Vec<_> = rows.iter().skip(offset).take(limit).collect();
    Ok(json!({"total": rows.len(), "offset": offset, "rows": shown}))
}

fn csv_field(cell: Cell<'_>) -> String {
    match cell {
        Cell::Unknown => String::new(),
        Cell::Number(number) => number.to_string(),
        Cell::Text(text) | Cell::Tag(text) => {
            // Spreadsheets run a field that starts like a formula, even if it is quoted.
            let is_formula = text.starts_with(['\t', '\r', '\n'])
                || text
                    .trim_start()
                    .starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠']);
            let guard = if is_formula { "'" } else { "" };
            format!("\"{guard}{}\"", text.replace('"', "\"\""))
        }
    }
}

pub(crate) fn csv<R: Row>(rows: &[&R]) -> String {
    let names: Vec<&str> = R::COLUMNS.iter().map(|(name, _)| *name).collect();
    let mut text = names.join(",") + "\r\n";
    for row in rows {
        let fields: Vec<String> = R::COLUMNS.iter().map(|(_, cell)| csv_field(cell(row))).collect();
        text.push_str(&fields.join(","));
        text.push_str("\r\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize)]
    struct Item(String, Option<u64>);

    impl Row for Item {
        const COLUMNS: &'static [Column<Self>] = &[
            ("name", |row| Cell::Text(&row.0)),
            ("size", |row| Cell::count(row.1)),
        ];
    }

    fn ask(rows: &[Item], pairs: &[(&str, &str)]) -> Result<Value, Failure> {
        let params = |name: &str| {
            let pair = pairs.iter().find(|(known, _)| *known == name);
            pair.map(|(_, value)| (*value).to_owned())
        };
        page(&select(rows, &params)?, &params)
    }

    #[test]
    fn search_and_sort_cover_all_rows_and_a_page_is_small() {
        let rows: Vec<Item> = (0..10_000)
            .map(|n| Item(format!("Row-{n}"), (n > 0).then_some(n)))
            .collect();
        let first = ask(&rows, &[("sort", "-size")]).unwrap();
        assert_eq!(
            (&first["total"], &first["rows"][0][1]),
            (&json!(10_000), &json!(9_999))
        );
        assert_eq!(first["rows"].as_array().unwrap().len(), PAGE_ROWS);
        assert_eq!(
            ask(&rows, &[("sort", "size")]).unwrap()["rows"][0][1],
            Value::Null
        );
        assert_eq!(ask(&rows, &[("q", "9998 rOW")]).unwrap()["total"], 1);
        assert_eq!(ask(&rows, &[("name", "Row-1\nRow-2")]).unwrap()["total"], 2);
        assert_eq!(ask(&rows, &[("offset", "20000")]).unwrap()["offset"], 9_975);
        assert_eq!(ask(&[], &[("limit", "0")]).unwrap()["total"], 0);
        for bad in [("sort", "colour"), ("offset", "-1"), ("limit", "many")] {
            assert_eq!(ask(&rows, &[bad]).unwrap_err().status, 400);
        }
    }

    #[test]
    fn csv_fields_stay_text() {
        for (name, field) in [
            ("=1+1", "\"'=1+1\""),
            (" @SUM(A1)", "\"' @SUM(A1)\""),
            ("-2", "\"'-2\""),
            ("\t+x", "\"'\t+x\""),
            ("a\",=b", "\"a\"\",=b\""),
        ] {
            assert_eq!(
                csv(&[&Item(name.to_owned(), Some(3))]),
                format!("name,size\r\n{field},3\r\n")
            );
        }
    }
}
