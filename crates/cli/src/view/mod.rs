//! Output formatting: tables, sheets, plots, progress bars and human-readable values.

pub(crate) mod cell;
pub(crate) mod compact;
pub(crate) mod csv;
pub(crate) mod human;
pub(crate) mod output;
pub(crate) mod plot;
pub(crate) mod progress;
pub(crate) mod sheet;
pub(crate) mod styled;
pub(crate) mod table;

pub(crate) use cell::Cell;
pub(crate) use output::{Output, outln};
pub(crate) use sheet::Sheet;
pub(crate) use styled::Styled;
pub(crate) use table::Table;

/// Converts a label to its `snake_case` JSON key.
fn json_key(label: &str) -> String {
    let normalize = |c: char| {
        if c.is_alphanumeric() {
            c.to_ascii_lowercase()
        } else {
            ' '
        }
    };
    let words: String = label.chars().map(normalize).collect();
    words.split_whitespace().collect::<Vec<_>>().join("_")
}
