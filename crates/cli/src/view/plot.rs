//! Renders bar charts and time series as text.

use natterjack_text::printable;

use super::human;
use crate::input::values::{to_f64, truncate};

/// Renders a labeled bar chart, longest bar last.
pub(crate) fn bars(
    title: &str,
    data: &[(String, f64)],
    width: usize,
    show: impl Fn(f64) -> String,
) -> String {
    let mut data: Vec<_> = data
        .iter()
        .map(|(name, value)| (printable(name), *value))
        .collect();
    data.sort_by(|a, b| a.1.total_cmp(&b.1));
    let max = data.iter().map(|(_, value)| *value).fold(0.0, f64::max);
    let longest = data
        .iter()
        .map(|(name, _)| name.chars().count())
        .max()
        .unwrap_or(0);
    let mut text = if title.is_empty() {
        String::new()
    } else {
        format!("{title}\n\n")
    };
    for (name, value) in data {
        let bar = bar(if max > 0.0 { value / max } else { 0.0 }, width);
        text += &format!("  {name:>longest$}: {bar} ({})\n", show(value));
    }
    text
}

/// A bar of at most `width` blocks.
pub(crate) fn bar(part: f64, width: usize) -> String {
    match scale(part, width) {
        0 => "▏".to_owned(),
        length => "█".repeat(length),
    }
}

fn scale(part: f64, width: usize) -> usize {
    usize::try_from(truncate((part * to_f64(width as u64)).round())).unwrap_or(0)
}

/// Counts `values` in `steps` buckets of equal width.
pub(crate) fn histogram(values: &[f64], steps: usize, show: impl Fn(f64) -> String) -> Vec<(String, f64)> {
    let min = values.iter().copied().fold(f64::INFINITY, f64::min);
    let max = values.iter().copied().fold(0.0, f64::max);
    if values.is_empty() || steps == 0 {
        return Vec::new();
    }
    let step = ((max - min) / to_f64(steps as u64)).max(f64::MIN_POSITIVE);
    let mut counts = vec![0u64; steps];
    for value in values {
        let index = usize::try_from(truncate((value - min) / step)).unwrap_or(0);
        counts[index.min(steps - 1)] += 1;
    }
    let bound = |index: usize| show(min + step * to_f64(index as u64 + 1));
    counts
        .iter()
        .enumerate()
        .map(|(index, count)| (format!("≤ {}", bound(index)), to_f64(*count)))
        .collect()
}

/// Plots the last `width` values, newest on the right.
pub(crate) fn line(title: &str, values: &[f64], width: usize, height: usize) -> String {
    let shown = &values[values.len().saturating_sub(width)..];
    let max = shown.iter().copied().fold(0.0, f64::max);
    let labels: Vec<String> = (0..height)
        .map(|row| human::float((max * to_f64((height - row) as u64) / to_f64(height as u64)).round()))
        .collect();
    let label_width = labels.iter().map(String::len).max().unwrap_or(0);
    let mut text = String::new();
    for (row, label) in labels.iter().enumerate() {
        text += &format!(" {label:>label_width$} ┤");
        for value in shown {
            let filled = if max > 0.0 {
                scale(value / max, height * 8)
            } else {
                0
            };
            let here = filled.saturating_sub((height - 1 - row) * 8).min(8);
            text.push([' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'][here]);
        }
        text.push('\n');
    }
    text + &format!(
        " {:>label_width$} └{}\n {:>label_width$}  {title}\n",
        0,
        "─".repeat(shown.len()),
        ""
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bars_and_lines() {
        let data = [
            ("long".to_owned(), 4.0),
            ("a".to_owned(), 0.0),
            ("b".to_owned(), 2.0),
        ];
        let text = bars("Use", &data, 4, human::float);
        assert_eq!(text, "Use\n\n     a: ▏ (0)\n     b: ██ (2)\n  long: ████ (4)\n");
        let text = line("a second", &[0.0, 1.0, 2.0], 10, 2);
        assert_eq!(text, " 2 ┤  █\n 1 ┤ ██\n 0 └───\n    a second\n");
        assert!(line("none", &[], 10, 2).contains("none"));
    }

    #[test]
    fn histograms_count_everything_once() {
        let counts = histogram(&[1.0, 1.1, 2.0, 5.0], 4, human::float);
        assert_eq!(counts.iter().map(|(_, count)| count).sum::<f64>(), 4.0);
        assert_eq!(counts[0], ("≤ 2".to_owned(), 2.0));
        assert!(histogram(&[], 4, human::float).is_empty());
    }
}
